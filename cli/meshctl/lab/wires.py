"""The lab's network namespaces: hosts, containers and the LAN between the hosts.

Every namespace's name starts with the lab's id, so that leftovers can be found. The LAN's addresses are from
documentation ranges (RFC 5737, RFC 3849) and exist only inside these namespaces.
"""

import secrets
import subprocess
from collections.abc import Iterable
from pathlib import Path

from meshctl.errors import Failed
from meshctl.lab import files

NAMED = Path("/run/netns")
UNDERLAY_MTU = 1500
IPV6_MTU_MIN = 1280  # RFC 8200; the kernel disables IPv6 on a device with a smaller MTU
IPV6_SETTINGS = Path("/proc/sys/net/ipv6")  # this directory is missing after a boot with ipv6.disable=1
LAN_BRIDGE = "br0"
# The last part of the LAN bridge's address, as in 192.0.2.254. That address is the hosts' gateway, and
# represents the outside world.
GATEWAY_NUMBER = 254


def new_id() -> str:
    """Return a new lab's id, which starts the names of all its namespaces."""
    return f"ml-{secrets.token_hex(3)}"


def host_namespace(lab: str, number: int) -> str:
    """Name host ``number``'s namespace; numbers start at 1."""
    return f"{lab}-h{number}"


def lan_namespace(lab: str) -> str:
    """Name the namespace with the bridge that joins the hosts."""
    return f"{lab}-lan"


def container_namespace(lab: str, name: str) -> str:
    """Name the namespace of a container on this machine."""
    return f"{lab}-c{name}"


def address(number: int, family: int = 4) -> str:
    """Return host ``number``'s underlay address (``family`` 4 or 6)."""
    return f"192.0.2.{number}" if family == 4 else f"2001:db8::{number:x}"


def _run(what: str, command: list[str], stdin: str | None = None) -> str:
    """Run a command and return its output. Raises Failed with ``what`` and its error message."""
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    if done.returncode:
        raise Failed(f"{what}: {done.stderr.strip()}")
    return done.stdout


def ip(*args: str) -> str:
    """Run ``ip ARGS`` and return its output. Raises Failed with its error message."""
    return _run(f"ip {' '.join(args)}", ["ip", *args])


def netns_prefix(namespace: str) -> list[str]:
    """Return the argv prefix that runs a command in a network namespace.

    It takes half the time of `ip netns exec` or `ip -n`, which also create a mount namespace and mount /sys.
    """
    return ["nsenter", f"--net={NAMED / namespace}"]


def batch(namespace: str, commands: Iterable[str]) -> None:
    """Run several ``ip`` commands in a namespace, in one process. Raises Failed with the error message."""
    _run(f"ip -n {namespace}", [*netns_prefix(namespace), "ip", "-batch", "-"], "\n".join(commands))


def set_sysctls(namespace: str, values: dict[str, str]) -> None:
    """Set a namespace's sysctls. The keys are paths relative to /proc/sys/net."""
    script = 'while [ $# -gt 1 ]; do echo "$2" >"/proc/sys/net/$1"; shift 2; done'
    pairs = [word for pair in values.items() for word in pair]
    _run(f"sysctl in {namespace}", [*netns_prefix(namespace), "sh", "-ec", script, "sh", *pairs])


def nft(namespace: str, script: str) -> None:
    """Run an nft script in a namespace. Raises Failed with the error message."""
    _run(f"nft in {namespace}", [*netns_prefix(namespace), "nft", "-f", "-"], script)


def make_lan(lab: str, hosts: int, mtu: int = UNDERLAY_MTU) -> None:
    """Create the LAN and the host namespaces, each with eth0, addresses, default routes and forwarding."""
    lan = lan_namespace(lab)
    ip("netns", "add", lan)
    ipv6 = IPV6_SETTINGS.exists()
    if ipv6:
        set_sysctls(lan, {"ipv6/conf/default/accept_dad": "0"})
    batch(lan, [
        "link set lo up",
        f"link add {LAN_BRIDGE} type bridge mcast_snooping 0",
        f"addr add {address(GATEWAY_NUMBER)}/24 dev {LAN_BRIDGE}",
        *([f"addr add {address(GATEWAY_NUMBER, 6)}/64 dev {LAN_BRIDGE} nodad"] if ipv6 else []),
        f"link set {LAN_BRIDGE} up",
    ])  # fmt: skip
    for number in range(1, hosts + 1):
        make_host(lab, number, mtu)


def make_host(lab: str, number: int, mtu: int = UNDERLAY_MTU, mac: str | None = None) -> None:
    """Create a host's namespace and connect it to the LAN. By default, its MAC address is random."""
    host = plug_host(lab, number, lan_namespace(lab), mtu, mac)
    batch(
        host, [f"addr add {address(number)}/24 dev eth0", f"route add default via {address(GATEWAY_NUMBER)}"]
    )
    if IPV6_SETTINGS.exists() and mtu >= IPV6_MTU_MIN:
        batch(host, [
            f"addr add {address(number, 6)}/64 dev eth0 nodad",
            f"route add default via {address(GATEWAY_NUMBER, 6)}",
        ])  # fmt: skip


def plug_host(lab: str, number: int, lan: str, mtu: int, mac: str | None = None) -> str:
    """Create a host's namespace, with eth0 on the bridge of the namespace ``lan``. Return its name."""
    host = host_namespace(lab, number)
    ip("netns", "add", host)
    # The settings of systemd/90-meshd.conf. A lab host also forwards for everyone, so it can be a router.
    settings = {
        "ipv4/ip_forward": "1",
        "ipv4/conf/all/arp_notify": "1",
        "ipv4/conf/all/send_redirects": "0",
    }
    if IPV6_SETTINGS.exists():
        settings |= {"ipv6/conf/all/forwarding": "1", "ipv6/conf/all/ndisc_notify": "1"}
    set_sysctls(host, settings)
    batch(lan, [
        f"link add p{number} mtu {mtu} type veth peer name eth0 mtu {mtu} netns {host}",
        f"link set p{number} master {LAN_BRIDGE} up",
    ])  # fmt: skip
    batch(host, ["link set lo up", f"link set eth0 address {mac} up" if mac else "link set eth0 up"])
    return host


def make_container(lab: str, name: str) -> str:
    """Create a container's namespace with only a loopback interface, and return its name."""
    namespace = container_namespace(lab, name)
    ip("netns", "add", namespace)
    batch(namespace, ["link set lo up"])
    return namespace


def remove(lab: str) -> None:
    """Remove all remaining namespaces of a lab, and kill the processes in them."""
    if namespaces := [path for path in NAMED.glob("*") if path.name.startswith(f"{lab}-")]:
        files.kill_processes("net", namespaces)
        commands = "".join(f'netns delete "{path.name}"\n' for path in namespaces)
        _run("ip netns delete", ["ip", "-force", "-batch", "-"], commands)
