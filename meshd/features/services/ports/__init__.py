"""Keeps published ports and services working beside the host's firewalls, uplinks and conntrack timeouts.

hostports.py checks that a port is free, and blocked.py finds the firewalls that block it. rules.py handles
second uplinks and half-closed connections.
"""
