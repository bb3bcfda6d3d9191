"""Makes a host's plan for `up`, and refuses one that would do harm. Nothing here changes a host.

checks.py is the entry point. ties.py finds services that must stay together, and datachecks.py,
mountchanges.py, unrecorded.py and renames.py protect their data.
"""
