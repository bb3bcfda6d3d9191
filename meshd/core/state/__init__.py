"""The records that all hosts agree on: the store, networks and addresses. No I/O.

store.py keeps the winning version of each record and collects tombstones; edits.py orders concurrent edits.
lookup.py resolves typed names, also when two networks share one. Rules that several features need are here
too: which features all members support (capabilities.py), which backends get connections (readiness.py), what
Compose and pod names mean (compose.py, pods.py), and which addresses are the internet (internet.py).
"""
