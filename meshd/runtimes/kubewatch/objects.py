"""The fields of Kubernetes API objects that NetworkPolicy depends on.

The decoder skips all other fields, so a pod's environment and volumes are never kept in memory. Only a
policy's specification must have no other fields. decoding.py handles the objects that do not fit.
"""

from typing import Annotated, Literal

from msgspec import Meta, Struct, field

from meshd.runtimes.kubernetes.protocol import Protocol

Operator = Literal["In", "NotIn", "Exists", "DoesNotExist"]
PortNumber = Annotated[int, Meta(ge=1, le=65535)]
PortName = Annotated[str, Meta(min_length=1)]


class _ApiStruct(Struct, frozen=True, rename="camel", gc=False):
    """Base class for the parts of an object. They form no cycles, so garbage collection can ignore them."""


class _StrictApiStruct(_ApiStruct, frozen=True, forbid_unknown_fields=True):
    """Base class for the parts of a policy, where a skipped field could change the meaning."""


class Annotations(_ApiStruct, frozen=True):
    """An object's annotations."""

    # On the mirror of a static pod: the UID by which kubelet and the container runtime know the pod.
    mirror: str = field(name="kubernetes.io/config.mirror", default="")


class Metadata(_ApiStruct, frozen=True):
    """The metadata of an object or of a list."""

    name: str = ""
    namespace: str = ""
    uid: str = ""
    resource_version: str = ""  # opaque: it can only be compared for equality
    labels: dict[str, str] = {}
    annotations: Annotations = Annotations()
    next_page: str = field(name="continue", default="")


class Object(_ApiStruct, frozen=True):
    """Any API object."""

    metadata: Metadata


class Namespace(Object, frozen=True):
    """A namespace. Only its name and labels matter."""


class ContainerPort(_ApiStruct, frozen=True):
    """A port that a container declares."""

    container_port: int = 0
    name: str = ""
    protocol: str = "TCP"


class Container(_ApiStruct, frozen=True):
    """A container of a pod."""

    ports: tuple[ContainerPort, ...] = ()
    restart_policy: str = ""  # "Always" makes an init container a sidecar, which runs as long as the pod


class PodSpec(_ApiStruct, frozen=True):
    """A pod's specification."""

    node_name: str = ""
    host_network: bool = False
    containers: tuple[Container, ...] = ()
    init_containers: tuple[Container, ...] = ()


class PodStatus(_ApiStruct, frozen=True):
    """A pod's status."""

    phase: str = ""


class Pod(Object, frozen=True):
    """A pod."""

    spec: PodSpec = PodSpec()
    status: PodStatus = PodStatus()


class MatchExpression(_StrictApiStruct, frozen=True):
    """One of a selector's matchExpressions."""

    key: str
    operator: Operator
    values: tuple[str, ...] = ()


class LabelSelector(_StrictApiStruct, frozen=True):
    """A label selector. An empty one matches everything."""

    match_labels: dict[str, str] = {}
    match_expressions: tuple[MatchExpression, ...] = ()


class IpBlock(_StrictApiStruct, frozen=True):
    """A range of addresses, without some of its subranges."""

    cidr: str
    excepted: tuple[str, ...] = field(name="except", default=())


class NetworkPolicyPeer(_StrictApiStruct, frozen=True):
    """An entry of a rule's `from` or `to`. An absent selector differs from an empty one."""

    pod_selector: LabelSelector | None = None
    namespace_selector: LabelSelector | None = None
    ip_block: IpBlock | None = None


class NetworkPolicyPort(_StrictApiStruct, frozen=True):
    """An entry of a rule's `ports`."""

    protocol: Protocol = "TCP"
    port: PortNumber | PortName | None = None  # None for every port
    end_port: PortNumber | None = None

    def __post_init__(self) -> None:
        if self.end_port and not (isinstance(self.port, int) and self.port <= self.end_port):
            raise ValueError("endPort needs a port number that is not greater")


class Rule(_StrictApiStruct, frozen=True):
    """An ingress or egress rule. Without peers it allows every peer, and without ports every port."""

    sources: tuple[NetworkPolicyPeer, ...] = field(name="from", default=())
    destinations: tuple[NetworkPolicyPeer, ...] = field(name="to", default=())
    ports: tuple[NetworkPolicyPort, ...] = ()


class PolicySpec(_StrictApiStruct, frozen=True):
    """A NetworkPolicy's specification."""

    pod_selector: LabelSelector = field(default_factory=LabelSelector)
    policy_types: tuple[Literal["Ingress", "Egress"], ...] = ()
    ingress: tuple[Rule, ...] = ()
    egress: tuple[Rule, ...] = ()


class NetworkPolicy(Object, frozen=True):
    """A networking.k8s.io/v1 NetworkPolicy."""

    spec: PolicySpec = field(default_factory=PolicySpec)
    # decoding.py sets these two. No API field has their names.
    problem: str = field(name="meshd problem", default="")  # why ``spec`` lacks the policy's rules
    unknown_fields: tuple[str, ...] = field(name="meshd unknown", default=())  # skipped fields of ``spec``


class Status(_ApiStruct, frozen=True):
    """The API server's description of an error."""

    code: int = 0
    message: str = ""
