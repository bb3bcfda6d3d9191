"""Containers keep their addresses on a booted host, where the helper runs in its unit's sandbox."""

import json

import pytest

from tests.real.rigs.booted import WRITABLE_CGROUPS, BootedLan, wait_for
from tests.real.rigs.bootedmesh import NETWORK, VERSION, ask, form
from tests.real.rigs.realdocker import image

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]

COUNT = 24


@pytest.fixture
def host(packages, tmp_path):
    def prepare(host):
        host.write("/etc/systemd/system/docker.service.d/cgroups.conf", WRITABLE_CGROUPS)
        host.add_disk("/var/lib/docker")

    lan = BootedLan(1, ["docker.io", "openssl"], prepare)
    try:
        (host,) = lan.hosts
        form(lan, packages[VERSION])
        host.put(image(tmp_path), "/root/image.tar")
        host.sh("""docker import -c 'CMD ["sleep","9999"]' /root/image.tar box""")
        host.sh(f"meshctl docker create {NETWORK}")
        yield host
    finally:
        lan.remove()


@pytest.mark.also_docker26
def test_many_containers_keep_their_addresses_when_recreated_rebooted_and_cut_off(host):
    names = [f"c{i}" for i in range(COUNT)]

    def together(command):
        host.sh(f"printf '%s\\n' {' '.join(names)} | xargs -P0 -I@ docker {command}")

    def addresses():
        wait_for(
            "all are named", lambda: {*names} <= {each["name"] for each in ask(host, "endpoint", "ls")}, 180
        )
        found = json.loads(host.sh(f"docker inspect {' '.join(names)}"))
        return [each["NetworkSettings"]["Networks"][NETWORK]["IPAddress"] for each in found]

    run = f"run -d --init --restart always --network {NETWORK} --name @ box"
    together(run)
    before = addresses()
    assert len({*before}) == COUNT
    for commands in (["restart @"], ["rm -f @", run]):
        for command in commands:
            together(command)
        assert addresses() == before, commands
    for end in (host.power_off, host.pull_the_plug):
        end()
        host.clear_network()
        host.boot()
        assert addresses() == before, end.__name__
