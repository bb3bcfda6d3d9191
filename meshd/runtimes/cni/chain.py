"""Keeps the policy barrier out of the way of CNI's ``bandwidth`` plugin.

That plugin adds an ``ingress`` qdisc to the container's bridge port, and fails if the port has the barrier's
``clsact`` qdisc. A plugin is not told which plugins follow it, so this module reads the configuration files.
"""

from pathlib import Path

import msgspec
import trio

from meshd.system.agent.cluster import Cluster

CONF_DIRS = ("/etc/cni/net.d", "/opt/cni/config")  # the defaults of most runtimes, and of Nomad
CHAIN_S = 3.0  # how long the following plugins may take


class _PluginConfig(msgspec.Struct, frozen=True):
    type: str = ""


class _PluginConfigList(msgspec.Struct, frozen=True):
    name: str = ""
    plugins: tuple[_PluginConfig, ...] = ()


async def exempt_for_bandwidth(cluster: Cluster, configuration: str, port: str) -> None:
    """Keep tc filters off a new bridge port for a moment, if the ``bandwidth`` plugin may run next."""

    async def resume() -> None:
        try:
            await trio.sleep(CHAIN_S)
        finally:
            with trio.CancelScope(shield=True):
                await cluster.reconciler.exempt_from_barrier(port, False)

    if cluster.reconciler.filters_ports and await trio.to_thread.run_sync(may_use_bandwidth, configuration):
        try:
            await cluster.reconciler.exempt_from_barrier(port, True)
        finally:
            cluster.tasks.background(resume)


def may_use_bandwidth(configuration: str) -> bool:
    """Return whether a configuration list has the ``bandwidth`` plugin, or may have it but is unreadable."""
    for folder in map(Path, CONF_DIRS):
        try:
            texts = [each.read_bytes() for each in folder.iterdir() if each.suffix == ".conflist"]
        except PermissionError:
            return True
        except OSError:
            continue
        for text in texts:
            try:
                found = msgspec.json.decode(text, type=_PluginConfigList)
            except (ValueError, RecursionError):  # the runtime ignores such a file too
                continue
            if found.name == configuration and _PluginConfig("bandwidth") in found.plugins:
                return True
    return False
