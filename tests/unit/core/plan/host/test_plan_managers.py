"""What network managers' files say of a device, and what an operator is told to put into them."""

import re
import subprocess
from functools import partial

import pytest

from meshd.core.plan.host import managers
from meshd.core.plan.host.bridges import Nic
from meshd.core.plan.host.managers import IFUPDOWN, NETPLAN, NETWORK_MANAGER, NETWORKD, InterfaceManager
from meshd.features.bridges import managers as files

CONFIGURED = (
    "# This is private data. Do not parse.\nADMIN_STATE=configured\nOPER_STATE=routable\nNETWORK_FILE={}\n"
)
MAC = "02:00:00:00:00:01"


@pytest.mark.parametrize(
    "text, owner",
    [
        (
            CONFIGURED.format("/etc/systemd/network/10-a.network"),
            InterfaceManager(NETWORKD, "/etc/systemd/network/10-a.network"),
        ),
        (
            CONFIGURED.format("/run/systemd/network/10-netplan-eth0.network"),
            InterfaceManager(NETPLAN, "/run/systemd/network/10-netplan-eth0.network"),
        ),
        *(
            (f"ADMIN_STATE={state}\nNETWORK_FILE=f", InterfaceManager(NETWORKD, "f"))
            for state in ("configuring", "failed", "linger")
        ),
        (CONFIGURED.format(""), None),
        ("ADMIN_STATE=unmanaged\nOPER_STATE=carrier\n", None),
        ("ADMIN_STATE=unmanaged\nNETWORK_FILE=/usr/lib/systemd/network/00-meshd.network\n", None),
        ("", None),
    ],
)
def test_networkd_state_file_identifies_the_nics_manager(text, owner):
    assert managers.parse_networkd_state(text) == owner


@pytest.mark.parametrize(
    "text, owner",
    [
        (
            "[device]\nmanaged=true\nconnection-uuid=af3c\nnm-owned=false\n",
            InterfaceManager(NETWORK_MANAGER, "af3c"),
        ),
        (
            "[device]\nmanaged=true\nconnection-uuid=u\nroute-metric-default-effective=101\n",
            InterfaceManager(NETWORK_MANAGER, "u", metric=101),
        ),
        ("[device]\nmanaged=true\n", None),
        ("[device]\nmanaged=false\nconnection-uuid=u\n", None),
        ("", None),
    ],
)
def test_network_manager_state_file_identifies_the_nics_manager(text, owner):
    assert managers.parse_network_manager_state(text) == owner


INTERFACES = """
auto lo eth0
iface lo inet loopback
# iface eth9 inet dhcp
iface eth0 inet dhcp
  iface eth0 inet6 auto
iface br7 inet static
    address 192.0.2.1/24
    bridge_ports eth1 eth2
source /etc/network/interfaces.d/*
source-directory more.d
"""


def test_ifupdown_manages_only_the_devices_in_its_interfaces_file():
    assert managers.parse_ifupdown_config(INTERFACES, "F", "eth0") == InterfaceManager(
        IFUPDOWN, "F", dhcp=True
    )
    assert managers.parse_ifupdown_config(INTERFACES, "F", "br7") == InterfaceManager(IFUPDOWN, "F")
    for other in ("eth", "eth1", "eth9"):
        assert managers.parse_ifupdown_config(INTERFACES, "F", other) is None
    assert managers.ifupdown_creates_bridge(INTERFACES, "br7")
    assert not managers.ifupdown_creates_bridge(INTERFACES, "eth0")
    assert managers.ifupdown_creates_bridge("iface br7 inet manual\n  bridge-ports none", "br7")
    assert not managers.ifupdown_creates_bridge("iface\niface br7 inet manual\n  mtu 9000", "br7")


def test_ifupdown_source_lines_include_each_matching_file_once():
    present = ["/etc/network/interfaces.d/a", "/etc/network/more.d/b", "/etc/network/if-up.d/c"]
    assert managers.ifupdown_included_files(INTERFACES * 2, "/etc/network", present) == present[:2]


def test_manager_files_are_found_by_ifindex_and_by_name(tmp_path):
    def put(path, text):
        (tmp_path / path).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / path).write_text(text)

    nic = Nic("eth0", index=2)
    assert (files.find_interface_manager(nic, tmp_path), files.manager_creating_bridge("br0", tmp_path)) == (
        None,
        None,
    )
    put("etc/network/interfaces", "source interfaces.d/*\n")
    put("etc/network/interfaces.d/x", "iface eth0 inet dhcp\niface br7 inet manual\n  bridge_ports none\n")
    assert files.find_interface_manager(nic, tmp_path) == InterfaceManager(
        IFUPDOWN, "/etc/network/interfaces.d/x", dhcp=True
    )
    assert files.manager_creating_bridge("br7", tmp_path) == InterfaceManager(
        IFUPDOWN, "/etc/network/interfaces.d/x"
    )
    put("run/systemd/netif/links/2", CONFIGURED.format("/etc/systemd/network/a.network"))
    assert files.find_interface_manager(nic, tmp_path).program == NETWORKD
    assert files.find_interface_manager(Nic("eth0", index=3), tmp_path).program == IFUPDOWN
    put("run/NetworkManager/devices/2", "[device]\nmanaged=true\nconnection-uuid=u\n")
    assert files.find_interface_manager(nic, tmp_path) == InterfaceManager(NETWORK_MANAGER, "u")
    put("run/NetworkManager/devices/4", "[device]\nmanaged=true\nconnection-uuid=u\n")
    put("run/NetworkManager/system-connections/Wired connection 1.nmconnection", "")
    assert files.find_interface_manager(nic, tmp_path) == InterfaceManager(NETWORK_MANAGER, "u")
    for watched in ("eth0.nmconnection", "eth0-u.nmconnection"):
        put(f"run/NetworkManager/system-connections/{watched}", "")
        assert files.find_interface_manager(nic, tmp_path).program == NETWORKD, (
            "what NetworkManager watches is whose it was"
        )
        assert files.find_interface_manager(Nic("eth0", index=4), tmp_path) == InterfaceManager(
            NETWORK_MANAGER, "u", watches=True
        )
        (tmp_path / f"run/NetworkManager/system-connections/{watched}").unlink()
    put("etc/systemd/network/5-br0.netdev", "[NetDev]\nName = br0 \nKind=bridge\n")
    put("etc/systemd/network/6-br1.netdev", "[NetDev]\nName=br1\nKind=vlan\n")
    assert files.manager_creating_bridge("br0", tmp_path) == InterfaceManager(
        NETWORKD, "/etc/systemd/network/5-br0.netdev"
    )
    assert files.manager_creating_bridge("br1", tmp_path) is None
    put("run/systemd/network/10-netplan-br1.netdev", "[NetDev]\nName=br1\nKind=bridge\n")
    assert files.manager_creating_bridge("br1", tmp_path) == InterfaceManager(
        NETPLAN, "/run/systemd/network/10-netplan-br1.netdev"
    )
    (tmp_path / "run/NetworkManager/devices/2").write_bytes(b"\xff\xfe[device]\n")
    assert files.find_interface_manager(nic, tmp_path).program == NETWORKD, "what cannot be read says nothing"


@pytest.mark.parametrize(
    "file, first",
    [("50-all.network", "10-"), ("05-eth.network", "00-"), ("10-br0.network", "00-"), ("00-a.network", "0-")],
)
def test_networkd_bridge_files_take_precedence_and_copy_the_nics_settings(file, first, tmp_path):
    owner = InterfaceManager(NETWORKD, str(tmp_path / file))
    (tmp_path / file).write_text(
        "[Match]\nName=*\n\n[Address]\nAddress=192.0.2.1/24\n[Link]\nMTUBytes=9000\n[Network]\nDHCP=no\n"
    )
    told = "\n".join(managers.create_bridge_instructions(owner, "br0", "eth0", MAC))
    assert f">/etc/systemd/network/{first}br0.network" in told
    assert f">/etc/systemd/network/{first}br0-eth0.network" in told
    assert f"{first}br0-eth0.network" < file
    script = told[told.index("{ printf") : told.index("; }")].removeprefix("{ ")
    done = subprocess.run(["sh", "-c", script], capture_output=True, text=True, check=True)
    assert done.stdout == "[Match]\nName=br0\n\n[Address]\nAddress=192.0.2.1/24\n[Network]\nDHCP=no\n"


OWNERS = [InterfaceManager(program, "/etc/x") for program in (NETWORKD, NETWORK_MANAGER, NETPLAN, IFUPDOWN)]


@pytest.mark.parametrize("owner", OWNERS, ids=lambda owner: owner.program)
def test_advice_for_every_manager_is_valid_shell(owner):
    told = [*managers.add_port_instructions(owner, "br0", "eth0"), *managers.unmanage_commands(owner, "br0")]
    if owner.program != IFUPDOWN:
        told += managers.create_bridge_instructions(owner, "br0", "eth0", MAC)
    assert all("\n" not in line for line in told)
    commands = [line for line in told if line.startswith(("printf", "{", "nmcli", "netplan", "networkctl"))]
    assert commands
    for line in commands:
        assert subprocess.run(["sh", "-n", "-c", line], check=False).returncode == 0, line


def test_advice_for_unmanaged_bridge_adds_the_port_with_ip_link():
    assert managers.add_port_instructions(None, "virbr0", "eth0")[0].startswith(
        "add the port with: ip link set eth0 master virbr0"
    )


@pytest.mark.parametrize(
    ("program", "last"),
    [
        (NETWORKD, "networkctl reload"),
        (NETWORK_MANAGER, "nmcli connection up br0-eth0"),
        (NETPLAN, "add eth0 to bridges: br0: interfaces: in /etc/netplan, then netplan try"),
        (IFUPDOWN, "add eth0 to bridge_ports of iface br0 in f, then ifdown br0; ifup br0"),
    ],
)
def test_advice_for_managed_bridge_adds_the_port_through_its_manager(program, last):
    assert managers.add_port_instructions(InterfaceManager(program, "f"), "br0", "eth0")[-1] == last


@pytest.mark.parametrize("program", [NETWORKD, NETWORK_MANAGER, NETPLAN])
def test_managed_bridge_replaces_meshds_bridge_and_keeps_the_nics_mac_and_metric(program):
    _, first, *others = managers.create_bridge_instructions(
        InterfaceManager(program, "f", metric=101), "br0", "eth0", MAC
    )
    assert (first, MAC in others[0], "metric:101" in others[1]) == (
        "meshctl bridge rm br0",
        True,
        program == NETWORK_MANAGER,
    )


def test_advice_mentions_file_nic_and_dhcp_lease_only_if_they_exist():
    assert [managers.describe_manager(owner, "eth0") for owner in (InterfaceManager(NETPLAN), InterfaceManager(NETPLAN, "f"), InterfaceManager(NETWORK_MANAGER, "u"))] == [
        "netplan manages eth0", "netplan (f) manages eth0", "NetworkManager (connection u) manages eth0",
    ]  # fmt: skip
    assert managers.unmanage_commands(InterfaceManager(NETWORK_MANAGER), "br0")[0] == (
        r"printf '[keyfile]\nunmanaged-devices+=interface-name:br0\n' >/etc/NetworkManager/conf.d/meshd-br0.conf"
    )
    for dhcp in (False, True):
        assert (
            "DHCP lease"
            in managers.ifupdown_boot_advice(InterfaceManager(IFUPDOWN, "f", dhcp), "br0", "eth0")
        ) == dhcp


def test_networkd_bridge_and_port_files_sort_before_the_nics_file():
    told = managers.create_bridge_instructions(
        InterfaceManager(NETWORKD, "/etc/10-br0-port.network"), "br0", "eth0", MAC
    )
    assert [line.rpartition("/")[2] for line in told[2:]] == [
        "00-br0.netdev",
        "00-br0.network",
        "00-br0-eth0.network",
        "networkctl reload",
    ]


def test_advice_moves_the_nic_before_it_activates_the_bridge():
    assert managers.create_bridge_instructions(InterfaceManager(NETWORK_MANAGER, "u"), "br0", "eth0", MAC)[
        4:
    ] == [
        "nmcli connection add type ethernet con-name br0-eth0 ifname eth0 master br0",
        "nmcli connection modify u connection.autoconnect no",
        "nmcli connection up br0-eth0",
        "nmcli connection modify br0 connection.autoconnect yes",
    ]
    assert managers.create_bridge_instructions(InterfaceManager(NETPLAN), "br0", "eth0", MAC)[3:] == [
        "move addresses, dhcp4, dhcp6, routes and nameservers of eth0 below bridges: br0: in /etc/netplan",
        "netplan try",
    ]


@pytest.mark.parametrize(
    ("advice", "program", "lines"),
    [
        (
            managers.add_port_instructions,
            NETWORKD,
            [
                r"printf '[Match]\nName=eth0\n\n[Network]\nBridge=br0\n' >/etc/systemd/network/00-br0-eth0.network",
                "networkctl reload",
            ],
        ),
        (
            managers.add_port_instructions,
            NETWORK_MANAGER,
            [
                "nmcli connection add type ethernet con-name br0-eth0 ifname eth0 master br0 connection.autoconnect-priority 1",
                "nmcli connection up br0-eth0",
            ],
        ),
        (
            managers.unmanage_commands,
            NETWORKD,
            [
                r"printf '[Match]\nName=br0\n\n[Link]\nUnmanaged=yes\n' >/etc/systemd/network/00-br0.network",
                "networkctl reload",
            ],
        ),
        (
            managers.unmanage_commands,
            NETWORK_MANAGER,
            [
                r"printf '[keyfile]\nunmanaged-devices+=interface-name:br0;interface-name:eth0\n' >/etc/NetworkManager/conf.d/meshd-br0-eth0.conf",
                "nmcli general reload",
            ],
        ),
    ],
)
def test_advice_writes_a_setting_and_then_applies_it(advice, program, lines):
    assert advice(InterfaceManager(program), "br0", "eth0") == lines


ODD_BRIDGE, ODD_CARD = "b'r;$x\\n", 'e"&(%s)*'


def run_recipe(lines, folder):
    """Run a recipe's commands in ``folder``, with programs that print their arguments, one a line."""
    programs = ("meshctl", "netplan", "nmcli", "networkctl")
    script = [f"{name}() {{ printf '%s\\n' \"$@\"; }}" for name in programs]
    script.append("""xargs() { cat >/dev/null; printf '%s\\n' "$@"; }""")
    script += [line for line in lines if line.startswith((*programs, "printf", "{"))]
    local = re.sub(r"/etc/(systemd/network|NetworkManager/conf\.d)/", "", "\n".join(script))
    assert "/etc" not in local
    return subprocess.check_output(["sh", "-ec", local], cwd=folder, text=True).splitlines()


def test_dot_in_bridge_name_is_escaped_in_netplan_keys(tmp_path):
    words = run_recipe(
        managers.create_bridge_instructions(InterfaceManager(NETPLAN), "br0.10", "eth0.10", MAC), tmp_path
    )
    assert words == [
        *("bridge", "rm", "br0.10"),
        *("set", r"bridges.br0\.10.interfaces=[eth0.10]"),
        *("set", rf"bridges.br0\.10.macaddress={MAC}", "try"),
    ]


def test_names_with_shell_characters_reach_netplan_and_nmcli_as_single_arguments(tmp_path):
    words = run_recipe(
        managers.create_bridge_instructions(InterfaceManager(NETPLAN), ODD_BRIDGE, ODD_CARD, MAC), tmp_path
    )
    assert words == [
        *("bridge", "rm", ODD_BRIDGE),
        *("set", f"bridges.{ODD_BRIDGE}.interfaces=[{ODD_CARD}]"),
        *("set", f"bridges.{ODD_BRIDGE}.macaddress={MAC}", "try"),
    ]
    owner = InterfaceManager(NETWORK_MANAGER, "Wired connection 1")
    for recipe in (
        lambda *names: managers.create_bridge_instructions(owner, *names, MAC),
        partial(managers.add_port_instructions, owner),
    ):
        plain = run_recipe(recipe("BR", "NIC"), tmp_path)
        expected = [word.replace("BR", ODD_BRIDGE).replace("NIC", ODD_CARD) for word in plain]
        assert run_recipe(recipe(ODD_BRIDGE, ODD_CARD), tmp_path) == expected
    assert owner.file in run_recipe(managers.create_bridge_instructions(owner, "BR", "NIC", MAC), tmp_path)


def test_names_with_shell_characters_are_written_to_manager_files_unchanged(tmp_path):
    (tmp_path / "my lan.network").write_text("[Network]\nDHCP=yes\n")
    owner, names = InterfaceManager(NETWORKD, "my lan.network"), (ODD_BRIDGE, ODD_CARD)
    run_recipe(managers.create_bridge_instructions(owner, *names, MAC), tmp_path)
    run_recipe(
        [
            *managers.unmanage_commands(owner, *names),
            *managers.unmanage_commands(InterfaceManager(NETWORK_MANAGER), ODD_BRIDGE),
        ],
        tmp_path,
    )
    assert {file.name: file.read_text() for file in tmp_path.iterdir() if file.name != owner.file} == {
        f"10-{ODD_BRIDGE}.netdev": f"[NetDev]\nName={ODD_BRIDGE}\nKind=bridge\nMACAddress={MAC}\n",
        f"10-{ODD_BRIDGE}.network": f"[Match]\nName={ODD_BRIDGE}\n\n[Network]\nDHCP=yes\n",
        f"10-{ODD_BRIDGE}-{ODD_CARD}.network": f"[Match]\nName={ODD_CARD}\n\n[Network]\nBridge={ODD_BRIDGE}\n",
        f"00-{ODD_BRIDGE}.network": f"[Match]\nName={ODD_BRIDGE}\n\n[Link]\nUnmanaged=yes\n",
        f"meshd-{ODD_BRIDGE}.conf": f"[keyfile]\nunmanaged-devices+=interface-name:{ODD_BRIDGE}\n",
    }
