"""docs/start/swarm.md, typed as printed on a real Swarm of two hosts booted by systemd, under a steady client."""

import json
import re
import time

import pytest

from tests.real.rigs.bootedmesh import VERSION
from tests.real.rigs.swarmshop import GUIDE, SwarmShop, on_a_swarm
from tests.support import manual

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200)]

BESIDE, PREPARE, SWITCH = "Run meshd beside the Swarm", "Prepare the project", "Switch over"
OVERLAPS = manual.sections(manual.page("docs/internals/docker.md"))["Beside a Swarm"]
(OTHER_PORT,) = re.findall(r"`(port = \d+)`", OVERLAPS)
(OTHER_POOL,) = re.findall(r"`(v4 = .*?)`", OVERLAPS)
(CONFIRMATION,) = re.findall(r"`(--copied \w+)`", GUIDE[PREPARE])
DRY_RUN = next(step.line for step in manual.steps(GUIDE[PREPARE]) if "--dry-run" in step.line)
PING = "docker run --rm --network {} nginx ping -c 1 -w 20 {}"


@pytest.fixture
def shop(packages, tmp_path):
    with on_a_swarm(packages[VERSION], tmp_path) as running:
        yield running


def doctors_warnings(shop: SwarmShop) -> list[list[str]]:
    """Return each host's warnings about the Swarm."""
    findings = (json.loads(host.sh("meshctl doctor --json")) for host in shop.hosts)
    return [[each["detail"] for each in found if each["check"] == "Swarm"] for found in findings]


def test_the_guide_moves_a_stack_there_and_back_without_losing_a_row(shop, record_property):
    first, second = shop.hosts
    shop.follow(GUIDE[BESIDE])
    for (port, pool), typed in zip(doctors_warnings(shop), shop.outputs, strict=True):
        assert "UDP port 4789" in port
        assert "10.0.0.0/8" in pool
        assert f"warning: {port}\nwarning: {pool}\n" in typed  # by init and join
    shop.follow(GUIDE[PREPARE])
    assert "COPY public.orders" in second.sh("cat /root/shop-swarm.sql")

    began = time.monotonic()
    shop.follow(GUIDE[SWITCH], downtime=True)
    record_property("figure", f"the switch from Swarm took {time.monotonic() - began:.0f} s")
    assert second.sh("stat -c %a /opt/shop/secrets").strip() == "700"
    replicas = second.sh("docker exec shop-web-1 nslookup -type=a tasks.api.")
    assert len(re.findall(r"Address: 10\.", replicas)) == 2, replicas

    shop.follow(GUIDE["Go back"], downtime=True)
    assert not any(host.sh("docker ps -aq -f label=com.docker.compose.project") for host in shop.hosts)

    first.sh("docker run --rm --volume shop_db:/outdated nginx touch /outdated/PG_VERSION")
    with shop.serving(downtime=True):
        with pytest.raises(AssertionError, match="which of the copies on host1, host2 is current"):
            manual.follow(GUIDE[SWITCH], shop.shell)
        manual.follow(GUIDE["Go back"], shop.shell)
    assert shop.shell("host1", f"{DRY_RUN} {CONFIRMATION}").returncode == 0
    shop.follow(GUIDE[SWITCH].replace("up --all\n", f"up --all {CONFIRMATION}\n"), downtime=True)

    shop.follow(GUIDE["Leave the Swarm"])
    assert doctors_warnings(shop) == [[], []]
    assert all(host.sh("meshctl status").startswith("all is well") for host in shop.hosts)


def test_the_warnings_name_real_collisions_and_their_advice_ends_them(shop):
    first, second = shop.hosts
    shop.follow(GUIDE[BESIDE])
    first.sh("docker network create --driver overlay --attachable --subnet 10.200.0.0/24 theirs")
    first.sh("docker run --detach --name both --network theirs nginx")
    (vni,) = json.loads(first.sh("docker network inspect --format '{{json .Options}}' theirs")).values()
    first.sh(f"meshctl network create same-vni --vni {vni}; meshctl docker create same-vni")
    first.sh("meshctl network create same-subnet --subnet 10.200.0.0/24; meshctl docker create same-subnet")
    assert "in use on UDP port 4789" in shop.shell("host1", "docker network connect same-vni both").stdout
    assert "conflicts with" in shop.shell("host1", "docker network connect same-subnet both").stdout

    with shop.serving():
        for host in shop.hosts:
            host.sh(f"sed -i '/^.pools.$/a {OTHER_POOL}' /etc/meshd/meshd.toml; meshctl reload")
        assert [len(each) for each in doctors_warnings(shop)] == [1, 1]
        first.sh("meshctl network create new; meshctl docker create new; docker network connect new both")
        assert " 172.16." in first.sh("meshctl network ls --filter name=new")

        for host in shop.hosts:
            host.sh(f"printf '[vxlan]\\n{OTHER_PORT}\\n' >>/etc/meshd/meshd.toml; systemctl restart meshd")
        assert doctors_warnings(shop) == [[], []]
        assert "Swarm" not in shop.shell("host1", "meshctl init").stdout
        first.sh("docker network connect same-vni both")
        for network in ("new", "same-vni"):
            second.sh(f"meshctl docker create {network}; {PING.format(network, 'both')}")


def test_the_guides_replacements_for_the_routing_mesh_and_the_stacks_names_work(shop):
    first, second = shop.hosts
    shop.follow(GUIDE[BESIDE] + GUIDE[PREPARE])
    first.sh("sed -i 's/^web = .*/web = \"host1\"/' /opt/shop/placement.toml")
    first.sh("echo 'web = \"publish-on=*\"' >>/opt/shop/placement.toml")
    alias = "    networks: {back: {aliases: [shop_api]}}"
    first.sh(f"sed -i '/^  api:/a\\{alias}' /opt/shop/compose.override.yaml")
    shop.follow(GUIDE[SWITCH], downtime=True)  # this also orders through host2
    assert "nginx" not in second.sh("docker ps")
    assert "Welcome" in first.sh("docker exec shop-web-1 wget -qO- http://shop_api:8000/")


def test_up_starts_no_second_database_on_the_volume_of_a_running_stack(shop):
    shop.follow(GUIDE[BESIDE] + GUIDE[PREPARE])
    with shop.serving():
        early = shop.shell("host1", DRY_RUN.removesuffix(" --dry-run"))
        assert early.returncode == 1
        assert "still uses the volume db" in early.stdout
        assert not any(host.sh("docker ps -aq -f label=com.docker.compose.project") for host in shop.hosts)
    shop.follow(GUIDE[SWITCH].replace("up --all", "up --all --unset WEB_PORT"), downtime=True)


def test_a_managers_warnings_follow_the_swarms_own_port_and_pool(shop):
    first, _ = shop.hosts
    first.sh("docker swarm leave --force; apt install -y /root/meshd.deb")
    first.sh(
        f"docker swarm init --advertise-addr {first.address} --data-path-port 7789 --default-addr-pool 10.200.0.0/16"
    )
    (warning,) = re.findall("warning: Docker Swarm.*", shop.shell("host1", "meshctl init").stdout)
    assert "takes subnets from 10.200.0.0/16, which" in warning

    first.sh("systemctl stop docker.service")
    assert "Swarm" not in shop.shell("host1", "meshctl init; meshctl doctor").stdout
    assert first.sh("systemctl is-active docker.socket docker.service || true").split() == [
        "active",
        "inactive",
    ]
