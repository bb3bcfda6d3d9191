"""The daemon's infrastructure: the cluster object, gossip I/O, the reconciler, threads and events.

cluster.py connects the objects that features share. A feature reads records through tables.py, changes them
through writer.py, queries other hosts through query.py, and is called through hooks.py. gossip.py and
streams.py connect the gossip core to sockets. diskwriter.py writes the journal, and handles a full disk.
housekeeping.py runs periodic jobs, which slow down on a quiet host (activity.py). clusterlock.py makes hosts
take turns at commands such as `apply`. rollout.py waits until all hosts confirm a command's changes.
"""
