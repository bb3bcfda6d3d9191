"""Attaching, changing and detaching this host's endpoints, and publishing their ports.

attach.py, amend.py and detach.py serve meshctl, CNI and Docker alike. On a new or rebooted host, an attach
first waits for the cluster's records (firstsync.py). reclaim.py and orphans.py handle endpoints whose
container or parent interface is gone, and staleflows.py deletes a released address's conntrack entries.

hostaccess.py keeps the endpoint that connects the host itself to a network, and hostattach.py creates one
on request.

After state was lost or restored, adopt.py rebuilds the records of running containers. originals.py handles an
original record that arrives late, and voided.py a record that the restore has voided.
"""
