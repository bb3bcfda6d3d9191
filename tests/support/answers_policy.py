"""What a daemon answers about a small policy."""


def _entry(number, kind, network="blue", **fields):
    empty = dict.fromkeys(("select", "direction", "audit", "from", "to", "ports"))
    return {"id": f"{number:02x}" * 16, "network": network, "kind": kind, **empty, **fields}


def _rule(number, source, to, *ports, **more):
    return _entry(number, "rule", **{"from": source, "to": to, "ports": [*ports]}, **more)


def _denied(source, to, port, packets, verdict="dropped"):
    (source, from_selector), (to, to_selector) = source, to
    remedy = f"meshctl policy allow blue --from {from_selector} --to {to_selector} --port {port.removesuffix('/tcp')}"
    return {
        "network": "blue", "from": source, "to": to, "port": port, "packets": packets, "verdict": verdict, "remedy": remedy,
        "direction": "ingress", "host": "host2", "from_selector": from_selector, "to_selector": to_selector,
    }  # fmt: skip


ENTRIES = [
    _entry(1, "isolation", select="*", direction="ingress", audit=False),
    _entry(2, "isolation", select="app=worker", direction="egress", audit=True),
    _rule(3, "outside", "web", "80/tcp"),
    _rule(4, "app=web", "app=db", "5432/tcp"),
    _rule(5, "web", "db", "icmp"),
    _rule(6, "app=worker", "db"),
    _rule(7, "a", "b", network="red"),
]
DENIED = [
    _denied(("cache", "cache"), ("db1", "app=db"), "5432/tcp", 1000),
    _denied(("cache", "cache"), ("db2", "app=db"), "5432/tcp", 400),
    _denied(("worker1", "app=worker"), ("203.0.113.9", "203.0.113.9"), "443/tcp", 52, "audit"),
    _denied(("web1", "app=web"), ("db1", "app=db"), "22/tcp", 3),
]
SERVICES = [{"network": "blue", "name": name, "selector": [f"app={name}"]} for name in ("web", "db")]
