"""The messages between the daemon and the NetworkPolicy watcher.

The watcher talks to the API server and evaluates selectors. The daemon knows the pods' addresses and programs
the kernel; it never sees the watcher's credentials. The watcher listens on SOCKET in the daemon's run
directory, and the daemon connects to it while enforcement is on. Each message is one line of JSON.

    daemon                        watcher
    Hello(the node's pods)  -->
                            <--   ApiServerStatus, at once and then every CONTACT_S
                            <--   Update(full=True), as soon as all objects are listed
                            <--   Update, with only the entries that have changed
    Track(a new pod)        -->
                            <--   Update if necessary, then TrackReply
    Untrack(a former pod)   -->
                            <--   Update that removes the entries which are no longer needed

A pod's key is the name of its endpoint: ``meshd.core.state.pods.pod_endpoint_name(name, namespace)``. Its UID
is the one that kubelet gives the CNI plugin, which for a mirror pod is the annotation
kubernetes.io/config.mirror.
"""

from typing import Annotated, Literal

import msgspec

VERSION = 1
SOCKET = "kubernetes.sock"
CONTACT_S = 5.0
ANSWER_S = 10.0  # CNI ADD fails if the watcher takes longer to answer a Track
LINE_MAX_BYTES = 64 << 20

Protocol = Literal["TCP", "UDP", "SCTP"]
PortNumber = Annotated[int, msgspec.Meta(ge=0, le=65535)]


class Port(msgspec.Struct, frozen=True, omit_defaults=True):
    """The ports that a rule allows: a range, or a named port. With neither, all ports of the protocol."""

    protocol: Protocol
    first: PortNumber = 0
    last: PortNumber = 0  # equal to ``first`` for a single port
    name: str = ""  # the daemon looks it up in the ``ports`` of each connection's destination pod


class NamedPort(msgspec.Struct, frozen=True, array_like=True):
    """A container port that has a name."""

    name: str
    protocol: Protocol
    number: PortNumber


class IpBlock(msgspec.Struct, frozen=True, omit_defaults=True):
    """An ipBlock. It also matches the addresses of pods."""

    cidr: str
    exceptions: tuple[str, ...] = ()


ANYWHERE = (IpBlock("0.0.0.0/0"), IpBlock("::/0"))
"""The blocks of a rule whose ``from`` or ``to`` is empty."""


class Rule(msgspec.Struct, frozen=True, omit_defaults=True):
    """One ingress or egress rule. With neither groups nor blocks, it allows nothing."""

    # A group stands for the pods that one entry of ``from`` or ``to`` selects. Its name is any text that is
    # equal for equal selections, such as the selectors in a canonical form.
    groups: tuple[str, ...] = ()
    blocks: tuple[IpBlock, ...] = ()
    ports: tuple[Port, ...] = ()  # if empty, the rule allows all protocols and ports


class Policy(msgspec.Struct, frozen=True, omit_defaults=True):
    """A NetworkPolicy. A direction is None if ``policyTypes`` omits it, and empty if it allows nothing."""

    ingress: tuple[Rule, ...] | None = None
    egress: tuple[Rule, ...] | None = None
    # What the watcher could not translate, as the predicate of a sentence. The rules above already account
    # for it, so a daemon that does not know this field enforces the same.
    problem: str = ""


class LocalPod(msgspec.Struct, frozen=True, omit_defaults=True):
    """A pod that the daemon tracks, because it has an endpoint on this node or is about to get one."""

    uid: str
    labels: dict[str, str] = {}
    policies: tuple[str, ...] = ()  # the keys of the policies that select the pod
    ports: tuple[NamedPort, ...] = ()


class PeerPod(msgspec.Struct, frozen=True, omit_defaults=True):
    """A pod on any node, this one included, that the rules of this node's pods refer to.

    That is a pod which is in one of their groups, or which has a port that one of their egress rules names.
    """

    uid: str
    groups: tuple[str, ...] = ()
    ports: tuple[NamedPort, ...] = ()  # at least those that an egress rule names


class Update(msgspec.Struct, frozen=True, omit_defaults=True, tag="update"):
    """Entries that replace those with the same keys, all in one step. None removes an entry.

    A tracked pod that has no entry in ``pods``, or one with another UID, is closed in both directions.
    """

    full: bool = False  # all entries that this message does not list are removed
    policies: dict[str, Policy | None] = {}  # by "NAMESPACE/NAME"; only those that select a tracked pod
    pods: dict[str, LocalPod | None] = {}
    peers: dict[str, PeerPod | None] = {}


class TrackReply(msgspec.Struct, frozen=True, omit_defaults=True, tag="answer"):
    """The reply to a Track. Without a ``problem``, the updates so far hold the pod's current rules."""

    request: int
    problem: str = ""  # why the rules cannot be known, such as "the API server does not answer"


class ApiServerStatus(msgspec.Struct, frozen=True, omit_defaults=True, tag="contact"):
    """The state of the watcher's connection to the API server. Also sent whenever ``problem`` changes."""

    # How long ago the updates so far were last known to be current: 0 while all watches are running, and
    # None before the full update.
    age_s: float | None
    problem: str = ""  # why they are not current


class Hello(msgspec.Struct, frozen=True, tag="hello"):
    """The daemon's first message. The watcher closes the connection if it does not know the version."""

    version: int
    pods: tuple[str, ...]  # the keys of the pods to track


class Track(msgspec.Struct, frozen=True, tag="track"):
    """Asks for the rules of a pod at CNI ADD. The pod stays tracked until Untrack, whatever the answer.

    If the watcher has not yet seen the pod with this UID, it fetches the pod from the API server.
    """

    request: int
    namespace: str
    name: str
    uid: str


class Untrack(msgspec.Struct, frozen=True, tag="untrack"):
    """Says that the pod with this key has no endpoint on the node any more."""

    pod: str


FromWatcher = Update | TrackReply | ApiServerStatus
FromDaemon = Hello | Track | Untrack


def encode(message: FromWatcher | FromDaemon) -> bytes:
    """Return a message as a line of JSON."""
    return msgspec.json.encode(message) + b"\n"
