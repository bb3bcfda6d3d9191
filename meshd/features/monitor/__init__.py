"""Watches the data plane: probes the VXLAN and WireGuard paths to other hosts.

prober.py sends the probes and reports broken paths. local.py polls for faults on this host.
"""
