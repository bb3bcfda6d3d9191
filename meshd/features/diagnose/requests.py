"""The requests of `meshctl trace` and `meshctl ping`, and the resolved ends that the API returns."""

from typing import Annotated, Literal

import msgspec

from meshd.features.diagnose.facts import End, Reply, Survey


class Lookup(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """A failed DNS query for ``name``.

    ``answer`` is the result from the container's resolver, and ``direct`` is that from meshd's own address.
    "unknown" means a reply without an address, and "failed" one with an error such as SERVFAIL.
    """

    name: Annotated[str, msgspec.Meta(max_length=255)] = ""
    answer: Literal["unknown", "failed", "refused", "silent", "unreachable"] = "silent"
    direct: Literal["answered", "unknown", "failed", "refused", "silent", "unreachable"] = "silent"


class TraceRequest(
    msgspec.Struct, frozen=True, forbid_unknown_fields=True, rename={"source": "from", "target": "to"}
):
    """The path to trace.

    ``from`` is an endpoint, and ``to`` is an endpoint or an address. ``port`` is a TCP port, a UDP port with
    ``udp``, or 0 for a ping. For a published TCP port, ``from`` can be an outside client's address.
    ``reply`` is the result of a probe from the source's own namespace, which only root on that host can send.
    ``inside`` has the surveys that meshctl made in the containers on this host, by endpoint id.
    ``lookup`` asks why the source cannot resolve a name; ``to`` is then its resolver.
    """

    source: str
    target: str
    port: Annotated[int, msgspec.Meta(ge=0, le=65535)] = 0
    reply: Reply | None = None
    inside: dict[str, Survey] = {}
    udp: bool = False
    lookup: Lookup | None = None

    @property
    def passive(self) -> bool:
        """Whether meshctl sends no probes from the source."""
        return self.reply is None and self.lookup is None


class PingRequest(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The target of a ping. ``to`` is a host or an endpoint."""

    to: str


class Replica(msgspec.Struct, frozen=True):
    """One of the endpoints that share the target's name, or a backend that gets a service's connections.

    ``port`` is the backend's TCP port, or 0 if the target is not a service.
    ``project`` is the container's Compose project, if it has one.
    """

    end: End
    port: int = 0
    project: str = ""


class Ends(msgspec.Struct, frozen=True):
    """The resolved ends of a path.

    ``here`` is true if the source is on this host. ``mtu`` is the MTU of the source's interface.
    ``port`` is the TCP port to probe by default, if the target is a service.
    ``local`` has the ids of the ends that are endpoints on this host.
    ``bridge`` is the device through which this host reaches the target, if only the target is on this host.
    If the target was given by name, ``dns_name`` is the full name under which the source should find it, and
    ``ipv6`` is its IPv6 address if both ends have one beside the address that is traced.
    If the source is a client outside the cluster, the trace waits ``watch_s`` seconds for its connections.
    ``watching`` is true while such a trace, started on this host, would see a connection to the given port.
    ``behind`` has endpoints on this host to which the target, a service or a published port, forwards.
    ``replicas`` is empty unless the target has several, or is a Kubernetes Service. Each must then be
    traced by its id or address.
    ``addresses`` has the addresses of the endpoints or services with the target's name, on all networks.
    """

    source: End
    target: End
    here: bool
    mtu: int
    port: int = 0
    local: list[str] = []
    bridge: str = ""
    dns_name: str = ""
    ipv6: str = ""
    watch_s: int = 0
    watching: bool = False
    behind: list[End] = []
    replicas: list[Replica] = []
    addresses: list[str] = []
