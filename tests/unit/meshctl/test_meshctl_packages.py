"""Hints name the host's own package manager, and its name for the package."""

import platform

import pytest

from meshctl.packages import BUSYBOX, DOCKER, TCPDUMP, install_hint

ROCKY = {"ID": "rocky", "ID_LIKE": "rhel centos fedora"}


@pytest.mark.parametrize(
    ("release", "packages", "hint"),
    [
        ({"ID": "debian"}, [DOCKER, BUSYBOX], "apt install docker.io busybox-static"),
        ({"ID": "linuxmint", "ID_LIKE": "ubuntu"}, [TCPDUMP], "apt install tcpdump"),
        ({"ID": "fedora"}, [TCPDUMP], "dnf install tcpdump"),
        (ROCKY, [BUSYBOX], "dnf install busybox"),
        (ROCKY, [DOCKER, TCPDUMP], "install Docker Engine and tcpdump"),
        ({"ID": "arch"}, [TCPDUMP], "install tcpdump"),
    ],
)
def test_hint_fits_the_distribution(monkeypatch, release, packages, hint):
    monkeypatch.setattr(platform, "freedesktop_os_release", lambda: release)
    assert install_hint(*packages) == hint


def test_host_without_os_release_gets_a_hint_in_words(monkeypatch):
    def missing():
        raise FileNotFoundError

    monkeypatch.setattr(platform, "freedesktop_os_release", missing)
    assert install_hint(TCPDUMP) == "install tcpdump"
