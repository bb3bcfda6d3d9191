"""Clients: laptops and phones that join a network with plain WireGuard (docs/guides/clients.md).

A client's record stays on the host that serves it, and other hosts see only an ordinary endpoint. So no host
can make another serve a client, and a host's clients leave the cluster with it.

add.py and removal.py carry out the commands. keeper.py connects clients through a root helper (helper.py).
"""
