"""Network policy: which endpoints are isolated, and which traffic the rules allow (docs/guides/policy.md).

editor.py changes the rules, model/ defines their meaning, nftables/ translates them, and enforce/ keeps them
in the kernel. explain/ serves `policy test`, audit/ records denied flows, and domains/ follows DNS replies.
Kubernetes NetworkPolicy has a separate engine, in runtimes/kubernetes.
"""
