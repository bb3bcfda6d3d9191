"""Reports the effective settings, their source, and changes that await a reload or restart."""

from pathlib import Path
from typing import Any

import msgspec

from meshd import config, toml
from meshd.config import Settings
from meshd.errors import ConfigError
from meshd.features.hosts.reload import LIVE, read_in_thread
from meshd.system.agent.cluster import Cluster
from meshd.system.storage import files

DEFAULT = "default"


class Setting(msgspec.Struct, frozen=True):
    """One setting.

    ``key`` has the form ``table.key``, and ``value`` is the value in effect. ``source`` is "default" or the
    configuration file's path. ``next`` is the value that the file would give now. If ``next`` differs from
    ``value``, ``change`` says whether a "reload" or a "restart" is needed to apply it.
    """

    key: str
    value: Any
    source: str
    next: Any
    change: str


async def settings(cluster: Cluster) -> list[Setting]:
    """Return every setting, in the order of configs/meshd.toml. Raises ConfigError for an invalid file."""
    path = str(cluster.source)
    try:
        wanted, said = await read_in_thread(_read_config_file, cluster.source)
    except ConfigError as error:
        raise ConfigError(f"{error.what}; meshd keeps its current settings", error.hint) from None
    running = msgspec.to_builtins(cluster.settings)
    default = msgspec.to_builtins(Settings())
    found = _detected_values(cluster)
    settings = []
    for table, keys in running.items():
        for name, value in keys.items():
            key = f"{table}.{name}"
            after = wanted[table][name]
            from_file = value != default[table][name] or (value == after and name in said.get(table, {}))
            settings.append(
                Setting(
                    key,
                    found.get(key) if value is None else value,
                    path if from_file else DEFAULT,
                    found.get(key) if value is None and after is None else after,
                    "reload" if key in LIVE else "restart",
                )
            )
    return settings


def _read_config_file(source: Path) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the file's settings with and without defaults. Raises ConfigError."""
    text = files.read_config_text(source)
    return msgspec.to_builtins(config.parse(text, str(source))), toml.read(text, str(source))


def _detected_values(cluster: Cluster) -> dict[str, str]:
    """Return the values that the daemon has chosen itself for settings that are unset."""
    me = cluster.members[cluster.me]
    told = {"host.name": me.facts.name, "gossip.advertise": me.address.host}
    return told if cluster.settings.gossip.advertise else {**told, "gossip.bind": me.address.host}
