"""``meshctl capture`` and ``top``: live views of packets and traffic rates."""

import itertools
import os
import shutil
import sys
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import click

from meshctl import packages, terminal
from meshctl.client import Client
from meshctl.commands.endpoint import find_endpoint
from meshctl.errors import Failed
from meshctl.listing import Record
from meshctl.output import Invocation, write
from meshctl.params import DURATION, Name
from meshctl.table import escape_unprintable, format_value, table

NET = Path("/sys/class/net")
SBIN = "/usr/sbin:/sbin"
# Name prefixes of host-side veths, VXLAN devices and bridges. The first 8 hex digits of an id follow.
ENDS, TUNNELS, BRIDGES = ("mh", "mv", "mo")
CLEAR = "\x1b[H\x1b[J"
RATES = ("rx_bytes", "tx_bytes", "rx_packets", "tx_packets")
Counters = dict[str, tuple[int, ...]]  # device name -> the counters named in RATES


@click.command()
@click.argument("what", type=Name("networks", "endpoints"), metavar="NETWORK|ENDPOINT")
@click.option(
    "-w",
    "file",
    metavar="FILE",
    help="Write packets to FILE, for tshark or Wireshark; - for standard output.",
)
@click.argument("expression", nargs=-1)
@click.pass_obj
def capture(invocation: Invocation, what: str, file: str | None, expression: tuple[str, ...]) -> None:
    """Capture the packets of an endpoint or a network with tcpdump.

    An endpoint must be on this host. For an overlay network, the capture shows the traffic between this host
    and the others. EXPRESSION is a tcpdump filter, as in `meshctl capture web tcp port 80`. Requires tcpdump
    and root.
    """
    device = _capture_device(invocation.client, what)
    program = shutil.which("tcpdump", path=f"{os.environ.get('PATH', os.defpath)}:{SBIN}")
    if program is None:
        raise Failed("tcpdump is not installed", packages.install_hint(packages.TCPDUMP))
    if device.startswith(TUNNELS):
        # Accelerated packets pass the VXLAN device only while this request, which tcpdump inherits, is open.
        with suppress(Failed):  # only root may make the request
            os.set_inheritable(invocation.client.hold("acceleration", "capture"), True)
    written = ["-U", "-w", file] if file else ["-l"]
    sys.stderr.write(f"note: {device}; press Ctrl-C to stop\n")
    os.execv(program, [program, "-n", "-i", device, *written, "--", *expression])  # noqa: S606


def _capture_device(client: Client, what: str) -> str:
    """Return the host device on which to capture a network's or endpoint's packets. Raises Failed."""
    for network in client.get("networks"):
        if what in (network["name"], network["id"]):
            for kind in (TUNNELS, BRIDGES):
                if (NET / (device := f"{kind}{network['id'][:8]}")).exists():
                    return device
            raise Failed(
                f"network {what} has no device on this host",
                "the device exists only while the network has an endpoint on this host",
            )
    endpoints = client.get("endpoints")
    local = [each for each in endpoints if (NET / f"{ENDS}{each['id'][:8]}").exists()]
    replicas = [each for each in local if what in (each["name"], *each.get("aliases", ()))]
    endpoint = find_endpoint(replicas or endpoints, what)
    device = f"{ENDS}{endpoint['id'][:8]}"
    if not (NET / device).exists():
        raise Failed(
            f"endpoint {what} has no device in this host's namespace",
            f"it is on host {endpoint['host']}; on a macvlan or ipvlan network, "
            "the device exists only inside the container",
        )
    return device


@click.command()
@click.option(
    "--every",
    type=DURATION,
    default="2s",
    show_default=True,
    metavar="TIME",
    help="Interval between updates.",
)
@click.option(
    "--times",
    type=click.IntRange(1),
    metavar="COUNT",
    help="Exit after this many updates.  [default: run until q or Ctrl-C]",
)
@click.pass_obj
def top(invocation: Invocation, every: float, times: int | None) -> None:
    """Show live traffic rates of this host's endpoints, and the daemon's health.

    The busiest endpoints come first. Rates are from the container's point of view: IN is the traffic that it
    receives.
    """
    client = invocation.client
    before = _read_device_counters()
    at = time.monotonic()
    for _ in range(times) if times else itertools.count():
        if terminal.wait_for_key("q", within_s=every):
            return
        now = _read_device_counters()
        since = time.monotonic() - at
        at += since
        status = client.get("status")
        rates = _traffic_rates(client.get("endpoints", host=status["host"]["id"]), before, now, since)
        before = now
        if invocation.output == "json":
            invocation.emit({"status": status, "endpoints": rates}, list)
        else:
            lines = [
                *_top_header_lines(status),
                *_rate_table_lines(rates, shutil.get_terminal_size().lines - 4),
            ]
            write(
                (CLEAR if terminal.is_terminal(sys.stdout) else "")
                + "\n".join(map(escape_unprintable, lines))
                + "\n"
            )


def _read_device_counters() -> Counters:
    """Read the kernel's counters of all endpoint devices, skipping any that disappear meanwhile."""
    found = {}
    for device in NET.glob(f"{ENDS}????????"):
        with suppress(OSError):
            found[device.name] = tuple(int((device / "statistics" / name).read_text()) for name in RATES)
    return found


def _traffic_rates(endpoints: list[Record], before: Counters, now: Counters, since: float) -> list[Record]:
    """Compute each endpoint's rates per second, busiest first.

    The counters are those of the host's end of the veth pair, so rx is traffic that the container sent.
    """
    found = []
    for endpoint in endpoints:
        device = f"{ENDS}{endpoint['id'][:8]}"
        if device in now:
            was = before.get(device, now[device])
            sent, received, sent_packets, received_packets = (
                (new - old) / since for new, old in zip(now[device], was, strict=True)
            )
            found.append({
                "name": endpoint["name"], "network": endpoint["network"],
                "in_bytes_s": received, "out_bytes_s": sent,
                "in_packets_s": received_packets, "out_packets_s": sent_packets,
            })  # fmt: skip
    return sorted(found, key=lambda each: each["in_bytes_s"] + each["out_bytes_s"], reverse=True)


def _top_header_lines(status: dict[str, Any]) -> list[str]:
    cluster = status["cluster"]
    kernel = status["kernel"]
    loop = status["loop"]
    drift = "in sync" if kernel["in_sync"] else f"{kernel['missing']} missing, {kernel['stale']} stale"
    hosts = f"{cluster['alive']} hosts alive, {cluster['failed']} failed"
    late = f"{loop['lag_ms']:.0f} ms late, at worst {loop['lag_worst_ms']:.0f}"
    return [f"{format_value(status['host']['name'])}: {hosts}; kernel {drift}; daemon {late}", ""]


def _rate_table_lines(rates: list[dict[str, Any]], most: int) -> list[str]:
    rows = [
        [each["name"], each["network"],
         _format_bit_rate(each["in_bytes_s"]), _format_bit_rate(each["out_bytes_s"]),
         f"{each['in_packets_s']:.0f}", f"{each['out_packets_s']:.0f}"]
        for each in rates[: max(most, 5)]
    ]  # fmt: skip
    return table(("ENDPOINT", "NETWORK", "IN", "OUT", "PACKETS/S IN", "PACKETS/S OUT"), rows)


def _format_bit_rate(bytes_s: float) -> str:
    """Format bytes per second as bit/s, kbit/s, Mbit/s or Gbit/s."""
    rate = 8 * bytes_s
    unit = "bit/s"
    for larger in ("kbit/s", "Mbit/s", "Gbit/s"):
        if round(rate) < 1000:
            break
        rate = rate / 1000
        unit = larger
    return f"{rate:.3g} {unit}" if round(rate) < 1000 else f"{rate:.0f} {unit}"
