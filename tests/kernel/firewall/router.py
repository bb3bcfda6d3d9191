"""A host that routes between a container's bridge and an uplink, for tests of other programs' firewalls."""

from contextlib import ExitStack, closing, contextmanager
from typing import NamedTuple

from meshd.system.kernel.namespace import Namespace
from tests.kernel.iproute2 import ip_batch
from tests.support.sockets import SILENCE_S, Server, ask

BRIDGE = "mo01234567"
CONTAINER = ("10.9.0.2", "fd09::2")
OUTSIDE = ("192.0.2.2", "2001:db8::2")
TUNNELLED = ("198.51.100.2", "2001:db8:1::2")
PORT = 8000
RESTORES = {
    "iptables": "iptables-nft-save | iptables-nft-restore; ip6tables-nft-save | ip6tables-nft-restore",
    "nft": 'saved=$(nft list ruleset); nft flush ruleset; echo "$saved" | nft -f -',
    "legacy": 'for p in iptables ip6tables; do saved=$($p-legacy-save); echo "$saved" | $p-legacy-restore; done',
}


class Router(NamedTuple):
    host: object
    container: object  # behind BRIDGE
    outside: object  # behind eth0, which has the default routes
    tunnelled: object  # behind wg0
    kernel: Namespace

    def sh(self, script):
        return self.host.run("sh", "-ec", script).stdout

    def load(self, program, rules):
        """Replace the firewall with an nft script, or with iptables' rules for both IP versions."""
        self.sh("nft flush ruleset")
        if program == "nft":
            self.host.run("nft", "-f", "-", input=f"{rules}\n")
        else:
            suffix = "legacy" if program == "legacy" else "nft"
            text = "\n".join(["*filter", *rules.split("; "), "COMMIT", ""])
            for name in ("iptables", "ip6tables"):
                self.host.run(f"{name}-{suffix}-restore", input=text)

    def save_and_restore(self, program):
        self.sh(RESTORES[program])

    def reconcile(self):
        """Update meshd's rules, and return the errors that `status` would report."""
        for hook in ("forward", "output"):
            self.host.call(lambda hook=hook: self.kernel.openings.ensure(hook, wanted=True))
        return [*self.kernel.openings.blocked["forward"].values()]

    def follow_advice(self):
        """Run the commands that `status` would print, which must end its complaints."""
        errors = self.reconcile()
        assert errors
        for error in errors:
            self.sh(error.remedy)
        assert self.reconcile() == []


def reaches(client, ips, port=PORT, protocol="tcp"):
    """Return whether each address answers. Use this where an answer is expected."""
    return [isinstance(ask(client.name, ip, port, protocol), tuple) for ip in ips]


def is_refused(client, ips, port=PORT, protocol="tcp"):
    """Return whether none of the addresses answers."""
    return not any(isinstance(ask(client.name, ip, port, protocol, seconds=SILENCE_S), tuple) for ip in ips)


@contextmanager
def router(make_netns):
    """Yield a Router. The namespaces around the host answer on PORT and on the next port."""
    host, *others = (make_netns() for _ in range(4))
    host.run("sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1")
    with ExitStack() as stack:
        for other, device, ips in zip(
            others, (BRIDGE, "eth0", "wg0"), (CONTAINER, OUTSIDE, TUNNELLED), strict=True
        ):
            gateways = [f"{ip[:-1]}1" for ip in ips]
            ip_batch(
                host,
                f"link add {device} address 02:00:00:00:00:01 type veth peer name eth0 address 02:00:00:00:00:02 netns {other.name}",
            )
            for netns, name, own, peers, mac in (
                (host, device, gateways, ips, 2),
                (other, "eth0", ips, gateways, 1),
            ):
                ip_batch(
                    netns,
                    f"link set {name} up",
                    f"address add {own[0]}/24 dev {name}",
                    f"address add {own[1]}/64 dev {name} nodad",
                    *(f"neighbour add {ip} lladdr 02:00:00:00:00:0{mac} dev {name}" for ip in peers),
                    *(f"route add default via {ip}" for ip in peers if name == "eth0"),
                )
            for port in (PORT, PORT + 1):
                stack.enter_context(closing(Server(other.name, device, port)))
        yield Router(host, *others, stack.enter_context(host.call(Namespace)))
