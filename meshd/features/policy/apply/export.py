"""Writes networks, services, clients, DNS records and policy as a file that document.py accepts. No I/O."""

from collections.abc import Iterable, Iterator, Mapping, Sequence

from meshd.config import APPLY_FILE_MAX_BYTES
from meshd.core.state.networks.lan import LAN_DRIVERS, mode_of, parent_of, user_options
from meshd.core.state.networks.request import BUILTIN_NAMES
from meshd.features.clients.listing import ClientShape
from meshd.features.policy.apply.document import FORMAT, SWITCHES
from meshd.features.policy.apply.lines import key, quoted
from meshd.features.policy.apply.plan import Present
from meshd.features.policy.model import requests, spelling
from meshd.features.policy.model.order import State
from meshd.features.policy.model.selectors import NAME_PREFIX, Form, Selector
from meshd.features.services.model.labelspec import LABEL
from meshd.model import Isolation, Network, text_ip


def export(
    networks: Iterable[Present], dns: Mapping[str, Iterable[bytes]], clients: Sequence[ClientShape] = ()
) -> str:
    """Return the file's text. The output is sorted, so the same cluster state always gives the same text."""
    lines = [f"version = {FORMAT}"]
    for each in sorted(networks, key=lambda each: each.network.name):
        unused_builtin = each.network.name in BUILTIN_NAMES and not any(each.policy)
        if not (unused_builtin or each.network.removing):
            lines += _section(each)
            lines += _clients(client for client in clients if client.network == each.network.name)
    if dns:
        lines += ["", "[dns]", *_assignments({name: sorted(map(text_ip, dns[name])) for name in sorted(dns)})]
    return "\n".join(lines) + "\n"


def exceeded_limits(networks: Iterable[Present], text: str) -> Iterator[str]:
    """Say which limits would make `apply` refuse an export. Merged partitions can exceed those on counts."""
    if len(text.encode()) > APPLY_FILE_MAX_BYTES:
        yield f"the file is larger than {APPLY_FILE_MAX_BYTES >> 20} MiB, which is the most that apply reads"
    for each in networks:
        rules, isolations = len(each.policy.rules), len(each.policy.isolations)
        if rules > requests.RULES_MAX or isolations > requests.ISOLATIONS_MAX:
            yield (
                f"network {each.network.name} has {rules} rules and {isolations} isolations, but apply "
                f"accepts at most {requests.RULES_MAX} and {requests.ISOLATIONS_MAX}"
            )


def _section(present: Present) -> Iterator[str]:
    network, services, policy = present.network, present.services, present.policy
    header = f"network.{key(network.name)}"
    yield from ("", f"[{header}]")
    if network.name not in BUILTIN_NAMES:  # the settings of built-in networks differ between hosts
        yield from _assignments(_settings(network))
    isolations = sorted(policy.isolations.values(), key=lambda each: (each.selector, each.egress, each.audit))
    yield from _array("isolate", [_isolation(each, policy) for each in isolations])
    rules = sorted((*spelling.of_rule(rule, services), rule.ports) for rule in policy.rules.values())
    yield from _array(
        "allow", [dict(zip(("from", "to", "except", "ports"), each, strict=True)) for each in rules]
    )
    for name, service in sorted(services.items()):
        if name in present.following:  # applying a copy of its settings would undo later edits to the label
            yield from ("", f"# Service {name} is declared by its containers' label {LABEL}.")
            continue
        yield from ("", f"[{header}.service.{key(name)}]")
        yield from _assignments({
            "select": ",".join(service.selector), "ports": service.ports, "publish": service.published,
            "check": service.check, "affinity": service.affinity, "spread": service.spread,
            "https": service.https, "lan_addresses": service.lan_addresses,
        })  # fmt: skip


def _clients(clients: Iterable[ClientShape]) -> Iterator[str]:
    for each in clients:
        yield from ("", f"[network.{key(each.network)}.client.{key(each.name)}]")
        labels = dict(sorted(each.labels.items()))
        yield from _assignments(
            {"host": each.host, "public_key": each.public_key, "port": each.port, "labels": labels}
        )


def _settings(network: Network) -> dict[str, object]:
    options, on_lan = user_options(network), network.driver in LAN_DRIVERS
    # IPv4 first, as in a newly created network.
    subnets = sorted(network.subnets, key=lambda subnet: ":" in subnet.cidr)
    return {
        "driver": network.driver,
        "subnets": [subnet.cidr for subnet in subnets],
        "gateways": [subnet.gateway for subnet in subnets],
        "ip_range": network.ip_range,
        "exclude": network.exclude,
        "internal": network.internal,
        "host_access": network.host_access,
        "broadcast": network.broadcast,
        **{switch: options.pop(switch, None) is not None for switch in SWITCHES},
        "mtu": network.mtu,
        "vni": network.vni,
        "parent": on_lan and parent_of(network),
        "mode": on_lan and mode_of(network),
        "options": dict(sorted(options.items())),
        "labels": dict(sorted(network.labels.items())),
    }


def _isolation(isolation: Isolation, policy: State) -> dict[str, object]:
    select = isolation.selector
    service = policy.services.get(select)
    if service is not None and service.backends != Selector(Form.NAME, select):
        # Without the prefix "name:", `apply` would also isolate the backends of the service with this name.
        select = NAME_PREFIX + select
    return {
        "select": select,
        "egress": isolation.egress,
        "audit": isolation.audit,
        "reject": isolation.reject,
    }


def _array(name: str, entries: list[dict[str, object]]) -> list[str]:
    rows = [f"  {{ {', '.join(_assignments(entry))} }}," for entry in entries]
    return [f"{name} = [", *rows, "]"] if rows else []


def _assignments(values: Mapping[str, object]) -> list[str]:
    """Format "key = value" assignments, skipping values that are empty, false or zero."""
    return [f"{key(name)} = {_value(value)}" for name, value in values.items() if value]


def _value(value: object) -> str:
    if isinstance(value, dict):
        return f"{{ {', '.join(f'{key(name)} = {_value(each)}' for name, each in value.items())} }}"
    if isinstance(value, (list, tuple)):
        return f"[{', '.join(map(_value, value))}]"
    return quoted(value) if isinstance(value, str) else str(value).lower()
