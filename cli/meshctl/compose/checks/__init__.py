"""Makes a host's plan for `up`, and refuses one that would do harm. Nothing here changes a host.

checks.py is the entry point. servicekeys.py and firewalls.py find what cannot work on this host, and ties.py
the services that must stay together. datachecks.py, mountchanges.py, unrecorded.py and renames.py
protect their data. plaincompose.py makes sure that meshctl reads the project as plain Compose does.
"""
