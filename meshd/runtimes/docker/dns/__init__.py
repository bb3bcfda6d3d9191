"""Resolves the cluster's names in Docker's containers.

dnsproxies.py serves the sockets that the helper opens inside each container. shortnames.py decides which
names are left to Docker.
"""
