"""Stand-ins for virtual machines in a lab: a namespace is the guest, and a veth on the host is its tap."""

import itertools
import json
import subprocess
from contextlib import closing
from ipaddress import ip_network

from meshctl.lab import wires
from meshctl.lab.host import SETTLE_S, wait_for
from tests.support.sockets import Server, socket_in

_numbers = itertools.count(1)
LEASE_VARIABLES = ("ip", "mask", "router", "dns", "domain", "mtu", "staticroutes", "lease")


class Guest:
    """A guest that answers on port 8000. A bridge in a second namespace connects it to the tap that is in use."""

    def __init__(self, lab, stack, mac=""):
        number = self._number = next(_numbers)
        self.name = f"vm{number}"
        self.mac = mac or f"52:54:00:00:00:{number:02x}"
        self.ns, self._hypervisor = lab.container(self.name), lab.container(f"{self.name}h")
        self._script = lab.hosts[0].dir / "print-lease"
        self._stack = stack
        self.host = self.tap = self.endpoint = None
        quiet = {"ipv6/conf/default/disable_ipv6": "1", "ipv6/conf/all/disable_ipv6": "1"}
        wires.set_sysctls(self._hypervisor, quiet)
        wires.batch(self._hypervisor, [
            "link add wire up type bridge mcast_snooping 0 ageing_time 0 group_fwd_mask 0xfff8",
            f"link add nic master wire up type veth peer name eth0 address {self.mac} netns {self.ns}",
        ])  # fmt: skip
        wires.set_sysctls(
            self.ns, {"ipv6/conf/eth0/router_solicitations": "0", "ipv6/conf/eth0/accept_dad": "0"}
        )
        wires.batch(self.ns, ["link set eth0 up"])
        stack.enter_context(closing(Server(self.ns, self.name)))

    @property
    def ips(self):
        return [ip.partition("/")[0] for ip in self.endpoint["ips"]]

    @property
    def v4(self):
        return self.ips[0]

    def new_tap(self, host):
        """Create a tap that the hypervisor has open, but behind which the guest does not run yet."""
        tap = f"tap{next(_numbers)}"
        wires.batch(self._hypervisor, [f"link add {tap} up type veth peer name {tap} netns {host.ns}"])
        self._stack.callback(self.delete_tap, tap)
        return tap

    def close_tap(self, tap):
        """Leave a tap on its host without a hypervisor."""
        wires.ip("-n", self._hypervisor, "link", "set", tap, "down")

    def open_tap(self, tap):
        wires.ip("-n", self._hypervisor, "link", "set", tap, "up")

    def delete_tap(self, tap):
        subprocess.run(
            ["ip", "-n", self._hypervisor, "link", "delete", tap], capture_output=True, check=False
        )

    def resume(self, host, tap):
        """Run behind another tap, and announce that with a frame."""
        pause = [f"link set {self.tap} nomaster"] if self.tap else []
        subprocess.run(
            ["ip", "-n", self._hypervisor, "-batch", "-"],
            input="".join(pause),
            text=True,
            capture_output=True,
            check=False,
        )
        wires.batch(self._hypervisor, [f"link set {tap} master wire"])
        self.host, self.tap = host, tap
        with socket_in(self.ns, "::", "udp") as sock:
            sock.sendto(b"", ("ff02::1", 9, 0, self.link()["ifindex"]))

    def link(self):
        return json.loads(wires.ip("-n", self.ns, "-json", "link", "show", "eth0"))[0]

    def attach(self, host, network, tap, *flags):
        return host.json("attach", network, "--tap", tap, "--mac", self.mac, *flags)

    def start(self, host, network, *flags, mtu=True, ipv6=True):
        """Attach a new tap, and configure IPv4 by DHCP and any IPv6 statically. Return the guest."""
        tap = self.new_tap(host)
        subnets = [ip_network(each) for each in host.get("networks", network)["subnets"]]
        if ipv6 and subnets[-1].version == 6:
            flags += ("--ip", str(subnets[-1][0xBEEF_0000_0000 + self._number]))
        self.endpoint = self.attach(host, network, tap, "--name", self.name, *flags)
        self.resume(host, tap)
        lease = self.lease()
        commands = [
            "address flush dev eth0 scope global",
            f"address add {lease['ip']}/{lease['mask']} dev eth0",
        ]
        commands += [f"link set eth0 mtu {lease['mtu']}"] * mtu
        commands += [f"address add {ip} dev eth0" for ip in self.endpoint["ips"][1:]]
        commands += [
            f"route replace default via {ip}"
            for ip in (*lease["router"].split(), *self.endpoint["gateways"][1:])
        ]
        wires.batch(self.ns, commands)
        return self

    def stop(self, observer):
        """End the hypervisor, and wait until a host has heard of that."""
        self.delete_tap(self.tap)
        wait_for("the endpoint's end", SETTLE_S, lambda: self.hosts_seen_by(observer) == [])

    def restore(self, host):
        """Resume on a host with the old configuration, and return the new endpoint."""
        tap = self.new_tap(host)
        endpoint = self.attach(host, self.endpoint["network"], tap, "--name", self.name, "--restored")
        self.resume(host, tap)
        return endpoint

    def lease(self):
        """Return what busybox's DHCP client gets, without applying it. The result is empty if no one answers."""
        lines = "".join(f"echo {name}=${name}\n" for name in LEASE_VARIABLES)
        self._script.write_text(f'#!/bin/sh\n[ "$1" = bound ] || exit 0\n{lines}')
        self._script.chmod(0o755)
        command = [
            "ip",
            "netns",
            "exec",
            self.ns,
            "busybox",
            "udhcpc",
            "-nqf",
            "-t5",
            "-T1",
            "-s",
            self._script,
        ]
        said = subprocess.run(command, capture_output=True, text=True, check=False).stdout
        return dict(line.split("=", 1) for line in said.splitlines())

    def migrate(self, host):
        """Move to another host as a hypervisor does, and wait for the endpoint there."""
        old, tap = self.tap, self.new_tap(host)
        assert self.attach(host, self.endpoint["network"], tap, "--takeover")["waiting"]
        self.resume(host, tap)
        self.wait_on(host)
        self.delete_tap(old)

    def hosts_seen_by(self, host):
        """Return the hosts on which, as far as ``host`` knows, this guest's MAC has an endpoint."""
        return [each["host"] for each in host.get("endpoints") if each["mac"] == self.mac]

    def wait_on(self, host, seconds=SETTLE_S):
        wait_for(f"{self.name} on {host.name}", seconds, lambda: self.hosts_seen_by(host) == [host.name])

    def wait_state(self, host, state):
        def shown():
            return [each["readiness"] for each in host.get("endpoints") if each["mac"] == self.mac]

        wait_for(f"{self.name} is {state}", SETTLE_S, lambda: shown() == [state])
