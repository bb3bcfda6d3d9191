"""The records that all hosts agree on: the store, networks and addresses. No I/O."""
