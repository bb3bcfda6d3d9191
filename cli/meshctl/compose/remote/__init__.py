"""Runs a command's operations on all of a project's hosts.

hosts.py starts a worker (worker.py) on each host over ssh (ssh.py), and connection.py calls its operations.
session.py defines their protocol.
"""
