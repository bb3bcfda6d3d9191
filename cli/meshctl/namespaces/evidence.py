"""Runs the parts of `meshctl trace` that need root: sending probes from a container, and inspecting it.

The inspection, called a survey, is a module of the daemon's package. It runs as a separate program in the
container's network namespace, and meshctl passes its output on to the daemon without interpreting it.
"""

import json
import os
import re
import subprocess
import sys
from collections.abc import Container, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, closing, contextmanager, nullcontext, suppress
from functools import partial
from ipaddress import ip_address
from typing import Any, NamedTuple

from meshcni import plugin
from meshctl import children
from meshctl.errors import Unreachable
from meshctl.namespaces import lookup, probe
from meshctl.namespaces.resolver import MESHD
from meshctl.progress import progress
from meshctl.report import warn
from meshctl.table import abbreviate_names

SURVEY_MODULE = "meshd.features.diagnose.inside_program"
SURVEY_S = 30.0
MESHD6 = "fd53::53"  # the IPv6 address of the daemon's name server
DEVICES = {
    "mo": "a network's bridge",
    "mv": "a VXLAN device",
    "mh": "the host's end of a container's veth pair",
}
IFLA_MASTER = 10


@contextmanager
def collect_container_evidence(
    ends: Mapping[str, Any], port: int, *, udp: bool = False
) -> Iterator[dict[str, Any]]:
    """Send probes from, and inspect, the containers on this host that are ends of the traced path.

    Yields the results as fields for the trace request. ``ends`` is the daemon's description of the path's
    source and target. Probes keep flowing until the block ends, so that the daemons can trace them.
    """
    source = ends["source"]
    target = ends["target"]
    local = ends["local"] if os.geteuid() == 0 else []
    fields: dict[str, Any] = {}
    with ExitStack() as stack:
        entered = {
            end["id"]: stack.enter_context(probe.endpoint_namespace_runner(end))
            for end in (source, target)
            if end["id"] in local
        }
        works = False
        if (within := entered.get(source["id"])) is not None:
            sender = source["ip"]
            if not target["id"] and not ends.get("port"):
                # The route to the outside may use another network, such as Docker's bridge. Applications then
                # send from their address on that network, and firewalls may treat that address differently.
                chosen = within(lambda: probe.source_address_for(target["ip"]))
                sender = sender if chosen in ("", target["ip"]) else chosen
                source = source | {"sender": sender}
            at = (sender, target["ip"], port)
            # Skip the MTU test (0) for a target outside the cluster, where path MTU discovery applies.
            mtu = ends["mtu"] if target["id"] else 0
            with progress("testing the path"):
                reply = within(lambda: probe.probe_path(*at, mtu, udp=udp))
                if ends.get("port") and not udp and reply["answer"] == "answered":  # the target is a service
                    reply |= within(lambda: probe.count_service_failures(*at))
                elif (
                    target["id"]
                    and port
                    and not udp
                    and reply["answer"] == "answered"
                    and not reply.get("lost")
                ):
                    reply |= {"ignored": True} if within(lambda: probe.is_connection_ignored(*at)) else {}
            fields["reply"] = reply
            works = reply["answer"] == "answered" and reply["full"] is not False
            works &= not (reply.get("lost") or reply.get("ignored"))
            size = (
                within(lambda: probe.largest_probe_size(target["ip"], mtu)) if reply["full"] is False else 0
            )
            # No host traces the probes to a working service, and they would fill a slow backend's queue.
            if not (works and ends.get("port")):
                stack.enter_context(probe.probe_in_background(within, *at, size, udp=udp))
        if any(entered.values()) and not works:
            with progress("inspecting the containers"), _probes_for_remote_source(ends, port, udp=udp):
                fields["inside"] = _inspect_containers(entered, source, target, port, udp=udp)
        if not works and (sockets := backend_tcp_listeners(ends, fields.get("inside", {}))):
            fields["inside"] = fields.get("inside", {}) | sockets
        yield fields


def backend_tcp_listeners(ends: Mapping[str, Any], inspected: Container[str] = ()) -> dict[str, Any]:
    """List the TCP listeners of the local containers behind a published port or a service, by endpoint id."""
    found: dict[str, Any] = {}
    for end in ends.get("behind", ()) if os.geteuid() == 0 else ():
        if end["id"] not in inspected:
            with probe.endpoint_namespace_runner(end) as within:
                found |= _inspect_containers(
                    {end["id"]: within}, ends["source"], end, 0, udp=False, only_sockets=True
                )
    return found


@contextmanager
def probe_name_lookup(source: Mapping[str, str], name: str) -> Iterator[dict[str, Any]]:
    """Query the source container's resolvers for exactly ``name``, and yield the result as a dict.

    If the name resolves, the dict has the key ``addresses``. If it does not resolve, the dict is a trace
    request that asks the daemon for the cause, and the DNS query is repeated until the block ends. If the
    container cannot be entered, the dict is empty.
    """
    with probe.endpoint_namespace_runner(source) as within:
        if within is None:
            yield {}
            return
        own, kind = _name_server_and_qtype(source)
        answers = within(lambda: _query_resolvers_in_order(source, lookup.container_etc_path(), name))
        server = [*answers][-1]
        if addresses := answers[server].addresses:
            yield {"addresses": addresses}
            return
        direct = answers.get(own) or within(partial(lookup.query_dns_server, own, name, kind))
        asked = {"name": name, "answer": answers[server].result, "direct": direct.result}
        fields: dict[str, Any] = {"from": source["id"], "to": server, "lookup": asked}
        with probe.repeat_in_background(
            within, partial(lookup.query_dns_server, server, name, kind, wait_s=0)
        ):
            fails = (":" in server) == (":" in source["ip"]) and asked["answer"] != "unknown"
            if fails or ip_address(server).is_loopback:  # the survey finds a local forwarder's upstream
                resolver = {"id": "", "ip": server}
                fields["inside"] = _inspect_containers(
                    {source["id"]: within}, source, resolver, lookup.DNS_PORT, udp=True, dns_name=name
                )
            yield fields


class ResolvedAddresses(NamedTuple):
    """The addresses that a program in a container gets for a name."""

    addresses: Sequence[str]
    pinned: bool = False  # whether they come from the container's /etc/hosts


def resolve_in_container(source: Mapping[str, str], name: str) -> ResolvedAddresses | None:
    """Resolve a name as libc does in the source container. Returns None if that cannot be entered."""

    def work() -> ResolvedAddresses:
        etc = lookup.container_etc_path()
        if etc and (pinned := lookup.hosts_file_addresses(etc, name)):
            return ResolvedAddresses(pinned, pinned=True)
        for candidate in lookup.search_list_names(etc, name) if etc else [name]:
            answer = [*_query_resolvers_in_order(source, etc, candidate).values()][-1]
            if answer.result not in ("unknown", "failed"):  # libc stops searching if no server replies
                return ResolvedAddresses(answer.addresses)
        return ResolvedAddresses(())

    with probe.endpoint_namespace_runner(source) as within:
        return None if within is None else within(work)


def _name_server_and_qtype(source: Mapping[str, str]) -> tuple[str, int]:
    """Return the address of meshd's name server and the record type for the source's IP version."""
    return (MESHD6, lookup.AAAA) if ":" in source["ip"] else (MESHD, lookup.A)


def _query_resolvers_in_order(source: Mapping[str, str], etc: str, name: str) -> dict[str, lookup.DnsAnswer]:
    """Query the container's resolvers, from its namespace. Like libc, stop at a definite answer."""
    (own, kind), answers = _name_server_and_qtype(source), {}
    for server in lookup.resolvers(etc) if etc else [own]:
        answers[server] = lookup.query_dns_server(server, name, kind)
        if answers[server].result in ("answered", "unknown"):
            break
    return answers


@contextmanager
def devices_checked_if_unreachable() -> Iterator[None]:
    """If the block cannot reach the daemon, add a list of meshd's broken network devices to the error."""
    try:
        yield
    except Unreachable as error:
        broken = []
        with suppress(OSError), closing(plugin.netlink()) as sock:
            links = plugin.request_netlink_dump(sock, plugin.RTM_GETLINK, probe.IFINFOMSG_BYTES)
            for head, attributes in plugin.parse_netlink_dump(links, probe.IFINFOMSG_BYTES):
                name = attributes.get(plugin.IFLA_IFNAME, b"").rstrip(b"\0").decode(errors="replace")
                if (role := DEVICES.get(name[:2])) and re.fullmatch(r"m.[0-9a-f]{8}", name):
                    if not int.from_bytes(head[8:12], sys.byteorder) & plugin.IFF_UP:
                        broken.append(f"{name} ({role}) is down")
                    elif not name.startswith("mo") and IFLA_MASTER not in attributes:
                        broken.append(f"{name} ({role}) is not in its bridge")
        if broken:
            what = f"{error.what}; meanwhile {abbreviate_names(broken)}, which meshd repairs when it runs"
            raise Unreachable(what, error.hint) from None
        raise


def _probes_for_remote_source(
    ends: Mapping[str, Any], port: int, *, udp: bool
) -> AbstractContextManager[None]:
    """If the source is on another host, probe the target from here, using the source's address."""
    if not (bridge := ends.get("bridge")):
        return nullcontext()
    return probe.probe_in_background(
        lambda work: work(), ends["source"]["ip"], ends["target"]["ip"], port, bridge=bridge, udp=udp
    )


def _inspect_containers(
    entered: Mapping[str, probe.NamespaceRunner | None],
    source: Mapping[str, str],
    target: Mapping[str, str],
    port: int,
    *,
    udp: bool,
    dns_name: str = "",
    only_sockets: bool = False,
) -> dict[str, Any]:
    """Inspect the source's and the target's containers, and return the results by endpoint id.

    This runs the program SURVEY_MODULE in each namespace in ``entered``. If it fails for a container, that
    result is left out with a warning, since the daemons may still find the cause on the hosts.
    """
    running = {}
    for end, peer in ((source, target), (target, source)):
        if (within := entered.get(end["id"])) is not None and end["id"] not in running:
            inquiry = {
                "address": end["ip"],
                "sender": end.get("sender", ""),
                "peer": peer["ip"],
                "port": port,
                "serves": end is target,
                "udp": udp,
                "name": dns_name,
                "only_sockets": only_sockets,
            }
            command = children.module_command_line(SURVEY_MODULE, json.dumps(inquiry))
            start = partial(
                subprocess.Popen, command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
            )
            running[end["id"]] = end["name"], within(start)
    found = {}
    for id_, (name, process) in running.items():
        try:
            output, errors = process.communicate(timeout=SURVEY_S)
        except subprocess.TimeoutExpired:
            process.kill()
            output = process.communicate()[0]
            errors = f"it took over {SURVEY_S:g} s"
        if process.returncode:
            warn(f"{name} could not be inspected: {errors.strip().rpartition(chr(10))[2]}")
        else:
            found[id_] = json.loads(output)
    return found
