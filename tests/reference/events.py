"""docs/reference/events.md: every kind of event. Generation fails unless the descriptions below cover exactly the kinds that
the daemon's source publishes, with at least the fields that it names."""

from tests.offered import daemon
from tests.reference.markdown import code, document, table

INTRODUCTION = """
`meshctl events` prints the last 256 events that this host has seen, and `--follow` keeps printing new ones. With
`-o json`, or from `GET /v1/events`, each event is one line of JSON with `time` (Unix seconds), `kind`, and the fields
below. Events are kept in memory only, so a restart clears them.

A client that reads too slowly loses events and receives one of kind `resync` instead. It should then read the current
state again.
"""

MEMBER = "host id"
ENDPOINT = "id name network host host_id ips"
MTU = "mismatch hosts carried needed text"
SERVICE = "id name network ips"
PORT = "bridge port"

EVENTS = {
    "Hosts": {
        "member-alive": (f"{MEMBER} was", "A host joined or came back. `was` is its previous state, if any."),
        "member-suspect": (f"{MEMBER} accuser", "A host stopped answering the probes of `accuser`."),
        "member-failed": (
            MEMBER,
            "A host did not answer in time. Its containers may still be running.",
        ),
        "member-left": (MEMBER, "A host left the cluster."),
        "member-changed": (f"{MEMBER} restarted", "A host's details changed, or its daemon restarted."),
        "path-changed": (
            f"{MEMBER} path via",
            "This host reaches a host in another way: `direct`, `lan`, `nat`, `none`, or `relay` through `via`.",
        ),
        "member-degraded": (f"{MEMBER} degraded", "A host answers only over TCP, not UDP, or it recovered."),
        "member-restarting": (f"{MEMBER} duration_s", "A host's daemon announced a restart of this length."),
        "host-forgotten": ("host id by", "An operator removed a host permanently."),
        "rows-aged": (MEMBER, "A host has been failed for so long that its FDB entries were deleted here."),
    },
    "This host": {
        "host-drained": ("", "This host stopped accepting new endpoints."),
        "host-undrained": ("", "This host accepts new endpoints again."),
        "address-changed": ("address before", "This host's own address changed."),
        "reloaded": ("changed", "A reload applied these settings."),
        "key-rotated": ("key", "This host started to encrypt gossip with a new key."),
        "session-renewed": ("why", "This host started a new gossip session, with new session keys."),
    },
    "Policy": {
        "policy-added": (
            "network id entry text",
            "A rule or an isolation was added. `entry` says which, and `text` describes it.",
        ),
        "policy-removed": ("network id entry text", "A rule or an isolation was removed."),
    },
    "Networks and endpoints": {
        "network-created": ("network id", "A network was created."),
        "network-updated": ("network id subnets labels retired", "A network's subnets or labels changed."),
        "network-removed": ("network id", "A network was removed."),
        "endpoint-added": (
            f"{ENDPOINT} container",
            (
                "An endpoint was attached. Before Docker 29, `name` is an id at first. The event then waits up to "
                "5 seconds for the container's name, which is in `container`."
            ),
        ),
        "endpoint-removed": (ENDPOINT, "An endpoint was detached."),
        "endpoint-moved": (
            f"{ENDPOINT} from_host container",
            "An endpoint moved to another host. `container` is as above.",
        ),
        "endpoint-stale": (
            f"{ENDPOINT} why more",
            "An endpoint's host failed or its parent interface disappeared. `more` counts those beyond 32.",
        ),
        "endpoint-up": (f"{ENDPOINT} more", "A stale endpoint is usable again."),
        "container-exited": (
            "name exit_code out_of_memory requested",
            "A Docker container on this host ended. `requested` is true if Docker had told it to stop.",
        ),
    },
    "Services": {
        "service-created": (SERVICE, "A service was created."),
        "service-updated": (SERVICE, "A service's settings changed."),
        "service-removed": (SERVICE, "A service was removed."),
        "service-down": (SERVICE, "A service lost its last ready backend."),
        "service-up": (SERVICE, "A service that had no ready backend has one."),
        "lan-address-moved": (
            "address services host from_host here",
            "A host took a LAN address. `here` is true on that host, and `from_host` is empty at first.",
        ),
        "endpoint-readiness": (
            f"{ENDPOINT} state reason",
            "An endpoint became `ready`, `unhealthy` or `draining`.",
        ),
    },
    "Problems": {
        "alarm": (
            "alarm text name",
            "A problem began that `meshctl status` shows and `meshctl doctor` explains. `name` is present for a crashed container, and is `docker` if Docker is down.",
        ),
        "crash-cleared": (
            "name host",
            "A crashed container is no longer reported, usually because it runs again, was removed or was dismissed.",
        ),
        "conflict": (
            "alarm network hosts text",
            "Two hosts or machines claim the same identity, name or address. Only `text` is always present.",
        ),
        "mtu-mismatch": (MTU, "A path between hosts carries smaller packets than a network needs."),
        "mtu-mended": (MTU, "That path carries large enough packets again."),
    },
    "Kernel and firewall": {
        "kernel-repaired": (
            "count objects",
            "meshd repaired kernel objects that another program had changed.",
        ),
        "kernel-fight": ("count objects", "Another program keeps changing these objects, so repairs pause."),
        "kernel-fight-over": ("", "That program stopped, and repairs resumed."),
        "forward-opened": ("chain", "meshd added accept rules to another firewall's forward chain."),
        "forward-left": ("chain", "meshd removed those rules, because they are no longer needed."),
    },
    "Bridges": {
        "bridge-port-added": (
            f"{PORT} confirm_within_s",
            "An interface joined a bridge and awaits confirmation.",
        ),
        "bridge-port-confirmed": (PORT, "The operator confirmed that change."),
        "bridge-port-reverted": (f"{PORT} why", "An unconfirmed change was rolled back."),
        "bridge-port-repaired": (PORT, "meshd put an interface back into its bridge."),
        "bridge-port-removed": (PORT, "The operator removed an interface from a bridge."),
    },
}
"""Section -> kind -> its fields and its meaning."""


def page() -> str:
    check({kind: fields for section in EVENTS.values() for kind, (fields, _) in section.items()})
    blocks = []
    for title, section in EVENTS.items():
        rows = [(code(kind), text, code(*fields.split())) for kind, (fields, text) in section.items()]
        blocks += [f"## {title}", table(("Kind", "Meaning", "Fields"), rows)]
    return document("Events reference", "tests/reference/events.py", INTRODUCTION, *blocks)


def check(described: dict[str, str]) -> None:
    published = set(daemon.events())
    known = {
        *described,
        *(f"{kind} {field}" for kind, fields in described.items() for field in fields.split()),
    }
    if wrong := (published - known) | (described.keys() - published):
        raise LookupError(f"EVENTS in tests/reference/events.py differs from the source: {sorted(wrong)}")
