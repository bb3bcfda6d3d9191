"""Acceleration: tc-BPF programs that carry overlay packets past the bridge and the host's firewall.

plan.py decides which endpoints are accelerated, and datapath.py writes the maps. A root helper (helper.py)
loads the programs in bpf/. agent/reconcile/bypass.py defines when an endpoint must leave the maps.
"""
