"""Our nftables tables, other programs' firewalls, and connection tracking.

nft.py keeps the main tables, and rulesets.py those of features. accept_rules.py adds accept rules to other
firewalls, and checker.py finds those that block a feature's traffic. packetwatch.py finds the rule that drops
a probe (probe_matches.py), and nftoptions.py the options that the kernel lacks. tc filters are here too
(tcfilters.py).
"""
