"""Creates the services that containers declare in a label, such as "web 80:8000 publish=8080:80".

A declaration only creates a missing service. It never changes one, because during a rolling update the old
and the new containers would overwrite each other's settings.
"""

import re
from typing import NamedTuple

from meshd import shell
from meshd.alarms import Alarm, AlarmKind
from meshd.errors import BadRequest, MeshdError
from meshd.model import EndpointId, NetworkId, Service, text_id
from meshd.runtime.cluster import Cluster
from meshd.services import manage, spec
from meshd.services.spec import ServiceRequest, Settings
from meshd.services.table import ServiceTable
from meshd.services.trust import state_is_current

LABEL = "meshd.service"
FORM = (
    "[NAME] PORT[:BACKEND_PORT]... [publish=HOST_PORT:PORT] [https=HOST_NAME] [check=CHECK] [affinity] "
    "[network=NETWORK]"
)
NOT_APPLIED = AlarmKind("service-label", check="names")

_PORT = re.compile(r"[0-9]+([:/].*)?")


class Declaration(NamedTuple):
    """A parsed service label."""

    name: str
    settings: Settings
    network: str  # the network to create the service on; "" for every meshd network of the container


def parse(text: str, default_name: str) -> Declaration:
    """Parse a container's service label. Raises BadRequest.

    If the label gives no service name, ``default_name`` is used.
    """
    words, name = text.split(), default_name
    if words and not _PORT.fullmatch(words[0]) and "=" not in words[0] and words[0] != "affinity":
        name = words.pop(0)
    ports, options = [], dict[str, list[str]](publish=[], https=[], check=[], network=[])
    for word in words:
        key, _, value = word.partition("=")
        if _PORT.fullmatch(word):
            ports.append(word)
        elif value and key in options and (key in ("publish", "https") or not options[key]):
            options[key].append(value)
        elif word != "affinity":
            raise BadRequest(f"{word[:80]!r} is unknown or repeated", f"write {FORM}")
    if not name or not ports:
        raise BadRequest(f"it names no {'port' if name else 'service'}", f"write {FORM}")
    wanted = Settings(
        tuple(ports), (), tuple(options["publish"]), "".join(options["check"]), "affinity" in words
    )._replace(https=tuple(options["https"]))
    return Declaration(spec.parse_name(name), spec.parse_settings(wanted), "".join(options["network"]))


class Declared:
    """Creates the services that local containers declare in a label, and retries those that failed."""

    def __init__(self, cluster: Cluster, table: ServiceTable) -> None:
        self._cluster, self._table = cluster, table
        self._open: dict[EndpointId, Declaration] = {}

    def declare(self, endpoint: EndpointId, declaration: Declaration) -> None:
        """Schedule the creation of a declared service on the network of a local endpoint."""
        self._open[endpoint] = declaration
        self._cluster.background(self.apply)

    async def apply(self) -> None:
        """Create the services that containers' labels declare, and raise an alarm for the first failure.

        Does nothing until this host has caught up with the cluster's records, because another host may
        already have created the service.
        """
        cluster = self._cluster
        if self._open and not state_is_current(cluster):
            return
        problems: dict[tuple[NetworkId, Declaration], Alarm | None] = {}
        for id_, declaration in list(self._open.items()):
            endpoint = cluster.endpoints.get(id_)
            if endpoint is not None and (key := (endpoint.network, declaration)) not in problems:
                problems[key] = await self._apply(*key, endpoint.name)
            if endpoint is None or problems[endpoint.network, declaration] is None:
                self._open.pop(id_, None)
        cluster.alarms.update(NOT_APPLIED, next(filter(None, problems.values()), None))

    async def _apply(self, network: NetworkId, declaration: Declaration, container: str) -> Alarm | None:
        name, settings, _ = declaration
        where = f"the label {LABEL} of container {container}"
        service = self._table.named(network, name)
        if service is None:
            request = ServiceRequest(text_id(network), name, **settings._asdict())
            try:
                await manage.create(self._cluster, request)
            except MeshdError as error:
                # The error's own hint is meant for `meshctl service create`, and may name its flags.
                hint = (
                    "remove the cause (meshd keeps trying), or correct the label and recreate the container"
                )
                return NOT_APPLIED(f"{where} cannot create service {name}: {error.what}", hint)
        elif flags := _differences(service, settings):
            full = f"{self._cluster.networks.shown(network)}/{name}"
            remedy = shell.meshctl("service", "update", full, *flags)
            return NOT_APPLIED(f"{where} differs from service {full}", "to apply the label", remedy=remedy)
        return None


def _differences(service: Service, settings: Settings) -> list[str]:
    """Return the `meshctl service update` flags that would give a service its label's ``settings``."""
    flags = []
    for flag, declared, has in (
        ("--port", settings.ports, service.ports),
        ("--publish", settings.published, service.published),
        ("--https", settings.https, service.https),
    ):
        if not {*declared} <= {*has}:
            flags += [word for value in declared for word in (flag, value)]
    if settings.check not in ("", service.check):
        flags += ["--check", settings.check]
    if settings.affinity and not service.affinity:
        flags.append("--affinity")
    return flags
