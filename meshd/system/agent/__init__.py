"""The daemon's infrastructure: the cluster object, gossip I/O, the reconciler, threads and events."""
