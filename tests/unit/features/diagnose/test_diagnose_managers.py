"""Doctor's check of dhcpcd and ConnMan. tests/real/neighbours/test_real_managers_maintenance.py follows its advice."""

import re
from fnmatch import fnmatchcase

import pytest

from meshd.core.plan import inventory
from meshd.features.diagnose.doctor import managers
from tests.support import manual

# A WireGuard client's device (wgc...) is left out, because it moves into the client's namespace at once.
DEVICES = [
    claim.value.replace("?", "a")
    for claim in inventory.ON_HOST
    if claim.space is inventory.ResourceKind.DEVICE and not claim.value.startswith("wgc")
]


def place(root, name):
    (root / name).parent.mkdir(parents=True, exist_ok=True)
    return root / name


@pytest.mark.parametrize(
    ("pid_file", "text", "warnings"),
    [
        ("pid", "persistent\n#denyinterfaces m*", 1),
        ("pid", "denyinterfaces veth* mh*", 1),
        ("pid", "denyinterfaces m[dhopsuvw]????????*", 1),  # misses guests' devices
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
        ("# NetworkInterfaceBlacklist = m", "=vmnet,vboxnet,virbr,ifb,ve-,vb-,md,mg,mh,mo,mp,ms,mu,mv,mw "),
        ("NetworkInterfaceBlacklist = veth,mh", "=veth,mh,md,mg,mo,mp,ms,mu,mv,mw "),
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


def missed(patterns):
    """Return the devices that none of the shell patterns matches."""
    return [name for name in DEVICES if not any(fnmatchcase(name, pattern) for pattern in patterns)]


def test_advice_and_manual_cover_all_devices(tmp_path):
    place(tmp_path, "run/dhcpcd/pid").touch()
    place(tmp_path, "run/systemd/units/invocation:connman.service").touch()
    advice = " ".join(each.remedy for each in managers.check_dhcp_clients(tmp_path))
    for text in (advice, manual.page("docs/operation/neighbours.md")):
        assert missed(re.findall(r"denyinterfaces ([^'`]+)", text)) == []
        (prefixes,) = re.findall(rf"{managers.CONNMAN_KEY}=([\w,-]+)", text)
        assert missed([f"{prefix}*" for prefix in prefixes.split(",")]) == []
    assert missed(re.findall(r"`(m\w\*)`", manual.page("docs/operation/troubleshoot.md"))) == []


def test_drop_ins_cover_all_devices():
    def settings(file, key):
        return re.search(rf"(?m)^{key}\+?=(.*)", manual.page(f"systemd/{file}"))[1]

    assert missed(settings("00-meshd.network", "Name").split()) == []
    for key in ("unmanaged-devices", "match-device"):
        patterns = settings("meshd.NetworkManager.conf", key).replace("interface-name:", "")
        assert missed(patterns.split(";")) == []


def test_installer_recognises_lookalikes_of_all_devices():
    (pattern,) = re.findall(r"s/\^(.*):connected", manual.page("systemd/install-scripts/load-drop-ins"))
    assert [name for name in DEVICES if not re.fullmatch(pattern, name)] == []
