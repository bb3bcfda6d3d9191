"""meshd under Docker: the drivers of its Container Network Model (CNM), and what else containers need.

server.py serves the plugin's socket, binding.py maps Docker's networks to meshd's, and networksync.py updates
Docker's networks. moves.py finds what cannot follow a network to another subnet, and kept.py finds a network
that has outlived Docker's. Each of these folders imports only from the later ones:

* cnm/ has the network and IPAM drivers.
* compose/ tells `meshctl compose` about a project's containers and data.
* containers/ follows containers' names, labels, former addresses and crashes.
* dns/ resolves the cluster's names in containers.
* helper/ runs as root. It supplies the facts about a container that Docker does not pass to a driver.
"""
