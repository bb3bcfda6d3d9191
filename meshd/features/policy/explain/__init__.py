"""Explains verdicts for `policy test` and `trace`.

judging.py is the entry point. It parses the question (arguments.py), judges sample flows (snapshots.py,
examine.py) and words the answer (summary.py). kubeservices.py and kubecalls.py follow a ClusterIP to its
backends, and published.py does the same for published ports. effects.py words the notes of `policy allow`
and `policy isolate`.
"""
