"""What this checkout's daemon offers its users, as lines of text, found without running one. Each function tells what one of
the lists beside this file must hold. Only this file knows where things are in meshd/."""

import ast
import importlib
import pkgutil
import re
import typing
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import MagicMock

import msgspec
from msgspec import inspect

import meshd
from meshctl.setup import install
from meshd import config
from meshd.alarms import AlarmKind
from meshd.api import metrics
from meshd.api.feature import ApiFeature
from meshd.api.routes import ALL_ROUTES
from meshd.assembly import FEATURES
from meshd.core.state.networks import docker, request
from meshd.features.endpoints.request import Netns
from meshd.runtimes.cni import config as cniconfig
from meshd.runtimes.cni import result as cniresult
from meshd.runtimes.docker.cnm import driver as cnmdriver
from meshd.runtimes.docker.cnm import plugin
from meshd.system.http import errors
from tests.offered import lists

ROOT = Path(__file__).parents[2]


# --- HTTP -----------------------------------------------------------------------------------------------------


def http() -> Iterator[str]:
    """Tell of the API's routes, who may use them, what they take and answer; of errors, their code and status."""
    for route in ALL_ROUTES:
        at = f"{route.method} {route.path.replace(f'{{{route.path_variable_name}}}', '{}')}"
        yield f"{at}: for root" if route.needs_root else f"{at}: for group meshd"
        yield from (f"{at}?{parameter.name}=" for parameter in route.query)
        if route.handler_types.body:
            yield from _taken(f"{at} takes ", route.handler_types.body)
        yield from _answered(f"{at} answers", route.handler_types.answer.form)
    yield from _answered("error", errors.ErrorBody)
    yield from (f"error.code {code}: status {status}" for code, status in errors.STATUS.items())


def _answered(at: str, form: typing.Any) -> Iterator[str]:
    """Tell of each field of an answer and of its type: whoever reads it relies on both."""
    for path, info, _ in _fields(inspect.type_info(form)):
        yield f"{at} {path}: {' | '.join(sorted(map(_word, _union(info))))}"


def _taken(at: str, form: typing.Any) -> Iterator[str]:
    """Tell of each field that may be said, a line for each type that it may have, and of what must be said."""
    fields = [*_fields(inspect.type_info(form))]
    for path, info, field in fields:
        for each in _union(info):
            words = each.values if isinstance(each, inspect.LiteralType) else (_word(each),)
            yield from (f"{at}{path}: {word}" for word in words)
        if isinstance(field.default, str | int | float):
            yield f"{at}{path}: {msgspec.json.encode(field.default).decode()} by default"
    if needed := [path for path, _, field in fields if field.required]:
        yield f"{at}no less than {', '.join(needed)}"


def _fields(info: inspect.Type, at: str = "") -> Iterator[tuple[str, inspect.Type, inspect.Field]]:
    """Return path, type and description of all fields of a document, those inside others too."""
    for one in _union(info):
        if isinstance(one, inspect.StructType):
            for field in one.fields:
                path = f"{at}.{field.encode_name}" if at else field.encode_name
                yield path, field.type, field
                yield from _fields(field.type, path)
        elif isinstance(one, inspect.ListType | inspect.VarTupleType):
            yield from _fields(one.item_type, f"{at}[]")


def _union(info: inspect.Type) -> tuple[inspect.Type, ...]:
    while isinstance(info, inspect.Metadata):
        info = info.type
    return info.types if isinstance(info, inspect.UnionType) else (info,)


def _word(info: inspect.Type) -> str:
    """Call a type what JSON calls it."""
    while isinstance(info, inspect.Metadata):
        info = info.type
    if isinstance(info, inspect.ListType | inspect.VarTupleType):
        return f"array of {' | '.join(sorted(map(_word, _union(info.item_type))))}"
    return WORDS[type(info)]


WORDS: dict[type, str] = {
    inspect.StrType: "string", inspect.IntType: "integer", inspect.FloatType: "number", inspect.BoolType: "boolean",
    inspect.NoneType: "null", inspect.StructType: "object", inspect.DictType: "object", inspect.AnyType: "anything",
    inspect.TupleType: "array", inspect.LiteralType: "string", inspect.BytesType: "string",
}  # fmt: skip


# --- what else there is ---------------------------------------------------------------------------------------


def settings() -> Iterator[str]:
    """Tell of the keys of meshd.toml, their types and defaults."""
    yield from _taken("", config.Settings)


def metrics_page() -> Iterator[str]:
    """Tell of the metrics' names, types and labels. The figures of no daemon are behind them."""
    features = [MagicMock(metrics=each.metrics) for each in (ApiFeature, *FEATURES)]
    features[0].cluster.node.counters = Counter({f"{metrics.REFUSED}reason": 1})
    for each in features:
        each.cluster.reconciler.unusable_nft.return_value = None
    page = metrics.MetricsPage(features).render().decode()
    for name, kind in re.findall(r"^# TYPE (\S+) (\S+)$", page, re.MULTILINE):
        yield f"{name} {kind}"
    for name, labels in re.findall(r"^(\w+)\{(.*)\} ", page, re.MULTILINE):
        yield from (f"{name} {{{label}}}" for label in re.findall(r"(\w+)=", labels))


def alarm_kinds() -> dict[str, AlarmKind]:
    """Return the alarms that the daemon's modules declare, by code."""
    modules = (importlib.import_module(each.name) for each in pkgutil.walk_packages(meshd.__path__, "meshd."))
    declared = (value for module in modules for value in vars(module).values())
    return {each.code: each for each in declared if isinstance(each, AlarmKind) and each.ends is None}


def events() -> Iterator[str]:
    """Tell of the events' kinds and of the fields that are written where they are published."""
    for path in sorted((ROOT / "meshd").rglob("*.py")):
        tree = ast.parse(path.read_text())
        words = {
            target.id: node.value
            for node in tree.body if isinstance(node, ast.Assign)
            for target in node.targets if isinstance(target, ast.Name)
        }  # fmt: skip
        for node in ast.walk(tree):
            if not isinstance(node, ast.Call) or not node.args:
                continue
            called = node.func.attr if isinstance(node.func, ast.Attribute) else getattr(node.func, "id", "")
            if called not in PUBLISHING:
                continue
            first = node.args[0]
            for said in (first.body, first.orelse) if isinstance(first, ast.IfExp) else (first,):
                kind = words.get(said.id, said) if isinstance(said, ast.Name) else said
                if isinstance(kind, ast.Constant):
                    yield str(kind.value)
                    yield from (f"{kind.value} {field.arg}" for field in node.keywords if field.arg)


PUBLISHING = (
    "publish",
    "_publish",
    "_publish_member_event",
    "_publish_endpoint_events",
    "_publish_when_named",
)
"""Functions whose first argument is an event's kind."""


def cni() -> Iterator[str]:
    """Tell of what a CNI runtime may say, what it is answered, and codes of errors."""
    yield from (f"cniVersion {version}" for version in cniconfig.VERSIONS)
    yield from (f"{command} since {version}" for command, version in cniconfig.SINCE.items())
    yield from (f"configuration: {key}" for key in cniconfig.KEYS)
    plain = _wish({})
    for key, value in SAID.items():
        if _wish({key: value}) != plain:
            yield f"honoured: {key}"
    for name in CODES:
        yield f"error code {cniconfig.CniErrorCode[name]}: {name.lower().replace('_', ' ')}"
    for version in cniconfig.VERSIONS:
        given = cniresult.ContainerNetworkConfig(
            [cniresult.Interface("eth0", "02:00:00:00:00:01", 1450, "/run/netns/x")],
            [("10.1.0.2/20", "10.1.0.1")],
            [],
            cniconfig.Dns(("10.1.0.1",), "example", ("example",), ("ndots:1",)),
        )
        result = msgspec.json.decode(
            cniresult.encode_add_result(
                cniconfig.Config(version, "blue", "blue", {"cniVersion": version}), given
            )
        )
        yield from (f"result {version}: {path}" for path in lists.paths(result))


SAID: dict[str, typing.Any] = {
    "CNI_ARGS IP": "10.1.0.5", "CNI_ARGS MAC": "02:00:00:00:00:01", "CNI_ARGS K8S_POD_NAME": "web-0",
    "args.cni.ips": ["10.1.0.5"], "args.cni.mac": "02:00:00:00:00:01",
    "runtimeConfig.ips": ["10.1.0.5"], "runtimeConfig.mac": "02:00:00:00:00:01", "runtimeConfig.aliases": ["web"],
    "runtimeConfig.portMappings": [{"hostPort": 8080, "containerPort": 80, "protocol": "udp", "hostIP": "192.0.2.1"}],
    "runtimeConfig.dns": {"servers": ["10.1.0.1"], "searches": ["example"], "options": ["ndots:1"]},
    "runtimeConfig.bandwidth": {"ingressRate": 8, "ingressBurst": 8, "egressRate": 8, "egressBurst": 8},
    "dns": {"nameservers": ["10.1.0.1"], "domain": "example", "search": ["example"], "options": ["ndots:1"]},
    "allow": ["10.9.0.0/24"],
}  # fmt: skip
"""What runtimes and operators say of a container, by its place."""

CODES = (
    "INCOMPATIBLE", "UNSUPPORTED", "UNKNOWN_CONTAINER", "ENVIRONMENT", "IO", "DECODING", "INVALID", "AGAIN", "UNAVAILABLE",
    "LIMITED", "KERNEL", "CONFLICT", "FAULT", "DIFFERENT",
)  # fmt: skip


def _wish(said: dict[str, typing.Any]) -> cniconfig.AddRequest:
    """Return what an ADD asks for where so much is said."""
    raw: dict[str, typing.Any] = {}
    args: dict[str, str] = {}
    for place, value in said.items():
        if place.startswith("CNI_ARGS "):
            args[place.partition(" ")[2]] = value
            continue
        *above, key = place.split(".")
        inner = raw
        for name in above:
            inner = inner.setdefault(name, {})
        inner[key] = value
    return cniconfig.parse_add(cniconfig.Config("1.1.0", "blue", "blue", raw), args, "eth0", Netns(1))


def docker_plugin() -> Iterator[str]:
    """Tell of what `docker network create -o` and --driver-opt may say, and of the plugin's methods."""
    keys = {"network", *docker.OWN_KEYS, *request.OPTIONS}
    yield from (f"docker network create -o {key}=" for key in keys)
    yield from (f"docker run --network name=...,driver-opt={key}=" for key in cnmdriver.ENDPOINT_OPTIONS)
    yield from plugin.METHODS


def options() -> Iterator[str]:
    """Tell of the options of networks (`meshctl network create --opt`), their values and drivers."""
    for key, option in request.OPTIONS.items():
        yield f"--opt {key}="
        yield from (f"--opt {key}={value}" for value in option.values)
        yield from (f"--opt {key}=: {driver}" for driver in option.drivers)


def files() -> Iterator[str]:
    """Tell of files and sockets: where they are, whose, and with which mode."""
    yield from (f"/{place}" for name, place in install.PLACES.items() if name not in install.UNIT_SCRIPTS)
    for unit in sorted((ROOT / "systemd/units").glob("*.socket")):
        told = dict(re.findall(r"^(Listen|Socket\w+)\w*=(.*)$", unit.read_text(), re.MULTILINE))
        if "SocketMode" in told:  # the name server's are no files
            yield f"{told['Listen']} {told['SocketMode']} {told['SocketUser']}:{told['SocketGroup']}"
    for line in (ROOT / "systemd" / "meshd.tmpfiles.conf").read_text().splitlines():
        if not line.startswith("#"):
            _, path, mode, user, group, *_ = line.split()
            yield f"{path} {mode} {user}:{group}"
