"""Load balancing in the kernel.

rules.py has the constant nftables rules, balancer.py computes their set elements, and dataplane.py applies
them. publishing.py chooses the ports that a host opens. pools.py and pins.py add port ranges and affinity.
flows.py and resets.py end connections to a lost backend. returnpath.py and replyroutes.py route replies.
"""
