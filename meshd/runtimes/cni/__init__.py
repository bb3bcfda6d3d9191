"""The daemon's side of CNI: the operations, their configuration, and the protocol to the executable.

operations.py dispatches requests to add.py, delete.py and check.py, and records.py has the protocol.
names.py names each runtime's containers, and requester.py recognises a restarted one. owners.py finds a
container's endpoint, with adopted.py after a loss of state.
For a container on several networks, routes.py and ports.py assign the default route and the published ports.
"""
