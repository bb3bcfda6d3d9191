"""What installation does to the kernel's settings, with files in the place of /proc/sys: the neighbours' limits are the
whole machine's."""

import subprocess
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[3]
SETTINGS = ROOT / "systemd" / "90-meshd.conf"
APPLY = """
mount --bind "$1/sysctl.d" /etc/sysctl.d && mount --bind "$1/sys" /proc/sys && exec "$2" /etc/sysctl.d/90-meshd.conf
"""


@pytest.fixture
def apply(tmp_path, netns):
    """Return a function that has the settings applied where the kernel says ``now`` and the operator's file ``later``,
    and gives what the kernel says then."""
    del netns  # for its need of root

    def apply(now, later=""):
        (tmp_path / "sysctl.d").mkdir()
        (tmp_path / "sysctl.d" / SETTINGS.name).write_text(SETTINGS.read_text())
        (tmp_path / "sysctl.d" / "99-operator.conf").write_text(later)
        paths = {key: tmp_path / "sys" / key.replace(".", "/") for key in now}
        for key, path in paths.items():
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{now[key]}\n")
        command = [
            "unshare",
            "--mount",
            "sh",
            "-c",
            APPLY,
            "sh",
            tmp_path,
            ROOT / "systemd/install-scripts/apply-sysctl",
        ]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr
        return {key: int(path.read_text()) for key, path in paths.items()}

    return apply


def test_forwarding_is_left_off_and_low_limits_are_raised(apply):
    now = {
        "net.ipv4.ip_forward": 0,
        "net.ipv6.conf.all.forwarding": 0,
        "net.ipv4.neigh.default.gc_thresh3": 1024,
    }
    assert [*apply(now).values()] == [0, 0, 32768]


def test_a_limit_that_is_higher_already_is_not_lowered(apply):
    now = {"net.ipv4.neigh.default.gc_thresh3": 262144, "net.ipv6.neigh.default.gc_thresh3": 1024}
    assert [*apply(now).values()] == [262144, 32768]


def test_the_operators_own_file_has_the_last_word(apply):
    now = {"net.ipv4.conf.all.arp_notify": 0, "net.ipv6.conf.all.ndisc_notify": 0}
    assert [*apply(now, "net.ipv4.conf.all.arp_notify = 0\n").values()] == [0, 1]
