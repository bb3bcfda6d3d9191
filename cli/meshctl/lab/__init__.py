"""The lab, a test cluster of hosts in namespaces on this machine, and the demo that runs in it.

cluster.py builds a lab from namespaces (wires.py) and hosts (host.py). The lab tests use the same classes.
"""
