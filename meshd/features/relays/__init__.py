"""Hosts behind NAT, and relays: the sockets, firewall rules, tunnel upkeep and alarms for node/routes.py."""
