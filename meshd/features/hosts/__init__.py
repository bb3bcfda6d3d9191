"""This host's place in the cluster: its address, its peers, and leaving."""
