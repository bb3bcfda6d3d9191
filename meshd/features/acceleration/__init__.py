"""Acceleration: tc-BPF programs that carry overlay packets past the bridge and the host's firewall.

plan.py decides which endpoints are accelerated, and datapath.py writes the maps. approver.py follows the
proof about other firewalls (proof.py). session.py gets the programs in bpf/ from a root helper (helper.py).
"""
