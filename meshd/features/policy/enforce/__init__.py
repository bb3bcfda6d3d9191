"""Keeps the policy in force on this host."""
