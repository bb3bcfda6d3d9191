"""Hosts behind NAT, and relays: the sockets, firewall rules, tunnel upkeep and alarms for node/routes.py.

upkeep.py follows the chosen paths, and rules.py confines relaying to the tunnel. direct.py and
directrules.py let hosts behind NAT bypass the relay. reachability.py and firewalls.py raise the alarms.
hosts/joincheck.py detects NAT before a host joins.
"""
