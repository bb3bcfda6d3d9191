"""Explains verdicts for `policy test` and `trace`.

judging.py is the entry point. kubeservices.py and kubecalls.py follow a ClusterIP to its backends, and
published.py does the same for published ports.
"""
