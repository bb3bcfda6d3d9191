"""Checks of the host's own devices and settings, and how they affect the networks.

accept_rules.py has meshd's accept rules for other programs' firewalls, and defaultdrop.py finds their
position. outbound.py decides whether they may let containers out. traffic.py describes the packets that a
feature requires, verdicts.py predicts whether such a firewall drops them, and remedies.py gives the command
that opens it. transit.py limits IP forwarding to meshd's networks, and ownaddress.py chooses the host's
address.
"""
