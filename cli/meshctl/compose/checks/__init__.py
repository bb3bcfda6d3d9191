"""Makes a host's plan for `up`, and refuses one that would do harm. Nothing here changes a host.

checks.py is the entry point. servicekeys.py finds settings that cannot work, and ties.py services that must
stay together. datachecks.py, mountchanges.py, unrecorded.py and renames.py protect their data.
"""
