"""Refuses the settings of a service that Compose accepts, but that would fail once its container is gone."""

from collections.abc import Iterator

from meshctl import dockercli
from meshctl.compose.model.data import refusal
from meshctl.compose.model.plan import Plan
from meshctl.compose.model.project import compose_is_older
from meshctl.listing import Record

# The keys that meshd's driver takes in the driver_opts of a service's network, and the prefixes of others.
ENDPOINT_OPTIONS = ("name", "alias", "allow")
ENDPOINT_PREFIXES = ("label.", "com.docker.")
IFNAME = "com.docker.network.endpoint.ifname"


def check(plan: Plan) -> None:
    """Raise Failed if this host cannot run one of its services."""
    project = plan.project
    for name in plan.starting():
        config = project.services[name]
        if config.get("provider"):
            hint = "run it in a project of its own, with plain Compose"
            raise refusal(f"{name} has a provider, and so no container that can be placed on a host", hint)
        if any(each.get("per_replica") for each in config.get("pre_start", ())):
            raise refusal(f"a hook of {name} has per_replica, which Compose does not implement", "remove it")
        if config.get("models") and "model" not in _client_plugins():
            hint = "install Docker's package docker-model-plugin"
            raise refusal(f"{name} uses a model, but this host lacks Docker Model Runner", hint)
        if project.mounted_images(name) and compose_is_older((2, 35)):  # it accepts the file all the same
            hint = "upgrade Compose on this host, or place the service on another"
            raise refusal(f"{name} has an image volume, which needs Compose 2.35 or later", hint)
        for key in sorted(plan.networks.keys() & config.get("networks", ())):
            for setting in _unsupported_settings(config["networks"][key] or {}):
                raise refusal(
                    f"{name} has {setting}, which the cluster network {key} does not support", "remove it"
                )
        for setting, api, release in _engine_requirements(plan, name):
            if _engine_api() < api:
                hint = "upgrade Docker on this host, or place the service on another"
                raise refusal(f"{name} has {setting}, which needs Docker {release} or later", hint)


def _unsupported_settings(attachment: Record) -> Iterator[str]:
    if attachment.get("interface_name"):
        yield "interface_name"
    for key in attachment.get("driver_opts", {}):
        if key == IFNAME or not (key in ENDPOINT_OPTIONS or key.startswith(ENDPOINT_PREFIXES)):
            yield f"the option {key}"


def _engine_requirements(plan: Plan, name: str) -> Iterator[tuple[str, tuple[int, int], str]]:
    """Yield the settings that need a newer engine, each with the first version of its API and of Docker."""
    config = plan.project.services[name]
    if config.get("healthcheck", {}).get("start_interval"):
        yield "a start_interval", (1, 44), "25"
    if any(each.get("volume", {}).get("subpath") for each in config.get("volumes", ())):
        yield "a volume's subpath", (1, 45), "26"
    if plan.project.mounted_images(name):
        yield "an image volume", (1, 48), "28"
    if any((each or {}).get("interface_name") for each in config.get("networks", {}).values()):
        yield "interface_name", (1, 49), "28.1"


def _client_plugins() -> list[str]:
    names = "--format={{range .ClientInfo.Plugins}}{{.Name}} {{end}}"
    return dockercli.run_for_output(None, "info", names).split()


def _engine_api() -> tuple[int, ...]:
    version = dockercli.run_for_output(None, "version", "--format={{.Server.APIVersion}}")
    return tuple(map(int, version.split(".")))
