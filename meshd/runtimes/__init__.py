"""The features that serve container runtimes.

docker/ and cni/ attach containers. kubernetes/ enforces the NetworkPolicies that kubewatch/ reads.
"""
