"""Keeps published ports and services working beside the host's firewalls, uplinks and conntrack timeouts."""
