"""Our nftables tables, other programs' firewalls, and connection tracking.

nft.py keeps the main tables, and rulesets.py those of features. accept_rules.py adds accept rules to other
firewalls, and blockers.py finds those that still drop packets. packetwatch.py finds the rule that drops a
probe, and nftoptions.py the options that the kernel lacks. tc filters are here too (tcfilters.py).
"""
