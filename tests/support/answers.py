"""Sample answers of the daemon, for tests of meshctl."""

HOST1 = {
    "id": "a1" * 16, "name": "host1", "address": "192.0.2.1", "port": 7947, "state": "alive", "incarnation": 7,
    "self": True, "degraded": False, "restarting": False, "rtt_ms": None, "version": "0.1.0", "last_seen_s": 0.0,
}  # fmt: skip


STATUS = {
    "ready": True, "host": {"id": "a1" * 16, "name": "host1", "address": "192.0.2.1", "draining": False},
    "cluster": {"id": "c3" * 4, "alive": 2, "suspect": 0, "failed": 0, "left": 0}, "digest": "d4" * 16, "networks": 4,
    "endpoints": 1, "kernel": {"in_sync": True, "missing": 0, "stale": 0}, "keys": {"primary": "1f2e"},
    "health": [], "loop": {"lag_ms": 0.21, "lag_worst_ms": 31.5},
    "offload": [{"device": "eth0", "driver": "ixgbe", "computes": "card", "features": ["tx-checksum-ip-generic"],
                 "result": "right", "detail": "right at host2"}],
}  # fmt: skip
ILL = {
    **STATUS, "ready": False, "cluster": {"alive": 2, "suspect": 1, "failed": 7},
    "kernel": {"in_sync": False, "missing": 2, "stale": 1}, "health": ["the disk is full\x1b[2J: delete something"],
}  # fmt: skip
