"""Enforces Kubernetes NetworkPolicy objects on this node, from what the watcher reports."""
