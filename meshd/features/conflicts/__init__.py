"""Reports the edits that have lost to concurrent ones.

replaced.py keeps the losing edits, and lostaddresses.py reports a service that two hosts created at once.
core/state/edits.py decides which edit wins.
"""
