"""Allocates addresses for this host's endpoints, from its own blocks or by asking other hosts."""
