"""Computes the operations that bring the kernel to the desired state.

kernelcache.py caches both states, and decides when an object without a record is deleted. diff.py orders the
operations (ops.py), findings.py describes differences, and stale_flows.py finds outdated conntrack entries.
"""
