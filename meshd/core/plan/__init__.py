"""Computes the desired kernel state from the cluster's records, and the steps to reach it. No I/O.

desired.py turns a ``View`` (view.py) into kernel objects (objects.py), and recovered.py does the reverse.
firewall.py limits what a container may send, firewall_elements.py fills its sets, and pruning.py omits the
rules that a host does not use. A feature declares its own nftables tables with rulesets.py, and its routing
rules with routing.py. inventory.py lists the kernel resources that meshd claims, and kerneloptions.py the
options that it needs.

Some features keep a part here: the syntax of ports (publish.py, portranges.py), the policy barrier
(barrier.py), ipvlan routes (lanroutes.py), and paths with a small MTU (narrowroutes.py, clamp.py).
"""
