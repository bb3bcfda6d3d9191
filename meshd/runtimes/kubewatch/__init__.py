"""The Kubernetes watcher, the program behind meshd-kubernetes.service.

It follows the API server's NetworkPolicies, Pods and Namespaces, evaluates their selectors, and tells the
daemon the rules of this node's pods. It is a separate process with its own user, because its token can read
every pod's specification, which may contain secrets. The daemon never imports this package.

reflector.py lists and watches objects, evaluator.py matches policies to pods, and session.py serves the
daemon. decoding.py and policies.py handle objects that cannot be translated.
"""
