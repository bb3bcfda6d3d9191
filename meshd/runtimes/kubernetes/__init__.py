"""Enforces Kubernetes NetworkPolicy objects on this node, from what the watcher reports.

enforcer.py follows the watcher, and holds a new pod back until its rules are in force. chains.py has the
nftables rules, tables.py their set elements, and pods.py the pods' addresses. verdicts.py explains a verdict.
"""
