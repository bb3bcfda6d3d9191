"""What kube-proxy does with a call to a Kubernetes Service, as nodes report it to each other."""

import re

import msgspec

IPVS_DEVICE = "kube-ipvs0"  # has every Service's address in kube-proxy's ipvs mode
TABLE = "kube-proxy"  # in its nftables mode
# Its chains in the other modes. kubelet and kube-router use the same prefix for other names.
CHAIN = re.compile(
    r"KUBE-(SERVICES|EXT|NODE-?PORT|SV[CL]-|SEP-|FW-|FORWARD|POSTROUTING|MARK-|PROXY-|LOAD-|IPVS-)"
)


class ServicePortBackend(msgspec.Struct, frozen=True, order=True):
    """One backend of one port of a Service."""

    service: str  # NAMESPACE/NAME, or "" if the rules do not tell
    protocol: int  # the IP protocol's number; 0 for all
    port: int  # 0 for all
    backend: str  # its address, or "" if the node refuses the call
    backend_port: int = 0  # 0 if the port stays
    masqueraded: bool = False
    by_kube_proxy: bool = True  # false if the rules lack kube-proxy's names


class KubeProxyForwarding(msgspec.Struct, frozen=True):
    """What a node does with calls to one address."""

    forwards: list[
        ServicePortBackend
    ] = []  # for the port that was asked for or, if it has none, for a ClusterIP's others
    local: bool = False  # the address is the node's own
    leaves_from: str = ""  # the node's source address on its route to the address
