"""Hosts behind NAT, and relays: the sockets, firewall rules and tunnel upkeep for node/routes.py."""
