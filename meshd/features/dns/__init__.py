"""The name server: answers containers' DNS queries for cluster names and relays all other queries.

redirect.py sends containers' queries to server.py, which answers from zone.py or chooses an upstream
resolver. shares.py divides the server's capacity among containers, and watch.py shows replies to the policy.
formernames.py and searchguard.py keep a stopped container's name from leading to an outside machine.
Docker containers are served by proxy.py, and by standby.py while the daemon is down. For other containers,
blocklist.py then keeps the cluster's names from resolving to outside machines.
"""
