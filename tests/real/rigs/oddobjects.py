"""Unusual objects that the API server accepts, for the namespace "odd"."""

from tests.support.netpolicies import policy

LONG_NAME = ".".join(["a" * 50] * 4)  # a longer one would not fit into the name of kubelet's log folder
BLOCKS = [
    {"cidr": "010.001.0.0/016"},
    {"cidr": "10.1.2.3/8", "except": ["10.1.2.3/16", "10.1.0.0/16", "10.1.0.0/24"]},
    {"cidr": "10.0.0.0/8", "except": ["10.0.0.0/9", "10.128.0.0/9"]},
    {"cidr": "10.0.0.0/8", "except": ["::ffff:10.1.0.0/112"]},
    {"cidr": "::ffff:10.0.0.0/104"},
    {"cidr": "::ffff:010.0.0.1/64"},
    {"cidr": "::ffff:0:0/96"},
    {"cidr": "00000FD00:0:0::000A/064", "except": []},
    {"cidr": "255.255.255.255/32", "except": None},
    {"cidr": "::/00", "except": ["ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff/128"]},
]
PORTS = [{}, {"protocol": "SCTP"}, {"port": 1, "endPort": 65535}, {"port": "1a", "protocol": "UDP"}]
EVERY_POD = {"namespaceSelector": {}}


def policies():
    """Return policies that meshd must enforce."""
    many = {"matchExpressions": [{"key": "a", "operator": "In", "values": [f"v{n}" for n in range(20_000)]}]}
    rules = {
        "blocks": [{"to": [{"ipBlock": each}], "ports": [{"port": n}]} for n, each in enumerate(BLOCKS, 1)],
        "nulls": [{"to": None, "ports": [{"port": None}]}, {"to": [], "ports": []}, None],
        "kinds": [{"to": [{"podSelector": {"matchLabels": {"a.b/c": ""}}}, EVERY_POD], "ports": PORTS}],
        "ports": [{"to": [EVERY_POD], "ports": [{"port": n} for n in range(1, 2000, 2)]}],
        "names": [{"ports": [{"port": f"p{n}"} for n in range(500)]}],
        "rules": [
            {"to": [{"ipBlock": {"cidr": f"fd00:{n}::/32"}}, EVERY_POD], "ports": [{"port": 2 * n}]}
            for n in range(1, 500)
        ],
        "values": [{"to": [{"namespaceSelector": many, "podSelector": many}]}],
        LONG_NAME: [],
    }
    return [policy("odd", name, egress=each) for name, each in rules.items()]


def metadata(name):
    """Return metadata with thousands of labels and a huge annotation."""
    labels = {f"example.org/k{n}": ("", "null", "1e3")[n % 3] for n in range(5000)}
    return {"name": name, "labels": labels, "annotations": {"note": "<\0\u2028\n" * 40_000}}
