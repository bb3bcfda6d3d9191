"""Keeps published ports and services working beside the host's firewalls, uplinks and conntrack timeouts.

hostports.py checks that a port is free, gate.py lets the host's firewall judge its connections, and
closed.py tells the user if that firewall closes it. blocked.py finds the firewalls that block it after DNAT.
rules.py handles second uplinks and half-closed connections.
"""
