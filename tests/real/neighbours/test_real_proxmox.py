"""The manual's unit for iptables-legacy, on a booted host that imitates Proxmox VE with its firewall on."""

import json
import re
from functools import partial

import pytest

from meshctl.lab import wires
from tests.real.rigs.booted import WRITABLE_CGROUPS, BootedLan, wait_for
from tests.real.rigs.bootedmesh import VERSION, ask, form, wait_in_sync, wait_ready
from tests.real.rigs.realdocker import image
from tests.support import manual
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.remedy("forward-chain")]

PAGE = "docs/operation/firewalls.md"
SECTION = "iptables-legacy"
REMEDY = [
    step.line for step in manual.steps(manual.sections(manual.page(PAGE))[SECTION]) if step.host == "host1"
]
NOTICED_S = 90  # some checks run only every 30 seconds
PVE_FIREWALL = """[Unit]
Before=docker.service
[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=sysctl net.bridge.bridge-nf-call-iptables=1 net.bridge.bridge-nf-call-ip6tables=1
ExecStart=sh -ec 'for tool in iptables ip6tables; do \\
  update-alternatives --set $tool /usr/sbin/$tool-legacy; \\
  $tool -N PVEFW-INPUT; $tool -A INPUT -j PVEFW-INPUT; \\
  $tool -A PVEFW-INPUT -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT; \\
  $tool -A PVEFW-INPUT -i lo -j ACCEPT; $tool -A PVEFW-INPUT -i eth0 -j ACCEPT; \\
  $tool -A PVEFW-INPUT -p ipv6-icmp -j ACCEPT; $tool -A PVEFW-INPUT -j DROP; done'
"""
"""Selects iptables-legacy at each boot, turns br_netfilter on, and closes the host except on its uplink."""
SERVE = "--restart always --stop-timeout 0 box sh -c 'echo page >/tmp/index.html; exec httpd -f -h /tmp'"
UNPUBLISHED = {"later": "172.30.0.9", "gw": "172.29.0.9"}  # containers on Docker's own networks


def prepare(host):
    host.add_disk("/var/lib/docker")
    host.write("/etc/systemd/system/docker.service.d/cgroups.conf", WRITABLE_CGROUPS)
    host.write("/etc/resolv.conf", f"nameserver {wires.address(wires.GATEWAY_NUMBER)}\n")
    if host.name == "host1":
        host.write("/etc/systemd/system/pve-firewall.service", PVE_FIREWALL)
        wanted = host.root / "etc/systemd/system/multi-user.target.wants/pve-firewall.service"
        wanted.symlink_to("../pve-firewall.service")


@pytest.fixture(params=[26, 28])
def hosts(request, packages, tmp_path):
    """Proxmox and an ordinary host. Each runs a web server, named after the host, on a dual-stack network."""
    lan = BootedLan(2, ["docker.io"], prepare, request.param)
    try:
        form(lan, packages[VERSION])
        lan.hosts[0].sh("meshctl network create shop --ipv6")
        for host in lan.hosts:
            host.put(image(tmp_path), "/root/image.tar")
            host.sh("docker import /root/image.tar box")
            wait_for("the network", partial(ask, host, "network", "inspect", "shop"), NOTICED_S)
            host.sh(
                f"meshctl docker create shop; docker run -d --name on-{host.name} --network shop -p 8080:80 {SERVE}"
            )
        yield lan.hosts
    finally:
        lan.remove()


def fetches(host, url, container=""):
    client = f"docker exec {container} busybox timeout 3 wget -qO-" if container else "curl -gsm 3"
    return host.sh(f"{client} http://{url}", check=False) == "page\n"


def working_paths(proxmox, other):
    """Return whether each of meshd's paths through the Proxmox host works."""
    found = json.loads(other.sh("docker inspect -f '{{json .NetworkSettings.Networks.shop}}' on-host2"))
    return {
        "port, IPv4": fetches(other, f"{proxmox.address}:8080"),
        "port, IPv6": fetches(other, f"[{wires.address(1, 6)}]:8080"),
        "containers, IPv4": fetches(proxmox, found["IPAddress"], "on-host1"),
        "containers, IPv6": fetches(proxmox, f"[{found['GlobalIPv6Address']}]", "on-host1"),
        "name": fetches(proxmox, "on-host2", "on-host1"),
        "outbound": fetches(proxmox, f"{other.address}:8080", "on-host1"),
    }


def warnings(host):
    return "\n".join(ask(host, "status")["health"])


def check_that_all_is_well(proxmox, other):
    wait_for("all paths to work", lambda: all(working_paths(proxmox, other).values()), NOTICED_S)
    wait_for("the alarms to end", lambda: not warnings(proxmox), NOTICED_S)
    wait_in_sync(proxmox)
    assert "-P FORWARD DROP" in proxmox.sh("iptables-legacy -S FORWARD")
    for address in UNPUBLISHED.values():
        wait_for("Docker's own container", partial(fetches, proxmox, address), NOTICED_S)
        with promise("Docker's unpublished ports stay closed"):
            assert not fetches(proxmox, address, "on-host1")


def test_the_manuals_unit_opens_meshds_paths_also_after_a_restart_of_docker_and_a_reboot(hosts):
    proxmox, other = hosts
    # From Docker 27 on, an IPv6 network also gives ip6tables a default drop.
    proxmox.sh("docker network create --ipv6 --subnet 172.31.0.0/24 --subnet fd00:31::/64 earlier")
    advice = rf"accepts for our bridges in chain iptables-legacy .* see {PAGE}#{SECTION}"
    wait_for("the alarm", lambda: re.search(advice, warnings(proxmox)), NOTICED_S)
    before = working_paths(proxmox, other)
    assert not any(before[path] for path in ("port, IPv4", "containers, IPv4", "outbound")), before

    for line in REMEDY:
        proxmox.sh(line)
    proxmox.sh("docker network create --subnet 172.30.0.0/24 later")
    proxmox.sh(
        "docker network create --subnet 172.29.0.0/24 -o com.docker.network.bridge.name=docker_gwbridge gw"
    )
    for network, address in UNPUBLISHED.items():
        proxmox.sh(f"docker run -d --network {network} --ip {address} {SERVE}")
    check_that_all_is_well(proxmox, other)

    proxmox.sh("systemctl restart docker iptables-meshd")
    check_that_all_is_well(proxmox, other)

    proxmox.power_off()
    proxmox.clear_network()
    proxmox.boot()
    wait_ready(proxmox)
    check_that_all_is_well(proxmox, other)

    proxmox.sh("iptables -I DOCKER-USER -i eth0 -j DROP")
    with promise("the operator's rules come first"):
        assert not fetches(other, f"{proxmox.address}:8080")
