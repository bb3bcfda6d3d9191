"""The recipes of docs/runtimes/nspawn.md: a container on one host pings a name of the other host."""

import shutil

import pytest

from tests.real.rigs.runtimehost import RESOLVER, runtime_host
from tests.support import manual

pytestmark = pytest.mark.long

PAGE = manual.page("docs/runtimes/nspawn.md")
NSPAWN_RECIPE = manual.example(PAGE, "ip netns add") + manual.example(PAGE, "ip netns delete")
LXC_CONFIG = manual.example(PAGE, "lxc.net")
ROOTFS = "/var/lib/containers/web"
PING = "/bin/ping -c 1 -w 20 peer"

IN_OWN_CGROUP = """
mkdir -p /run/cgroups; mount -t cgroup2 none /run/cgroups
cgroup=$(mktemp -d -p /run/cgroups meshd-test-XXXXXX)
trap 'find $cgroup -depth -type d -exec rmdir {} +' EXIT
(
  echo 0 >$cgroup/cgroup.procs
  exec unshare --cgroup --pid --mount-proc --kill-child sh -ec 'mount -t cgroup2 none /sys/fs/cgroup; . /run/recipe'
)
"""
"""Both runtimes create cgroups. This keeps them below one that is removed afterwards."""


@pytest.fixture(scope="module")
def peer(lab):
    lab.hosts[1].json("network", "create", "blue")
    lab.hosts[1].json("attach", "blue", "--netns", lab.container("peer"), "--name", "peer")
    lab.hosts[0].wait_network("blue")


@pytest.fixture
def on(lab, image, peer):
    with runtime_host(lab.hosts[0]) as inside:
        inside(f"cp -a {image.rootfs} {ROOTFS}; mkdir {ROOTFS}/usr")  # nspawn expects /usr
        inside.write(f"{ROOTFS}/etc/resolv.conf", f"nameserver {RESOLVER}\n")
        yield inside


def need(program, package):
    if shutil.which(program) is None:
        pytest.skip(f"needs {program}, from Debian's {package}")


def test_systemd_nspawn(on):
    need("systemd-nspawn", "systemd-container")
    without_systemd = "--register=no --keep-unit --console=pipe"
    on.write(
        "/run/recipe",
        NSPAWN_RECIPE.replace("/var/lib/machines/web COMMAND", f"{ROOTFS} {without_systemd} {PING}"),
    )
    assert "1 packets received" in on(IN_OWN_CGROUP)
    assert on.endpoints() == []


def test_lxc(on):
    need("lxc-start", "lxc")
    rest = f"lxc.rootfs.path = dir:{ROOTFS}\nlxc.apparmor.profile = unconfined\nlxc.init.cmd = /bin/sh /run/ping\n"
    on.write(f"{ROOTFS}/run/ping", f"{PING} >/tmp/output 2>&1")
    on.write("/run/lxc/web/config", LXC_CONFIG + rest)
    on.write("/run/recipe", "lxc-start --lxcpath /run/lxc --name web --foreground")
    on(IN_OWN_CGROUP)
    assert "1 packets received" in on(f"cat {ROOTFS}/tmp/output")
