"""The daemon's side of CNI: the operations, their configuration, and the protocol to the executable."""
