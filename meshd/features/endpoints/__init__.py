"""Attaching, changing and detaching this host's endpoints, and publishing their ports."""
