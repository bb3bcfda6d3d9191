"""The daemon's side of CNI: the operations, their configuration, and the protocol to the executable.

operations.py implements ADD, DEL and the rest, and records.py the protocol. names.py names each runtime's
containers, requester.py recognises a restarted one, and adopted.py finds its endpoint after a loss of state.
For a container on several networks, routes.py and ports.py assign the default route and the published ports.
"""
