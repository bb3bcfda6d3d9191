"""Encrypts an overlay while it is in use: `meshctl network update NETWORK --encrypted`.

The change is one update of the network's record, which each host's reconciler follows. It cannot be undone,
so rollout.py first has the hosts test WireGuard with each other (tunneltest.py), and afterwards waits for
them to confirm it.
"""
