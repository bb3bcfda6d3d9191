"""docs/guides/guests.md as printed, with Debian's libvirt and QEMU on booted hosts.

Run it with -s for the figures. MESHD_MIGRATIONS sets another number of migrations."""

import os
import re
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from itertools import pairwise

import pytest

from meshctl.client import ANSWER_S
from meshctl.lab import wires
from tests.real.rigs import libvirt
from tests.real.rigs.booted import BootedLan, wait_for
from tests.real.rigs.bootedmesh import (
    NETWORK,
    UNIT_S,
    VERSION,
    ask,
    form,
    knows,
    start_wireguard_go,
    wait_ready,
)
from tests.real.rigs.libvirt import GUEST_S, echoes, inside
from tests.support import manual, sockets
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.timeout(2400)]

GUIDE = manual.page("docs/guides/guests.md")
CREATE, START, PING, TAP, ATTACH, DETACH, DELETE_TAP, MIGRATE = (step.line for step in manual.steps(GUIDE))
RESTART, QEMU = manual.example(GUIDE, "try-restart"), manual.example(GUIDE, "qemu-system")
INTERFACE, METADATA = manual.example(GUIDE, "<interface"), manual.example(GUIDE, "<metadata")
SYSTEM = f"-display none -kernel {libvirt.KERNEL} -initrd {libvirt.INITRD} -append '{libvirt.ARGUMENTS}'"
QEMU_LINE = QEMU.replace("-drive file=vm2.qcow2", SYSTEM).strip()
IPV6_OPTION, IPV6_IN_GUEST = manual.example(GUIDE, "--ip fd00"), manual.example(GUIDE, "ip address add")
QEMU_UNIT = manual.example(GUIDE, "ExecStopPost")
NOTE = manual.page("docs/internals/libvirt.md")
HOT_PLUGGED = manual.example(NOTE, "managed='no'")
HOOK = "/etc/libvirt/hooks/qemu.d/meshd"
PLAIN_INTERFACE = "<interface type='ethernet'><model type='virtio'/></interface>"
MAC = "52:54:00:00:00:02"
# Keeps network-online.target, and so meshd, waiting until the test creates a file.
SLOW_NETWORK = """[Unit]
Before=network-online.target
ConditionPathExists=/root/slow
[Service]
Type=oneshot
ExecStart=timeout 600 sh -c 'while [ -e /root/slow ]; do sleep 0.2; done'
[Install]
WantedBy=network-online.target
"""
MIGRATIONS = int(os.environ.get("MESHD_MIGRATIONS", "20"))
OTHER_HOOK = '#!/bin/sh\necho "$1 $2" >>/root/other-hook\n'


@pytest.fixture(scope="module")
def lan(packages, tmp_path_factory):
    initrd = libvirt.build_initrd(tmp_path_factory.mktemp("guest"))

    def prepare(host):
        libvirt.prepare(host, initrd)
        host.write("/etc/libvirt/hooks/qemu", OTHER_HOOK, 0o755)

    made = BootedLan(3, libvirt.PACKAGES, prepare)
    try:
        form(made, packages[VERSION])
        libvirt.allow_ssh(made.hosts)
        made.hosts[0].sh(CREATE)
        for host in made.hosts:
            host.sh(RESTART)
            wait_for("the network", lambda host=host: knows(host, "vms"), UNIT_S)
        yield made
    finally:
        made.remove()


@pytest.fixture
def stack(lan):
    with ExitStack() as made:
        yield made
    for host in lan.hosts:
        host.sh(
            "for guest in $(virsh list --all --name); do virsh destroy $guest || :; virsh undefine --managed-save $guest || :; done"
        )
    for host in lan.hosts:
        wait_for("the endpoints' end", lambda host=host: ask(host, "endpoint", "ls") == [], UNIT_S)


def container(stack, lan, network="vms", name="web"):
    """Attach a namespace on the third host, which runs no guest. Return the namespace."""
    host = lan.hosts[2]
    ns = wires.make_container(lan.id, name)
    stack.callback(wires.ip, "netns", "delete", ns)
    holder = stack.enter_context(
        subprocess.Popen(
            [
                "ip",
                "netns",
                "exec",
                ns,
                "nsenter",
                f"--pid={host.path('/proc/1/ns/pid')}",
                "sh",
                "-c",
                "echo $$; read _",
            ],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
    )
    host.sh(f"meshctl attach {network} --pid {holder.stdout.readline().strip()} --name {name}")
    stack.callback(host.sh, f"meshctl detach {network} --endpoint {name}")
    stack.enter_context(closing(sockets.Server(ns, name)))
    return ns


def endpoint(host, name):
    return ask(host, "endpoint", "inspect", name) or {}


def address(host, name):
    return endpoint(host, name)["ips"][0].partition("/")[0]


def interface_with(line):
    return INTERFACE.replace("<model", f"{line}<model")


def refusal(host, name):
    """Start a guest that must not start, and return the error."""
    done = host.run("virsh", "start", name, check=False)
    assert done.returncode, f"{name} has started"
    return done.stderr


def boot(host):
    host.clear_network()
    host.boot()
    wait_ready(host)


def running(host, options=""):
    return {*host.sh(f"virsh list --name {options}").split()}


@contextmanager
def replaced(host, path, script):
    """Replace one of a host's programs."""
    host.sh(f"cp -a {path} /root/original")
    host.write(path, script, 0o755)
    try:
        yield
    finally:
        host.sh(f"cp -a /root/original {path}")


@contextmanager
def longest_silence(ns, ip, silences):
    """Ping every 10 ms, and append the longest pause between the replies."""
    command = ["ip", "netns", "exec", ns, "ping", "-nD", "-i", "0.01", "-w", str(GUEST_S), ip]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, pipesize=1 << 20) as ping:
        try:
            yield
            time.sleep(0.5)
        finally:
            ping.terminate()
        times = [float(each) for each in re.findall(r"(?m)^\[([\d.]+)\] 64 bytes", ping.stdout.read())]
    silences.append(max(later - earlier for earlier, later in pairwise(times)))


def test_guest_gets_its_configuration_and_keeps_its_address_over_restarts(lan, stack):
    first, second, third = lan.hosts
    web = container(stack, lan)
    stack.enter_context(closing(sockets.Server(lan.hosts[1].ns, "outside")))
    libvirt.define(first, "vm1", INTERFACE, METADATA)
    libvirt.define(first, "other", PLAIN_INTERFACE)
    first.sh(f"virsh start other; {START}")
    ip = address(first, "vm1")
    calls = f"for to in web {second.address}; do (echo; sleep 2) | nc $to 8000; done"
    said = inside(web, ip, f"cat /sys/class/net/eth0/mtu; {calls}")
    assert said.split() == ["1450", "web", ip, "outside", first.address]
    second.sh(PING)
    assert (endpoint(third, "vm1")["labels"], endpoint(third, "other")) == ({"role": "db"}, {})
    assert {"vm1 started", "other started"} <= {*first.sh("cat /root/other-hook").splitlines()}

    with sockets.connect(web, ip, libvirt.ECHO_PORT) as connection:
        first.sh("systemctl stop meshd; systemctl restart libvirtd; virsh list")
        assert echoes(connection)
        first.sh("systemctl start meshd")
        assert echoes(connection)
    for restart in ("virsh managedsave vm1", "virsh destroy vm1"):
        first.sh(f"{restart}; meshctl run vms -- true; {START}")
        assert inside(web, ip, "echo up") == "up\n"
    first.sh("virsh autostart vm1; virsh destroy other")
    first.pull_the_plug()
    boot(first)
    wait_for("the guest", lambda: "vm1" in running(first), GUEST_S)
    assert inside(web, ip, "echo up") == "up\n"
    assert "all is well" in first.sh("meshctl status")


def test_saved_guest_is_restored_on_another_host_only_with_its_address(lan, stack):
    first, second, third = lan.hosts
    web = container(stack, lan)
    libvirt.define(first, "vm1", INTERFACE)
    first.sh(START)
    ip = address(first, "vm1")
    inside(web, ip, "touch /in-memory")
    first.sh("virsh save vm1 /root/vm1.saved")
    second.put(first.root / "root/vm1.saved", "/root/vm1.saved")
    wait_for("the endpoint's end", lambda: not endpoint(third, "vm1"), UNIT_S)

    third.sh(f"meshctl attach vms --host --ip {ip}")
    stack.callback(third.sh, "meshctl detach vms --host")
    assert (
        f"cannot keep its address {ip}"
        in second.run("virsh", "restore", "/root/vm1.saved", check=False).stderr
    )
    assert running(second) == set()
    third.sh("meshctl detach vms --host")
    second.sh("virsh restore /root/vm1.saved")
    assert inside(web, ip, "ls /in-memory") == "/in-memory\n"
    assert "all is well" in second.sh("meshctl status")


def test_name_of_a_guest_has_an_ipv6_address_only_if_the_user_sets_one(lan, stack):
    first, second, _ = lan.hosts
    first.sh("meshctl network create dual --subnet 10.77.0.0/24 --subnet fd00:1::/64")
    wait_for("the network", lambda: all(knows(host, "dual") for host in lan.hosts), UNIT_S)
    web = container(stack, lan, "dual")
    interface = INTERFACE.replace("vms", "dual")
    libvirt.define(first, "vm1", interface)
    options = f"<metadata><guest xmlns='urn:meshd'>{IPV6_OPTION.replace('vms', 'dual')}</guest></metadata>"
    libvirt.define(first, "vm2", interface, options)
    first.sh(f"{START}; virsh start vm2")
    inside(web, address(first, "vm1"), "true")
    inside(web, address(first, "vm2"), IPV6_IN_GUEST.strip())
    assert f"({address(first, 'vm1')})" in second.sh(PING.replace("vms", "dual"))
    wait_for(
        "IPv6",
        lambda: "fd00:1::100" in second.sh(PING.replace("vms", "dual").replace("vm1", "vm2"), check=False),
        UNIT_S,
    )
    with sockets.connect(web, "fd00:1::100", libvirt.ECHO_PORT, seconds=UNIT_S) as connection:
        assert echoes(connection)


def test_guest_resolves_the_names_of_both_its_networks_and_its_namesake_does_not(lan, stack):
    first = lan.hosts[0]
    first.sh("meshctl network create back --internal")
    wait_for("the network", lambda: all(knows(host, "back") for host in lan.hosts), UNIT_S)
    container(stack, lan, "back", "db")
    web = container(stack, lan)
    names = "".join(f"<attach network='{network}'>--name vm</attach>" for network in ("vms", "back"))
    libvirt.define(
        first,
        "both",
        INTERFACE + INTERFACE.replace("vms", "back"),
        f"<metadata><guest xmlns='urn:meshd'>{names}</guest></metadata>",
    )
    libvirt.define(first, "single", INTERFACE, METADATA.replace("--label role=db --alias db", "--name vm"))
    resolved, known = {}, set()
    for name in ("both", "single"):
        first.sh(f"virsh start {name}")
        (ip,) = {
            each["ips"][0]
            for each in ask(first, "endpoint", "ls")
            if (each["name"], each["network"]) == ("vm", "vms")
        } - known
        known.add(ip)
        script = "for name in web db; do nslookup -type=a $name.mesh.internal >/dev/null && echo $name; done"
        resolved[name] = inside(web, ip.partition("/")[0], script).split()
    assert resolved == {"both": ["web", "db"], "single": ["web"]}


def test_guest_never_runs_with_a_tap_that_leads_into_the_host(lan, stack):
    first = lan.hosts[0]
    libvirt.define(first, "vm1", INTERFACE.replace("vms", "typo"))
    assert "no network 'typo'" in first.run("virsh", "start", "vm1", check=False).stderr
    libvirt.define(first, "vm2", INTERFACE)
    first.sh("virsh start vm2")
    first.write("/root/nic.xml", INTERFACE)
    first.sh("virsh attach-device vm2 /root/nic.xml")
    tap = re.findall(r"vnet\d+", first.sh("virsh domiflist vm2"))[1]
    with promise("a tap that is not attached passes nothing"):
        assert first.sh(f"ip link show {tap} up").strip() == ""


def test_interface_is_hot_plugged_on_a_network_that_no_guest_has_used(lan, stack):
    first = lan.hosts[0]
    libvirt.define(first, "vm2", "")
    first.write("/root/nic.xml", HOT_PLUGGED)
    stack.callback(first.sh, DELETE_TAP)
    first.sh(f"virsh start vm2; {TAP}; {ATTACH.replace('vms', NETWORK)}")
    first.sh("virsh attach-device vm2 /root/nic.xml")
    assert "LOWER_UP" in first.sh("ip link show tap0")
    assert endpoint(first, "vm2")["mac"] == MAC


def test_xml_that_would_have_no_effect_keeps_the_guest_from_starting(lan, stack):
    first = lan.hosts[0]
    libvirt.define(first, "vm1", INTERFACE)
    first.sh(f"{START}; virsh destroy vm1; virsh undefine vm1")  # the network's script exists now
    for interface, metadata, error in [
        (interface_with("<filterref filter='clean-traffic'/>"), "", "filter with meshctl policy"),
        (interface_with("<bandwidth><outbound average='9'/></bandwidth>"), "", "only <inbound>"),
        (interface_with("<source><ip address='192.0.2.9' prefix='24'/></source>"), "", "in <source>"),
        (interface_with("<target dev='tap0' managed='no'/>"), "", "not support managed='no'"),
        (interface_with("<guest dev='eth7'/>"), "", "not support <guest>"),
        (INTERFACE.replace("type='ethernet'", "type='ethernet' trustGuestRxFilters='yes'"), "", "own MAC"),
        (INTERFACE.replace("/run/", "/var/run/"), "", "spell it"),
        (INTERFACE.replace("/run/libvirt/meshd/vms", HOOK), "", "spell it"),
        (INTERFACE, METADATA.replace("urn:meshd", "urn:mesdh"), "urn:mesdh"),
        (INTERFACE, METADATA.replace("guest", "gest"), "<gest"),
        (INTERFACE, METADATA.replace("</guest>", "<attach network='vms'/></guest>"), "second <attach>"),
        (PLAIN_INTERFACE, METADATA, "no interface is on it"),
    ]:
        libvirt.define(first, "vm1", interface, metadata)
        assert error in refusal(first, "vm1")
        first.sh("virsh undefine vm1")


def test_xml_that_meshd_allows_takes_effect(lan, stack):
    first = lan.hosts[0]
    web = container(stack, lan)
    lines = "<target dev='tap7'/><mtu size='1400'/>"
    theirs = "<backup xmlns='urn:other'><attach disk='vda'/></backup></metadata>"
    interfaces = interface_with(f"<mac address='{MAC}'/>{lines}") + interface_with("<link state='down'/>")
    libvirt.define(
        first, "vm1", interfaces, METADATA.replace("</metadata>", theirs).replace("--publish 2222:22", "")
    )
    first.sh(START)
    both = {each["mac"]: each for each in ask(first, "endpoint", "ls") if each["name"] == "vm1"}
    assert [each["labels"] for each in both.values()] == [{"role": "db"}] * 2
    carrier = "ip link set eth1 up; cat /sys/class/net/eth1/carrier"
    assert inside(web, both[MAC]["ips"][0].partition("/")[0], carrier) == "0\n"
    assert "mtu 1400" in first.sh("ip link show tap7")


def test_running_guest_with_refused_xml_still_migrates(lan, stack):
    first, second, _ = lan.hosts
    web = container(stack, lan)
    libvirt.define(first, "vm1", INTERFACE)
    first.sh(START)
    ip = address(first, "vm1")
    inside(web, ip, "true")
    # libvirt calls no hook for this, so the guest is now like one that 0.2.2314 has started.
    first.sh(
        """virsh metadata vm1 urn:mesdh --key m --set "<guest><attach network='vms'/></guest>" --live --config"""
    )
    first.sh(f"{MIGRATE} --persistent")
    assert inside(web, ip, "echo up") == "up\n"
    assert "guest vm1 will not start again" in second.sh("journalctl --boot --priority=warning")
    second.sh("virsh destroy vm1; virsh undefine vm1")
    first.sh(MIGRATE.replace("--live", "--offline --persistent"))
    assert "urn:mesdh" in refusal(second, "vm1")


@pytest.mark.parametrize("fault", ["exit 1", "exec /missing", "exec sleep 100"])
def test_broken_meshctl_stops_no_other_guest(lan, stack, fault):
    first = lan.hosts[0]
    copy = f"<metadata><old xmlns='urn:other'><![CDATA[{INTERFACE}]]></old></metadata>"
    libvirt.define(
        first, "other", PLAIN_INTERFACE, f"<description><![CDATA[{INTERFACE}]]></description>{copy}"
    )
    with replaced(first, "/usr/bin/meshctl", f"#!/bin/sh\n{fault}\n"):
        first.sh("virsh start other; systemctl restart libvirtd")
        assert running(first) == {"other"}


def test_stopped_daemon_stops_only_its_own_guests(lan, stack):
    first = lan.hosts[0]
    libvirt.define(first, "vm1", INTERFACE)
    libvirt.define(first, "other", PLAIN_INTERFACE, "<title>not on meshd</title>")
    stack.callback(first.sh, "systemctl start meshd")
    first.sh(
        "virsh autostart vm1; systemctl stop meshd.socket meshd-cni.socket meshd-docker.socket meshd-dns.socket meshd"
    )
    assert "systemctl start meshd" in refusal(first, "vm1")
    first.sh("virsh start other; virsh managedsave other; virsh start other")
    assert running(first) == {"other"}


def test_host_with_selinux_runs_no_hook_until_it_is_enabled(lan, stack):
    first = lan.hosts[0]
    reinstall = "dpkg --install /root/meshd.deb"
    folder = HOOK.rpartition("/")[0]
    stack.callback(first.sh, f"rm -f /etc/selinux/config {HOOK}-local; chmod a+x {HOOK}; {RESTART}")
    libvirt.define(first, "other", PLAIN_INTERFACE)
    first.write("/etc/selinux/config", "")
    with ExitStack() as denial:
        first.sh(f"mount --bind -o noexec {folder} {folder}; rm -rf /run/libvirt/meshd")
        denial.callback(first.sh, f"umount {folder}")
        assert "Permission denied" in refusal(first, "other")
        first.sh(f"{reinstall}; virsh start other; {RESTART}")
        assert running(first) == {"other"}

    libvirt.define(first, "vm1", INTERFACE)
    assert "/run/libvirt/meshd/vms" in refusal(first, "vm1")
    first.sh(f"meshctl libvirt enable; {RESTART}\n{START}")
    assert endpoint(first, "vm1")["host"] == first.name

    # After 0.2.2314, the package's hook is active. An upgrade keeps the host's guests working.
    first.sh(f"virsh destroy vm1; rm {HOOK}-local; chmod a+x {HOOK}; {reinstall}; {START}")
    assert first.sh(f"find {folder} -type f -executable") == f"{HOOK}-local\n"


@pytest.mark.parametrize("stopped_by", ["libvirt-guests", "scope", "service"])
def test_guest_that_shut_down_with_its_host_starts_elsewhere(lan, stack, stopped_by):
    first, second, _ = lan.hosts
    for host in (first, second):
        libvirt.define(host, "vm1", interface_with(f"<mac address='{MAC}'/>"))
    if stopped_by == "service":
        service = f"ExecStartPre={TAP}\nExecStartPre={ATTACH}\nExecStart={QEMU_LINE}\nExecStop=sleep 3\n"
        first.write("/etc/systemd/system/vm2.service", f"{QEMU_UNIT}\n{service}")
        first.sh("systemctl start vm2")
    elif stopped_by == "scope":
        first.sh(f"systemctl stop libvirt-guests; {START}")
        scope = first.sh("systemctl list-units --plain --no-legend 'machine-qemu*'").split()[0]
        # This unit keeps the guest running for the first seconds of the shutdown.
        delay = f"[Unit]\nAfter={scope}\n[Service]\nRemainAfterExit=yes\nExecStop=sleep 3\n"
        first.write("/etc/systemd/system/delay.service", delay)
        first.sh("systemctl start delay")
    else:
        first.write("/etc/default/libvirt-guests", "ON_SHUTDOWN=suspend\n")
        first.sh(f"systemctl start libvirt-guests; {START}")
    wait_for("the endpoint", lambda: ask(second, "endpoint", "ls"), UNIT_S)
    stack.callback(boot, first)
    first.power_off()
    wait_for("the endpoint's end", lambda: ask(second, "endpoint", "ls") == [], UNIT_S)
    second.sh(START)
    assert endpoint(second, "vm1")["mac"] == MAC


def test_autostarted_guest_survives_a_slow_boot_and_holds_up_no_other(lan, stack):
    first = lan.hosts[0]
    web = container(stack, lan)
    for name, interface in {"vm1": INTERFACE, "other": PLAIN_INTERFACE, "manual": INTERFACE}.items():
        libvirt.define(first, name, interface)
    first.write("/etc/systemd/system/slow.service", SLOW_NETWORK)
    first.sh("virsh autostart vm1; virsh autostart other; systemctl enable slow; touch /root/slow")
    first.power_off()
    with ThreadPoolExecutor() as pool:
        booted = pool.submit(boot, first)
        try:
            wait_for("the other guest", lambda: "other" in first.sh("virsh list", check=False), GUEST_S)
            by_hand = pool.submit(first.sh, "virsh start manual")
            time.sleep(ANSWER_S + 5)
            assert first.sh("systemctl is-active meshd", check=False) == "inactive\n"
        finally:
            (first.root / "root/slow").unlink()
        booted.result()
        by_hand.result()
    # A guest is listed as paused while its hook attaches it.
    wait_for("the guests", lambda: running(first, "--state-running") == {"vm1", "other", "manual"}, GUEST_S)
    assert inside(web, address(first, "vm1"), "echo up") == "up\n"


@pytest.mark.parametrize("network", ["vms", "safe"])
def test_connection_survives_twenty_migrations(lan, stack, network):
    here, there, _ = lan.hosts
    if network == "safe":
        for host in lan.hosts:
            start_wireguard_go(host)
        here.sh("meshctl network create safe --encrypted")
        wait_for("the network", lambda: all(knows(host, network) for host in lan.hosts), UNIT_S)
    web = container(stack, lan, network)
    libvirt.define(here, "vm1", INTERFACE.replace("vms", network))
    here.sh(START)
    ip = address(here, "vm1")
    inside(web, ip, "true")
    connection = stack.enter_context(sockets.connect(web, ip, libvirt.ECHO_PORT, seconds=UNIT_S))
    silences, pauses = [], []
    for _ in range(MIGRATIONS):
        with longest_silence(web, ip, silences):
            assert echoes(connection)
            here.sh(MIGRATE.replace("host2", there.name))
            assert echoes(connection)
        pauses.append(
            int(re.search(r"Total downtime: +(\d+)", there.sh("virsh domjobinfo --completed vm1"))[1]) / 1000
        )
        assert endpoint(there, "vm1")["host"] == there.name
        here, there = there, here
    assert inside(web, ip, "(echo; sleep 2) | nc web 8000").split() == ["web", ip]
    added = [silence - pause for silence, pause in zip(silences, pauses, strict=True)]
    for what, times in (("silence", silences), ("QEMU's pause", pauses), ("difference", added)):
        print(f"{network}: {what}: median {statistics.median(times):.2f} s, longest {max(times):.2f} s")


def test_guest_stays_connected_if_its_migration_fails_and_no_copy_takes_its_address(lan, stack):
    first, second, _ = lan.hosts
    web = container(stack, lan)
    libvirt.define(first, "vm1", INTERFACE)
    first.sh(START)
    ip, mac = address(first, "vm1"), endpoint(first, "vm1")["mac"]
    inside(web, ip, "true")
    connection = stack.enter_context(sockets.connect(web, ip, libvirt.ECHO_PORT))

    first.sh("virsh migrate-setspeed vm1 1")
    with subprocess.Popen(first.argv("sh", "-c", MIGRATE), stderr=subprocess.DEVNULL) as migration:
        wait_for("the transfer", lambda: "Data processed" in first.sh("virsh domjobinfo vm1"), GUEST_S)
        assert echoes(connection)
        first.sh("virsh domjobabort vm1")
    assert migration.returncode
    assert echoes(connection)
    first.sh("virsh migrate-setspeed vm1 10000")

    second.sh("meshctl drain")
    assert "draining" in first.run("sh", "-c", MIGRATE, check=False).stderr
    second.sh("meshctl undrain")
    assert echoes(connection)

    libvirt.define(second, "copy", INTERFACE.replace("<model", f"<mac address='{mac}'/><model"))
    first.sh(
        f"{MIGRATE.replace('--live', '--offline --persistent')}"
    )  # the hook sees this as a migration too
    for name in ("copy", "vm1"):
        with promise("a copy of a guest does not take its address"):
            assert "give it another MAC" in second.run("virsh", "start", name, check=False).stderr
    assert echoes(connection)

    first.sh(f"virsh suspend vm1; {MIGRATE}")
    wait_for("the paused guest's endpoint", lambda: endpoint(first, "vm1").get("host") == second.name, UNIT_S)
    second.sh("virsh resume vm1")
    assert echoes(connection)


def test_plain_qemu(lan, stack):
    first = lan.hosts[0]
    web = container(stack, lan)
    first.sh(f"{TAP}; {ATTACH}")
    assert endpoint(first, "vm2")["readiness"] == "unhealthy"
    first.sh(f"systemd-run --unit qemu {QEMU_LINE}")
    wait_for("the guest's state", lambda: endpoint(first, "vm2")["readiness"] == "ready", UNIT_S)
    ip = address(first, "vm2")
    assert inside(web, ip, "(echo; sleep 2) | nc web 8000").split() == ["web", ip]
    first.sh("systemctl stop qemu")
    wait_for("the guest's end", lambda: endpoint(first, "vm2")["readiness"] == "unhealthy", UNIT_S)
    first.sh(f"{DETACH}; {DELETE_TAP}")


def test_trace_finds_no_fault_while_a_guest_calls_a_service(lan, stack):
    first, _, third = lan.hosts
    web = container(stack, lan, name="backend")
    third.sh("meshctl service create vms backend --port 80:8000")
    stack.callback(third.sh, "meshctl service rm backend")
    first.sh("meshctl attach vms --host")
    stack.callback(first.sh, "meshctl detach vms --host")
    libvirt.define(first, "vm1", INTERFACE, METADATA)
    first.sh(START)
    ip = address(first, "vm1")
    calls = "for _ in $(seq 600); do (echo; sleep 0.3) | nc backend 80; done"
    inside(web, ip, f"({calls}) </dev/null >/answers 2>&1 &\ntrue")
    wait_for("the service's answer", lambda: f"backend {ip}" in inside(web, ip, "cat /answers"), UNIT_S)
    for host in lan.hosts:
        said = host.run("meshctl", "trace", "vm1", "backend", "--port", "80", check=False).stdout
        assert "partly: nothing wrong was found up to service backend port 80, but no reply" in said
        assert "meshd cannot send from inside a virtual machine" in said
    assert "fine: backend reaches vm1" in third.sh(f"meshctl trace backend vm1 --port {libvirt.ECHO_PORT}")
