"""A service's LAN addresses on hosts booted by systemd: under the unit's restrictions, at a restart, at shutdown
and at a purge."""

import json
import time

import pytest

from meshctl.lab import wires
from tests.real.rigs.booted import WRITABLE_CGROUPS, BootedLan, wait_for
from tests.real.rigs.bootedmesh import UNIT_S, VERSION, ask, form, wait_alive, wait_ready
from tests.real.rigs.realdocker import image
from tests.support.lab_lanaddress import ADDRESSES, PORT, asking, has, wait_until_served
from tests.support.safety import promise
from tests.support.sockets import ask as request

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]


def holder_among(hosts):
    def holding():
        return [host for host in hosts if all(has(host, ip) for ip in ADDRESSES)]

    wait_for("a host to hold both addresses", lambda: len(holding()) == 1, UNIT_S)
    return holding()[0]


def test_the_addresses_stay_at_a_restart_move_before_a_shutdown_and_go_with_a_purge(packages):
    lan = BootedLan(2)
    try:
        form(lan, packages[VERSION])
        flags = ["--port=80", f"--publish={PORT}:80", *(f"--lan-address={ip}" for ip in ADDRESSES)]
        lan.hosts[0].run("meshctl", "network", "create", "green", "--ipv6")
        lan.hosts[0].run("meshctl", "service", "create", "green", "web", *flags)
        holder = holder_among(lan.hosts)
        (heir,) = (host for host in lan.hosts if host is not holder)

        holder.sh("systemctl restart meshd")
        wait_ready(holder)
        wait_alive(heir, 2)
        expected = [(holder.name, "held")] * 2
        wait_for(
            "the holder to be back",
            lambda: (
                [(each["host"], each["state"]) for each in ask(heir, "service", "ls")[0]["lan_holders"]]
                == expected
            ),
            UNIT_S,
        )

        # The namespace outlives the host. Its kernel would go on answering, so only a hand-over moves them.
        holder.power_off()
        held = [(has(holder, ip), has(heir, ip)) for ip in ADDRESSES]
        with promise("no address is held twice"):
            assert (True, True) not in held
        assert held == [(False, True)] * 2
        events = map(json.loads, heir.sh("meshctl -o json events").splitlines())
        moves = [each["host"] for each in events if each["kind"] == "lan-address-moved"]
        assert moves == [holder.name] * 2 + [heir.name] * 2
        for ip in ADDRESSES:  # the service has no backend
            assert request(wires.lan_namespace(lan.id), ip, PORT) == "ConnectionRefusedError"

        heir.sh("apt-get purge -y meshd")
        assert not any(has(heir, ip) for ip in ADDRESSES)
        assert "meshd" not in heir.sh("nft list ruleset")
    finally:
        lan.remove()


# As many servers do, this one closes its listener long before it exits.
BACKEND = "nc -ll -p 80 -e sh -c 'read line; echo web -' & trap 'sleep {}; kill $!; sleep 5; exit' TERM; wait"


@pytest.mark.parametrize(
    ("flags", "closes_after_s"), [([], 0), (["--spread"], 2)], ids=["the heir's backend", "all backends"]
)
def test_a_shutdown_sends_no_client_to_a_docker_backend_that_is_stopping(
    packages, tmp_path, flags, closes_after_s, record_property
):
    def prepare(host):
        host.write("/etc/docker/daemon.json", json.dumps({"storage-driver": "vfs"}))
        host.write("/etc/systemd/system/docker.service.d/cgroups.conf", WRITABLE_CGROUPS)

    lan = BootedLan(2, ["docker.io"], prepare)
    try:
        form(lan, packages[VERSION])
        first, client = lan.hosts[0], wires.lan_namespace(lan.id)
        first.run("meshctl", "network", "create", "green", "--ipv6")
        for host in lan.hosts:
            host.put(image(tmp_path), "/root/image.tar")
            host.sh("docker import /root/image.tar server && meshctl docker create green")
            host.run(
                "docker",
                "run",
                "-d",
                "--name=web",
                "--network=green",
                "server",
                "sh",
                "-c",
                BACKEND.format(closes_after_s),
            )
        flags = [*flags, "--port=80", f"--publish={PORT}:80", *(f"--lan-address={ip}" for ip in ADDRESSES)]
        first.run("meshctl", "service", "create", "green", "web", *flags)
        holder = holder_among(lan.hosts)
        wait_until_served(client)
        with asking(client, "tcp") as failures:
            began = time.monotonic()
            holder.power_off()
        record_property("figure", f"shutdown of a holder: {time.monotonic() - began:.1f} s, lost {failures}")
        assert failures.total() <= len(ADDRESSES), "only a request that is under way at the move may be lost"
    finally:
        lan.remove()
