"""Checks of the host's own devices and settings, and how they affect the networks."""
