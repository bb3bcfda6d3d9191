"""Services and their backends in a lab."""

import subprocess
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import pytest

from meshctl.client import Client
from meshctl.errors import CommandError
from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.support.sockets import Server

PORTS = ("80:8000", "80:8000/udp")
PUBLISHED = ("8080:80", "8080:80/udp")
PROTOCOLS = ("tcp", "udp")
BR_NETFILTER = Path("/proc/sys/net/bridge")
SPREAD_S = 20.0


def set_br_netfilter(lab, on):
    """Turn br_netfilter on or off on all hosts. Skip the test if it cannot be turned on."""
    if BR_NETFILTER.exists():
        settings = {f"bridge/bridge-nf-call-{table}": str(int(on)) for table in ("iptables", "ip6tables")}
        for host in lab.hosts:
            wires.set_sysctls(host.ns, settings)
    elif on:
        pytest.skip("needs br_netfilter")


def br_netfilter_modes(lab):
    """Yield with br_netfilter off and then, if the kernel has it, on."""
    set_br_netfilter(lab, False)
    yield False
    if not BR_NETFILTER.exists():
        subprocess.run(["sh", "-c", "modprobe -q br_netfilter"], check=False)
    if BR_NETFILTER.exists():
        set_br_netfilter(lab, True)
        yield True


class Site:
    """Creates services and backends, and waits until all hosts that know the network have programmed them."""

    def __init__(self, lab, attach, stack):
        self._lab, self._attach, self._stack = lab, attach, stack
        self._listening = set()

    def backend(self, host, network, *flags, label="app=web"):
        """Attach an endpoint with a label, and serve port 8000 in it."""
        endpoint = self._attach(host, network, "--label", label, *flags)
        self._stack.enter_context(closing(Server(endpoint.ns, endpoint.name)))
        self._listening.add(endpoint.name)
        wait_for(
            "its host to see it listen",
            SPREAD_S,
            lambda: not any(map(self._awaits_listener, host.get("services"))),
        )
        return endpoint

    def create(self, network, name="web", *, host=None, **settings):
        """Create a service that selects app=web, and return it."""
        client = Client(str((host or self._lab.hosts[0]).socket))
        body = {"network": network, "name": name, "ports": PORTS, "selector": ["app=web"], **settings}
        _, service = client.post("services", body=body)
        assert service["warnings"] == []
        self._stack.callback(self._remove, client, service["id"])
        return self.spread(service, host)

    def update(self, service, **changes):
        """Change a service through the first host, and return it."""
        return self.spread(
            Client(str(self._lab.hosts[0].socket)).patch("services", service["id"], body=changes)
        )

    def spread(self, service, source=None):
        """Wait until the hosts agree on a service and its backends, and their kernels are up to date."""
        network = service["network"]
        hosts = [h for h in self._lab.hosts if h.alive and network in {n["name"] for n in h.get("networks")}]

        def agree():
            seen = [host.get("services", network=network) for host in (source or hosts[0], *hosts)]
            return all(each == seen[0] for each in seen) and not any(map(self._awaits_listener, seen[0]))

        wait_for("the hosts to agree on the services", SPREAD_S, agree)
        for host in hosts:
            host.wait_in_sync()
        return service

    def _awaits_listener(self, service):
        if service["check"] or "80:8000/tcp" not in service["ports"]:
            return False
        starting = {each["endpoint"] for each in service["backends"] if each["cause"] == "starting"}
        return bool(starting & self._listening)

    def _remove(self, client, id_):
        with suppress(CommandError):  # the test may have removed it
            client.delete("services", id_)
        for host in (host for host in self._lab.hosts if host.alive):
            wait_for(
                "the service to go", SPREAD_S, lambda h=host: id_ not in [s["id"] for s in h.get("services")]
            )


@contextmanager
def site_in(lab, attach):
    """Yield a Site, and remove its services and stop its servers afterwards."""
    with ExitStack() as stack:
        yield Site(lab, attach, stack)
