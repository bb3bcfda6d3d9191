"""The bodies of records about services, DNS names and network policy, and of lost edits to them."""

from typing import Annotated

import msgspec

from meshd.model.fields import ID_BYTES, U16, U64, Extensible, Id16, Name, PackedIp, Proof, Seen, Short


class DnsRecord(Extensible, frozen=True, array_like=True, gc=False):
    """A DNS record that an operator added."""

    name: Short  # lower case, without the trailing dot
    ip: PackedIp
    proof: Proof = b""
    seen: Seen = ()


class Service(Extensible, frozen=True, array_like=True, gc=False):
    """An address that balances connections over endpoints (services/model/records.py)."""

    network: Id16
    name: Name  # lower case
    index: U64  # the address index of the service's virtual addresses within the network
    ips: Annotated[tuple[PackedIp, ...], msgspec.Meta(max_length=8)]  # the service's virtual addresses
    # The host that allocated the service's addresses, and gets them back when the service is removed.
    creator: Id16
    # The id of the grant that reserves the service's addresses; b"" on a `bridge` network.
    grant: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    created_ms: U64 = 0
    # Service port and backend port, as in "80:8000/tcp", or two ranges (plan/portranges.py).
    ports: Annotated[tuple[Short, ...], msgspec.Meta(max_length=256)] = ()
    # The labels that an endpoint must have to be a backend. If empty, the backends are the endpoints whose
    # name or alias is the service's name or, if ``label`` is set, whose containers declare the service.
    selector: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)] = ()
    # Host port and service port, as in "8080:80/tcp", or two ranges. An address or subnet may come first,
    # and the names of hosts last, as in "@host1,host2".
    published: Annotated[tuple[Short, ...], msgspec.Meta(max_length=256)] = ()
    check: Short = ""  # the health check, such as "tcp:80" (services/model/checkspec.py)
    affinity: bool = False  # connections from one client address all go to the same backend
    proof: Proof = b""
    # The host names under which Traefik serves the service (feeds/traefik.py), sorted and in lower case.
    https: Annotated[tuple[Short, ...], msgspec.Meta(max_length=256)] = ()
    # Set if a container's label created the service: the label that was last applied
    # (services/compose/declared.py).
    label: Annotated[str, msgspec.Meta(max_length=4096)] = ""
    owner: Annotated[str, msgspec.Meta(max_length=512)] = ""  # PROJECT/SERVICE, if that label is from Compose
    # True if an operator created the service. Earlier meshd versions set neither this nor ``label``.
    manual: bool = False
    spread: bool = False  # published ports use all backends, instead of preferring the called host's own
    seen: Seen = ()
    # The addresses on the hosts' LAN that one host at a time answers for (lanaddress/), sorted.
    lan_addresses: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)] = ()
    # The ``index``, ``ips``, ``creator`` and ``grant`` that the service had before it left a retired subnet.
    former_index: U64 = 0
    former_ips: Annotated[tuple[PackedIp, ...], msgspec.Meta(max_length=2)] = ()
    former_creator: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    former_grant: Annotated[bytes, msgspec.Meta(max_length=16)] = b""
    # Those of ``published`` that the user has opened on all hosts with "@*" (plan/withheld.py).
    everywhere: Annotated[tuple[Short, ...], msgspec.Meta(max_length=256)] = ()


class Withheld(Extensible, frozen=True, array_like=True, gc=False):
    """The services that a host does not publish, because it joined after them. Only that host writes it."""

    # Hashes of the services, concatenated (plan/withheld.py). None stands for all that other hosts created.
    marks: bytes | None = None


class LanClaim(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How well a host is suited to hold one LAN address, and whether it does (lanaddress/election.py)."""

    ip: PackedIp
    # The MAC with which the host would answer for the address, or b"" if it cannot hold the address.
    mac: Annotated[bytes, msgspec.Meta(max_length=6)] = b""
    services: U16 = 0  # for how many of the address's services the host reaches a ready backend
    local: bool = False  # one of those backends is on the host
    drained: bool = False
    leaving: bool = False  # the host is shutting down or leaving the cluster
    routed: bool = False  # a provider routes the address, so the other hosts may not hear this one's ARP
    term: U64 = 0  # 0 unless the host holds the address. Each new holder has a higher term
    heir: Annotated[bytes, msgspec.Meta(max_length=ID_BYTES)] = b""  # the host that is asked to take over
    # The MAC that answers the host's probes although no live host holds the address.
    answer: Annotated[bytes, msgspec.Meta(max_length=32)] = b""
    unanswered: bool = False  # the live holder does not answer the host's probes
    trouble: Short = ""  # why the host cannot hold the address, unless it is merely not on that LAN
    # A host that has the address's subnet too, but is at another site; b"" if there is none.
    elsewhere: Annotated[bytes, msgspec.Meta(max_length=ID_BYTES)] = b""
    cut_off: bool = False  # the LAN's gateway does not answer the host (lanaddress/witness.py)
    # The host's own address on the LAN, at which other hosts probe it to test their link.
    source: Annotated[bytes, msgspec.Meta(max_length=16)] = b""


class LanClaims(Extensible, frozen=True, array_like=True, gc=False):
    """A host's claims. Only that host writes them, and they are outdated while its daemon is down."""

    claims: Annotated[tuple[LanClaim, ...], msgspec.Meta(max_length=1024)]


class Rule(Extensible, frozen=True, array_like=True, gc=False):
    """Allows connections from the selector ``source`` to ``destination`` (policy/model/selectors.py)."""

    network: Id16
    source: Short
    destination: Short
    # The destination ports that the rule allows; if empty, it allows all traffic.
    ports: Annotated[tuple[Short, ...], msgspec.Meta(max_length=64)] = ()
    proof: Proof = b""
    seen: Seen = ()  # only in a tombstone: earlier versions ignore a rule with further non-empty fields


class Isolation(Extensible, frozen=True, array_like=True, gc=False):
    """Blocks incoming or outgoing traffic of the selected endpoints, unless a policy rule allows it."""

    network: Id16
    selector: Short
    egress: bool = False  # restrict the endpoints' outgoing connections instead of their incoming ones
    audit: bool = False  # traffic that no rule allows is only counted, not dropped
    # Set only in a tombstone: the ids and version counters of other isolations. A host must have received
    # those before it lifts the deleted isolation, so that no endpoint is unprotected in between
    # (policy/model/records.py).
    after: Annotated[tuple[tuple[Id16, U64], ...], msgspec.Meta(max_length=1024)] = ()
    proof: Proof = b""
    # Denied packets are answered with an error. Earlier versions ignore this and drop them. It is not part of
    # the record's id, so that those versions can still replace and remove the isolation.
    reject: bool = False
    seen: Seen = ()


class RuleHistory(Extensible, frozen=True, array_like=True, gc=False):
    """The versions that a live rule builds on (policy/model/rulehistory.py)."""

    seen: Seen


APPLIED_FILES_MAX = 16


class AppliedObject(Extensible, frozen=True, array_like=True, gc=False):
    """The files for `meshctl apply` that have listed an object (apply/ownership.py)."""

    network: Short  # the network's name; "" for a DNS name
    kind: Short  # such as "rule"; "" for the network itself
    name: Short
    files: Annotated[
        tuple[Short, ...], msgspec.Meta(max_length=APPLIED_FILES_MAX)
    ]  # their paths, the newest first
    host: Annotated[bytes, msgspec.Meta(max_length=ID_BYTES)] = b""  # the host of a `bridge` network


class Replaced(Extensible, frozen=True, array_like=True, gc=False):
    """An edit that has lost to a concurrent one, kept to tell the operator. Never leaves this host."""

    record: bytes  # the edit's record, encoded


class LostAddress(Extensible, frozen=True, array_like=True, gc=False):
    """The former address of a service that two hosts have created concurrently. Never leaves this host."""

    network: Id16
    name: Name  # the service's name
    index: U64
    ips: Annotated[tuple[PackedIp, ...], msgspec.Meta(max_length=8)]
    lost_ms: U64  # when this host learned of the loss
    dismissed: bool = False  # the operator has cleared the alarm


_Path = Annotated[str, msgspec.Meta(max_length=4096)]


class RecordedMount(msgspec.Struct, frozen=True, gc=False):
    """A volume or folder with a Compose service's data. Only `meshctl compose` interprets it."""

    target: _Path  # the path in the container
    source: _Path  # a volume's name or a folder, which is relative if it is in the project's folder
    path: _Path = ""  # a folder's absolute path, if it is known
    created_ms: U64 = 0  # when `up` started the service on a new folder, unless the user has confirmed that
    empty_since_ms: U64 = 0  # the folder's or volume's modification time, if `up` last saw it empty
    had_files: bool = False  # `up` last saw files in it
    subpath: _Path = ""  # the part of the volume that is mounted
    read_only: bool = False  # only other services write to it


class DataLocation(Extensible, frozen=True, array_like=True, gc=False):
    """The host that has a Compose service's data (docker/compose/datalocations.py)."""

    project: Short
    service: Short
    host: Id16
    # The host's name and ``HostFacts.hardware``, which identify the machine if it gets a new id.
    host_name: Short
    hardware: Annotated[bytes, msgspec.Meta(max_length=32)]
    mounts: Annotated[tuple[RecordedMount, ...], msgspec.Meta(max_length=256)]
    folder: _Path = ""  # the project's folder on that host, if it is known
    proof: Proof = b""


CRASHES_MAX = 100  # per host
# The values of ``Crash.reason`` that need their own advice. Other releases compare them too.
WITHOUT_DOCKER = "Docker is not running"
SIDECAR_CUT_OFF = "it lost its network when the container that it shares it with restarted"
LEFT_DOWN = "not started again after Docker or the host restarted"
START_FAILED = "Docker could not start it"


class Crash(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A container that went down unasked, or keeps crashing (docker/containers/crashes.py)."""

    id: Short  # Docker's id
    name: Short
    reason: Short  # such as "exit code 1"
    ended_ms: Annotated[int, msgspec.Meta(ge=0, lt=2**48)] = 0  # Unix time; 0 for a crash loop
    stable_s: U16 = 0  # a crash loop has ended once the container has run for this long
    dismissed: bool = False  # the operator has cleared the alarm
    service: Short = ""  # PROJECT/SERVICE, if the container is from Compose

    @property
    def has_exited(self) -> bool:
        """Whether the container's own process has ended, so that its log may show why."""
        return self.reason not in (WITHOUT_DOCKER, SIDECAR_CUT_OFF, LEFT_DOWN, START_FAILED)

    @property
    def is_loop(self) -> bool:
        """Whether Docker keeps restarting the container."""
        return self.stable_s > 0


class Crashes(Extensible, frozen=True, array_like=True, gc=False):
    """A host's crashed containers. Only that host writes them."""

    containers: Annotated[tuple[Crash, ...], msgspec.Meta(max_length=CRASHES_MAX)]
    # The services whose last containers were stopped or removed on purpose (``stop_key`` in services/model).
    stopped: Annotated[tuple[Short, ...], msgspec.Meta(max_length=CRASHES_MAX)] = ()
