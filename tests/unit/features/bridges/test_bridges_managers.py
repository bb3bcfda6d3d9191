"""Where network managers' files are looked for. What they mean: tests/unit/core/plan/host/test_plan_managers.py."""

import pytest

from meshd.core.plan.host.bridges import Nic
from meshd.core.plan.host.managers import InterfaceManager
from meshd.features.bridges import managers


@pytest.fixture
def put(tmp_path, monkeypatch):
    monkeypatch.setattr(managers, "ROOT", tmp_path)

    def write(path, text):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)

    return write


def test_the_netdev_file_that_networkd_prefers_is_named(put):
    for folder in ("usr/lib", "usr/local/lib", "run", "etc"):
        for name in ("2.netdev", "1.netdev", "3.netdev", "0.netdev.old"):
            put(f"{folder}/systemd/network/{name}", "[NetDev]\nName=br0\nKind=bridge\n")
        assert managers.manager_creating_bridge("br0") == InterfaceManager(
            "systemd-networkd", f"/{folder}/systemd/network/1.netdev"
        )


def test_the_main_interfaces_file_counts_and_of_the_others_those_that_it_takes_in(put):
    put("etc/network/interfaces", "iface eth0 inet dhcp\n")
    put("etc/network/interfaces.d/x", "iface eth1 inet dhcp\n")
    assert [managers.find_interface_manager(Nic(name)) for name in ("eth0", "eth1")] == [
        InterfaceManager("ifupdown", "/etc/network/interfaces", dhcp=True),
        None,
    ]


def test_all_files_are_read_and_the_first_by_name_that_speaks_of_a_device_counts(put):
    put("etc/network/interfaces", "source interfaces.d/*\n")
    for number in (3, 1, 0, 4, 2):
        put(f"etc/network/interfaces.d/{number}", f"iface eth{min(number, 1)} inet manual\n")
        put(f"etc/systemd/network/{number}.netdev", f"[NetDev]\nName=br{number}\nKind=bridge\n")
    assert managers.find_interface_manager(Nic("eth1")).file == "/etc/network/interfaces.d/1"
    assert managers.manager_creating_bridge("br2").file == "/etc/systemd/network/2.netdev"
