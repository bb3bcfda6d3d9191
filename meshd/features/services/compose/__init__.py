"""Services that containers declare in labels, and warnings about Compose projects.

declared.py keeps a service in line with its label. projects.py warns of a name that projects share, and
volumes.py of a service that has data on several hosts.
"""
