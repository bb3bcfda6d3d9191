"""Describes endpoints as targets for Prometheus's HTTP service discovery (http_sd). No I/O.

All labels start with ``__meta_``. Prometheus drops those after relabelling, so an endpoint's own labels
cannot set a target's address, path or job unless the operator's configuration says so.
"""

import re
from collections.abc import Iterable
from typing import TypedDict

from meshd.core.state import labels, readiness
from meshd.errors import BadRequest
from meshd.features.services.model.spec import PORT_HIGHEST
from meshd.model import Endpoint, EndpointId, text_id, text_ip

PORT_LABEL = "metrics.port"  # the endpoint label that gives a target its port
PREFIX = "__meta_meshd_"

_NOT_IN_NAMES = re.compile(r"[^A-Za-z0-9_]")
_PORT = re.compile(r"[1-9][0-9]{0,4}")


class TargetGroup(TypedDict):
    """One element of the list that http_sd reads."""

    targets: list[str]
    labels: dict[str, str]


def endpoint_target_group(
    id_: EndpointId, endpoint: Endpoint, network: str, host: str, services: Iterable[str]
) -> TargetGroup:
    """Describe one endpoint. Its target is its first address, with the port of the label metrics.port."""
    own = labels.to_mapping(endpoint.labels)
    port = own.get(PORT_LABEL, "")
    suffix = f":{port}" if _is_port(port) else ""
    ips = [*map(text_ip, endpoint.ips)]
    meta = {
        "endpoint": endpoint.name,
        "endpoint_id": text_id(id_),
        "network": network,
        "host": host,
        "ipv4": next((ip for ip in ips if ":" not in ip), ""),
        "ipv6": next((ip for ip in ips if ":" in ip), ""),
        "aliases": _comma_wrapped(endpoint.aliases),
        "services": _comma_wrapped(services),
        "readiness": readiness.overall_readiness(endpoint).state,
    }
    for key, value in own.items():
        meta.setdefault(f"label_{_NOT_IN_NAMES.sub('_', key)}", value)
    return {
        "targets": [(f"[{ip}]" if ":" in ip else ip) + suffix for ip in ips[:1]],
        "labels": {PREFIX + key: value for key, value in meta.items() if value},
    }


def check_metrics_label(key: str, value: str) -> None:
    """Raise BadRequest if an endpoint label is meant for this feed, but cannot be used."""
    if key == PORT_LABEL and value and not _is_port(value):
        raise BadRequest(f"it is not a port number from 1 to {PORT_HIGHEST}")


def _is_port(text: str) -> bool:
    return bool(_PORT.fullmatch(text)) and int(text) <= PORT_HIGHEST


def _comma_wrapped(names: Iterable[str]) -> str:
    """Join names as ",a,b,", so that the pattern ".*,a,.*" finds a name in any position."""
    text = ",".join(sorted(names))
    return f",{text}," if text else ""
