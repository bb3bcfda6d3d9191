"""Finds out which backends are healthy."""
