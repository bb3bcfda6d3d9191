"""Doctor's check of dhcpcd and ConnMan. tests/real/neighbours/test_real_managers_maintenance.py follows its advice."""

import pytest

from meshd.features.diagnose.doctor import managers


def place(root, name):
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    return root / name


@pytest.mark.parametrize(
    ("pid_file", "text", "warnings"),
    [
        ("pid", "persistent\n#denyinterfaces m*", 1),
        ("pid", "denyinterfaces veth* mh*", 1),
        ("pid", "allowinterfaces *", 1),
        ("pid", "denyinterfaces veth*,m*\ndenyinterfaces tap*", 0),
        ("pid", "allowinterfaces eth* wlan0", 0),
        ("eth0.pid", "", 0),
    ],
)
def test_dhcpcd_is_reported_if_it_would_configure_one_of_our_devices(tmp_path, pid_file, text, warnings):
    place(tmp_path, f"run/dhcpcd/{pid_file}").touch()
    place(tmp_path, managers.DHCPCD_FILE).write_text(text)
    assert len([*managers.check_dhcp_clients(tmp_path)]) == warnings


@pytest.mark.parametrize(
    ("text", "advised"),
    [
        ("# NetworkInterfaceBlacklist = m", "=vmnet,vboxnet,virbr,ifb,ve-,vb-,md,mh,mo,mp,ms,mu,mv,mw "),
        ("NetworkInterfaceBlacklist = veth,mh", "=veth,mh,md,mo,mp,ms,mu,mv,mw "),
        ("NetworkInterfaceBlacklist=veth\nNetworkInterfaceBlacklist=m", ""),
    ],
)
def test_the_advice_for_a_running_connman_extends_its_list(tmp_path, text, advised):
    place(tmp_path, managers.CONNMAN_FILE).write_text(f"[General]\n{text}\n")
    assert [*managers.check_dhcp_clients(tmp_path)] == []
    place(tmp_path, "run/systemd/units/invocation:connman.service").symlink_to("0123")
    assert [advised in each.remedy for each in managers.check_dhcp_clients(tmp_path)] == [True] * bool(
        advised
    )
