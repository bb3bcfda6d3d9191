"""Network policy: which endpoints are isolated, and which traffic the rules allow (docs/guides/policy.md).

editor.py changes the rules, model/ defines their meaning, nftables/ translates them, and enforce/ keeps them
in the kernel. Kubernetes NetworkPolicy has a separate engine, in runtimes/kubernetes.
"""
