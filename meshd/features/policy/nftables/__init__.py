"""The nftables rules and set elements that enforce a policy. No I/O.

chains.py has the constant rules, tables.py the set elements, and needs.py decides which rules a host loads.
tracking.py finds out who opened a connection, and refusal.py answers denied packets. kubeproxy.py,
masqueraded.py and hostreplies.py identify the real ends of a connection behind NAT.
"""
