"""The lab, a test cluster of hosts in namespaces on this machine, and the demo that runs in it."""
