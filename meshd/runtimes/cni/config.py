"""Parses a CNI runtime's input, and turns an ADD into an attach request.

The input is the environment, the network configuration, runtimeConfig, CNI_ARGS and args.cni. Invalid input
gets the specification's error code (SPEC.md 1.1.0, CONVENTIONS.md). Runtimes spell keys differently:
containerd's CRI sends HostPort, podman hostPort, and Cloud Foundry host_port.
"""

import enum
import ipaddress
import re
from collections.abc import Iterable, Iterator, Mapping
from typing import Annotated, Any

import msgspec

from meshd.core.state.networks import switches
from meshd.errors import MeshdError
from meshd.features.endpoints.request import IFNAMES_TAKEN, AttachRequest, Netns
from meshd.runtimes.cni import mesos, names, unknown_options
from meshd.runtimes.cni.labels import ARG_PREFIX, labels_of
from meshd.system.http.body import convert_to_type, json_nesting_depth

VERSIONS = ("0.1.0", "0.2.0", "0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0")
"""The supported CNI versions. A configuration without cniVersion is treated as 0.1.0."""
SINCE = {"CHECK": "0.4.0", "GC": "1.1.0", "STATUS": "1.1.0"}
"""The first CNI version that has each of these operations."""


class CniErrorCode(enum.IntEnum):
    """CNI error codes. Those from 100 are meshd's own, and the others are the specification's."""

    INCOMPATIBLE = 1
    UNSUPPORTED = 2
    UNKNOWN_CONTAINER = 3
    ENVIRONMENT = 4
    IO = 5
    DECODING = 6
    INVALID = 7
    AGAIN = 11
    UNAVAILABLE = 50
    LIMITED = 51
    KERNEL = 100  # the kernel refused a change
    CONFLICT = 101  # the request conflicts with existing state
    FAULT = 102  # a bug in meshd
    DIFFERENT = 103  # CHECK found that the interface differs from the endpoint's record


# Limit on JSON nesting; enough for a configuration that is embedded in another plugin's and has a prevResult.
JSON_DEPTH = 32
NAME_MAX_CHARS = 255  # limit for a container id or configuration name, which the attachment record stores
SHOWN_CHARS = 80  # how many characters of the input an error message quotes
CONTAINER_ID = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]*")
IFNAME = re.compile(r"[A-Za-z0-9_.-]{1,15}")
KEYS = (*unknown_options.WRITTEN_BY_OPERATORS, *unknown_options.WRITTEN_BY_RUNTIMES)
RUNTIME_ARGS = ("K8S_", "NOMAD_", ARG_PREFIX)
ARGS = ("IP", "MAC", "IGNOREUNKNOWN")
VALID = "cni.dev/valid-attachments"
NETAVARK = "meshd/netavark"


class CniRefusal(MeshdError):
    """An error with a CNI error code."""

    def __init__(self, number: CniErrorCode, what: str, hint: str = "") -> None:
        super().__init__(what, hint)
        self.number = number


Texts = Annotated[tuple[Annotated[str, msgspec.Meta(max_length=255)], ...], msgspec.Meta(max_length=256)]


class PortMapping(msgspec.Struct, frozen=True):
    """A runtime's request to publish a port. The request is ignored if ``hostport`` is 0."""

    hostport: Annotated[int, msgspec.Meta(ge=0, le=65535)]
    containerport: Annotated[int, msgspec.Meta(ge=1, le=65535)]
    protocol: str = "tcp"
    hostip: str = ""

    def text(self) -> str:
        """Format the mapping as a --publish argument."""
        ip = f"[{self.hostip}]:" if ":" in self.hostip else f"{self.hostip}:" if self.hostip else ""
        return f"{ip}{self.hostport}:{self.containerport}/{self.protocol.lower() or 'tcp'}"


class Dns(msgspec.Struct, frozen=True):
    """The ``dns`` object of a CNI result. Input keys are lower-cased before they are read into it."""

    nameservers: Texts = ()
    domain: Annotated[str, msgspec.Meta(max_length=255)] = ""
    search: Texts = ()
    options: Texts = ()


class RuntimeDns(msgspec.Struct, frozen=True):
    """runtimeConfig.dns."""

    servers: Texts = ()
    searches: Texts = ()
    options: Texts = ()


class Bandwidth(msgspec.Struct, frozen=True):
    """Bandwidth limits: rates in bit/s and bursts in bits, or 0 for none. Ingress is into the container."""

    ingressrate: Annotated[int, msgspec.Meta(ge=0)] = 0
    ingressburst: Annotated[int, msgspec.Meta(ge=0)] = 0
    egressrate: Annotated[int, msgspec.Meta(ge=0)] = 0
    egressburst: Annotated[int, msgspec.Meta(ge=0)] = 0


class ValidAttachment(msgspec.Struct, frozen=True):
    """An attachment that the runtime lists in a GC request as still in use."""

    containerid: str
    ifname: str


Metric = Annotated[int, msgspec.Meta(ge=0, le=2**31)]


class StaticRoute(msgspec.Struct, frozen=True):
    """One `podman network create --route`."""

    destination: str
    gateway: str
    metric: Metric | None = None


class NetavarkSettings(msgspec.Struct, frozen=True):
    """The podman settings that CNI has no keys for. `meshctl netavark` adds them to the configuration."""

    metric: Metric | None = None  # the metric of the default routes
    routes: tuple[StaticRoute, ...] = ()
    labels: dict[str, str] = {}


class AddRequest(msgspec.Struct, frozen=True):
    """A parsed ADD request."""

    request: AttachRequest
    dns: Dns
    bandwidth: Bandwidth
    # podman's extra settings; None unless the request comes through netavark.
    netavark: NetavarkSettings | None = None
    is_podman_4: bool = False
    needs_ipv6: bool = False
    warnings: tuple[str, ...] = ()  # a warning for each part of the request that has no effect

    @property
    def is_podman(self) -> bool:
        """Whether the request comes from any version of podman."""
        return self.netavark is not None or self.is_podman_4


class Config(msgspec.Struct, frozen=True):
    """A validated network configuration. ``name`` is its "name" key, and ``raw`` the whole JSON."""

    version: str
    name: str
    network: str
    raw: Mapping[str, Any]


def read_config(text: bytes, command: str) -> Config:
    """Parse and validate the network configuration from stdin. Raises CniRefusal."""
    try:
        if json_nesting_depth(text, JSON_DEPTH) > JSON_DEPTH:
            raise CniRefusal(
                CniErrorCode.INVALID, f"the network configuration is nested deeper than {JSON_DEPTH}"
            )
        raw = msgspec.json.decode(text)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, ValueError) as error:
        raise CniRefusal(CniErrorCode.DECODING, f"the network configuration is not JSON: {error}") from None
    if not isinstance(raw, dict):
        raise CniRefusal(CniErrorCode.DECODING, "the network configuration is not a JSON object")
    version = VERSIONS[0] if raw.get("cniVersion", "") == "" else raw["cniVersion"]
    if version not in VERSIONS:
        what = f"cniVersion: {quote_for_error(version)} is not one of {', '.join(VERSIONS)}"
        raise CniRefusal(CniErrorCode.INCOMPATIBLE, what)
    if VERSIONS.index(version) < VERSIONS.index(SINCE.get(command, VERSIONS[0])):
        what = f"cniVersion: {version} has no {command}"
        raise CniRefusal(CniErrorCode.INCOMPATIBLE, what, f"{SINCE[command]} has")
    name = raw.get("name")
    if not isinstance(name, str) or not CONTAINER_ID.fullmatch(name) or len(name) > NAME_MAX_CHARS:
        raise CniRefusal(
            CniErrorCode.INVALID, f"name: {quote_for_error(name)} is not the name of a network configuration"
        )
    network = raw.get("network", name)
    if not isinstance(network, str) or not network:
        raise CniRefusal(
            CniErrorCode.INVALID, f"network: {quote_for_error(network)} is not a valid network name"
        )
    if command != "DEL":  # DEL must work even if the configuration has become invalid
        _check_supported(raw)
    return Config(version, name, network, raw)


def _check_supported(raw: Mapping[str, Any]) -> None:
    """Refuse misspelt keys, and settings that meshd would silently ignore."""
    for key in _unknown_keys(raw):
        what = f"{key[:SHOWN_CHARS]}: {quote_for_error(raw[key])}: meshd has no such key"
        if key.lower() in unknown_options.NETWORK_SETTINGS:
            hint = "network settings belong to meshctl network create; the keys here are "
            raise CniRefusal(
                CniErrorCode.UNSUPPORTED, what, hint + ", ".join(unknown_options.WRITTEN_BY_OPERATORS)
            )
        if meant := unknown_options.misspelling_of(key, KEYS):
            raise CniRefusal(CniErrorCode.UNSUPPORTED, what, f"did you mean {meant}?")
    for key in _require_json_object(raw.get("capabilities"), "capabilities"):
        if key not in unknown_options.CAPABILITIES and (
            meant := unknown_options.misspelling_of(key, unknown_options.CAPABILITIES)
        ):
            what = f"capabilities: meshd has no capability {quote_for_error(key)}"
            raise CniRefusal(CniErrorCode.UNSUPPORTED, what, f"did you mean {meant}?")
    if raw.get("ipam"):
        what = f"ipam: {quote_for_error(raw['ipam'])}: the meshd network allocates the addresses"
        raise CniRefusal(CniErrorCode.UNSUPPORTED, what, "remove the ipam key")
    if switches.parse_on_off(str(raw.get("ipMasq"))) is False:
        what = "ipMasq: false: masquerading is set when the network is created"
        raise CniRefusal(
            CniErrorCode.UNSUPPORTED, what, "remove the key, or use a network created with --internal"
        )


def _unknown_keys(raw: Mapping[str, Any]) -> list[str]:
    return [key for key in raw if key not in KEYS and not unknown_options.is_extension_key(key)]


def quote_for_error(value: object) -> str:
    """Format an input value for an error message, truncating it if it is long."""
    text = repr(value) if isinstance(value, str) else msgspec.json.encode(value).decode()
    return text if len(text) <= SHOWN_CHARS else text[:SHOWN_CHARS] + "..."


def container(environment: Mapping[str, str]) -> str:
    """Return CNI_CONTAINERID. Raises CniRefusal."""
    found = environment.get("CNI_CONTAINERID", "")
    if not CONTAINER_ID.fullmatch(found) or len(found) > NAME_MAX_CHARS:
        raise CniRefusal(
            CniErrorCode.ENVIRONMENT, f"CNI_CONTAINERID: {quote_for_error(found)} is not a valid container id"
        )
    return found


def ifname(environment: Mapping[str, str]) -> str:
    """Return CNI_IFNAME. Raises CniRefusal."""
    found = environment.get("CNI_IFNAME", "")
    if not IFNAME.fullmatch(found) or found in IFNAMES_TAKEN:
        what = f"CNI_IFNAME: {quote_for_error(found)} cannot be an endpoint's interface"
        raise CniRefusal(CniErrorCode.ENVIRONMENT, what, "use a name such as eth0")
    return found


def parse_cni_args(environment: Mapping[str, str]) -> dict[str, str]:
    """Parse CNI_ARGS ("KEY=VALUE;...").

    Raises CniRefusal if it is malformed, or has an unknown key without IgnoreUnknown.
    """
    found: dict[str, str] = {}
    for pair in filter(None, environment.get("CNI_ARGS", "").split(";")):
        key, equals, value = pair.partition("=")
        if not equals or not key:
            raise CniRefusal(
                CniErrorCode.ENVIRONMENT, f"CNI_ARGS: {quote_for_error(pair)} is not of the form KEY=VALUE"
            )
        key = key.strip()
        found[key.upper() if key.upper() in ("IP", "MAC") else key] = value.strip()
    lenient = switches.parse_on_off(found.get("IgnoreUnknown", ""))
    for key in found:
        if not lenient and key.upper() not in ARGS and not key.startswith(RUNTIME_ARGS):
            known = "known keys are IP, MAC, K8S_..., NOMAD_..., MESHD_LABEL_..."
            hint = f"{known}; IgnoreUnknown=1 ignores other keys"
            raise CniRefusal(CniErrorCode.ENVIRONMENT, f"CNI_ARGS: {key} is unknown", hint)
    return found


def parse_add(
    config: Config, args: Mapping[str, str], ifname: str, netns: Netns, container: str = ""
) -> AddRequest:
    """Parse an ADD request. Raises CniRefusal.

    runtimeConfig takes precedence over args.cni, and args.cni over CNI_ARGS. (CNI's CONVENTIONS.md requires a
    plugin that understands args to ignore the equivalent in CNI_ARGS.)
    """
    runtime = _require_json_object(config.raw.get("runtimeConfig"), "runtimeConfig")
    conventions = _require_json_object(config.raw.get("args"), "args")
    said = _require_json_object(conventions.get("cni"), "args.cni")
    task = mesos.parse_network_info(conventions)
    ips = (
        _runtime_or_args_value(runtime, said, "ips", Texts)
        or task.ips
        or filter(None, args.get("IP", "").split(","))
    )
    name, aliases = names.derive_name_and_aliases(args, container)
    aliases += _parse_aliases(runtime.get("aliases"), config) + _cloud_foundry_aliases(config)
    aliases += tuple(filter(None, map(str.strip, task.label(mesos.ALIASES_LABEL).split(","))))
    ports = [
        *_parse_port_mappings(runtime.get("portMappings"), "runtimeConfig.portMappings"),
        *_parse_port_mappings([*task.port_mappings], f"{mesos.WHERE}.port_mappings"),
    ]
    labels, dropped = labels_of(args, said.get("labels"), task)
    settings = config.raw.get(NETAVARK)
    podman = None if settings is None else convert_to_type(settings, NetavarkSettings, NETAVARK)
    request = {
        "network": config.network,
        "netns": netns,
        "ifname": ifname,
        "name": names.to_valid_name(task.label(mesos.NAME_LABEL)) if task.label(mesos.NAME_LABEL) else name,
        "aliases": tuple(dict.fromkeys(filter(names.is_valid_endpoint_name, aliases))),
        "ips": tuple(
            dict.fromkeys(map(_parse_ip_without_prefix, ips))
        ),  # `podman network reload` repeats addresses
        "mac": _runtime_or_args_value(runtime, said, "mac", str) or args.get("MAC") or None,
        "published": tuple(dict.fromkeys(ports)),
        # "allow" relaxes the firewall, so read it only from the operator's file, never from arguments that a
        # pod could set.
        "allow": config.raw.get("allow") or (),
        "labels": labels | (podman.labels if podman else {}),
    }
    return AddRequest(
        request=convert_to_type(request, AttachRequest, ""),
        dns=_effective_dns(config.raw.get("dns"), runtime.get("dns")),
        bandwidth=convert_to_type(
            lower_keys(runtime.get("bandwidth") or {}), Bandwidth, "runtimeConfig.bandwidth"
        ),
        netavark=podman,
        is_podman_4=isinstance(runtime.get("aliases"), dict),  # no other runtime groups aliases by network
        needs_ipv6=task.needs_ipv6,
        warnings=(*_ignored_setting_warnings(config, runtime, aliases), *dropped),
    )


def _ignored_setting_warnings(
    config: Config, runtime: Mapping[str, Any], aliases: Iterable[str]
) -> Iterator[str]:
    """Yield a warning for each unsupported setting that meshd ignores instead of failing the ADD."""
    for alias in aliases:
        if not names.is_valid_endpoint_name(alias):
            yield (
                f"alias {quote_for_error(alias)} is ignored: "
                "a name has 1 to 63 letters, digits, '_', '.' and '-'"
            )
    if runtime.get("netOutRules"):
        yield "netOutRules are not enforced: meshd does not restrict the container's outbound traffic"
    if unknown := _unknown_keys(config.raw):
        yield f"these keys of the network configuration have no effect: {quote_for_error(unknown)}"


def valid_attachments(config: Config) -> set[tuple[str, str]]:
    """Return the attachments that GC must keep, as (container id, ifname).

    Raises CniRefusal if the list is missing, since GC would otherwise delete every endpoint. A null list
    counts as empty: CRI-O sends it for a network without pods.
    """
    if VALID not in config.raw:
        raise CniRefusal(CniErrorCode.INVALID, f"{VALID}: missing; nothing was freed")
    said = config.raw[VALID]
    found = convert_to_type([] if said is None else lower_keys(said), tuple[ValidAttachment, ...], VALID)
    return {(one.containerid, one.ifname) for one in found}


def lower_keys(value: Any) -> Any:
    """Lower-case all keys recursively, and drop nulls, which Go writes for unset lists."""
    if isinstance(value, dict):
        return {str(key).lower(): lower_keys(inner) for key, inner in value.items() if inner is not None}
    return [lower_keys(inner) for inner in value] if isinstance(value, list) else value


def _require_json_object(value: object, where: str) -> Mapping[str, Any]:
    if value is None:
        return {}
    if not isinstance(value, dict):
        raise CniRefusal(CniErrorCode.INVALID, f"{where}: {quote_for_error(value)} is not an object")
    return value


def _runtime_or_args_value(first: Mapping[str, Any], second: Mapping[str, Any], key: str, form: Any) -> Any:
    for source, where in ((first, "runtimeConfig"), (second, "args.cni")):
        if source.get(key):
            return convert_to_type(source[key], form, f"{where}.{key}")
    return None


def _parse_aliases(said: object, config: Config) -> tuple[str, ...]:
    """Read the container's aliases. Most runtimes send a list; podman sends one list per network."""
    if isinstance(said, dict):
        said = said.get(config.name, [])
    return convert_to_type(said or [], tuple[str, ...], "runtimeConfig.aliases")


def _cloud_foundry_aliases(config: Config) -> tuple[str, ...]:
    """Return a Cloud Foundry app's GUID as an alias, so that the GUID resolves to all app instances."""
    metadata = config.raw.get("metadata")
    app = metadata.get("app_id") if isinstance(metadata, dict) else None
    return (app,) if isinstance(app, str) and app else ()


def _parse_port_mappings(said: object, where: str) -> list[str]:
    """Parse a list of port mappings into --publish arguments."""
    mappings = [] if said is None else lower_keys(said)
    for mapping in mappings if isinstance(mappings, list) else ():
        for key in ("host_port", "container_port", "host_ip"):
            if isinstance(mapping, dict) and key in mapping:
                mapping[key.replace("_", "")] = mapping.pop(key)
    return [
        each.text() for each in convert_to_type(mappings, tuple[PortMapping, ...], where) if each.hostport
    ]


def _effective_dns(static: object, runtime: object) -> Dns:
    """Return the DNS settings from runtimeConfig, or else from the configuration."""
    if runtime:
        found = convert_to_type(lower_keys(runtime), RuntimeDns, "runtimeConfig.dns")
        return Dns(nameservers=found.servers, search=found.searches, options=found.options)
    return convert_to_type(lower_keys(static or {}), Dns, "dns")


def _parse_ip_without_prefix(text: str) -> str:
    """Parse an address, and drop any prefix length: the network determines it. Raises CniRefusal."""
    try:
        return str(ipaddress.ip_interface(text.strip()).ip)
    except ValueError:
        raise CniRefusal(CniErrorCode.INVALID, f"{quote_for_error(text)} is not an address") from None
