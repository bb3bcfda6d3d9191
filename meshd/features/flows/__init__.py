"""Who talks to whom: `meshctl flows` and the lines of the map. Nothing runs until someone asks.

On each host, tracked.py counts the connections in the kernel, and report.py names their ends (ends.py) and
adds them up. unresolved.py finds failed lookups. routes.py collects all reports, and merge.py joins them.
"""
