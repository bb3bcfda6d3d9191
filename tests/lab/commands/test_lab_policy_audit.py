"""An audit with real packets: what it has seen passes after `--suggest`, and nothing else does."""

import itertools
import random
import shlex
import socket
from contextlib import ExitStack, suppress

import pytest

from meshctl.lab.host import wait_for
from tests.support.safety import promise
from tests.support.sockets import socket_in

pytestmark = pytest.mark.long

GROUP, PORTS = "239.1.2.3", (80, 50051)


class Traffic:
    """Sends datagrams and TCP data between endpoints, and notes which arrive."""

    def __init__(self, stack, endpoints):
        self.stack, self.listeners = stack, {}
        for each, port in itertools.product(endpoints, PORTS):
            udp, tcp = self.socket(each, "udp"), self.socket(each, "tcp")
            udp.bind(("", port))
            membership = socket.inet_aton(GROUP) + socket.inet_aton(each.v4)
            udp.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
            tcp.bind(("", port))
            tcp.listen()
            self.listeners[each.ns, port] = udp, tcp

    def socket(self, endpoint, protocol):
        sock = self.stack.enter_context(socket_in(endpoint.ns, endpoint.v4, protocol))
        sock.settimeout(20)
        return sock

    def connect(self, source, destination, port):
        client = self.socket(source, "tcp")
        client.connect((destination.v4, port))
        server = self.stack.enter_context(self.listeners[destination.ns, port][1].accept()[0])
        server.settimeout(20)
        return client, server

    def send(self, source, address, port):
        with socket_in(source.ns, source.v4, "udp") as sock:
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_LOOP, 0)
            sock.sendto(f"{source.ns} {address} {port}".encode(), (address, port))

    def arrived(self):
        found = set()
        for udp, _ in self.listeners.values():
            udp.setblocking(False)
            with suppress(BlockingIOError):
                for _ in range(1000):
                    found.add(udp.recv(100).decode())
        return found


@pytest.mark.parametrize("seed", [1, 2])
def test_the_suggestions_allow_what_the_audit_saw_and_nothing_else(lab2, new_network, attach, seed):
    rng, (one, two), network = random.Random(seed), lab2.hosts, new_network("--broadcast")
    apps = [attach(lab2.hosts[n % 2], network, "--label", f"app=a{n}") for n in range(4)]
    addresses = [GROUP, *(each.v4 for each in apps)]
    everything = [each for each in itertools.product(apps, addresses, PORTS) if each[0].v4 != each[1]]
    audited = [*rng.sample(everything, 8), (apps[0], GROUP, 80)]
    expected = {f"{source.ns} {address} {port}" for source, address, port in audited}

    with ExitStack() as stack:
        traffic = Traffic(stack, apps)

        def deliver(flows):
            found = set()
            for each in flows:
                traffic.send(*each)
            wait_for("the datagrams", 20, lambda: found.update(traffic.arrived()) or found >= expected)
            return found

        client, server = traffic.connect(apps[1], apps[2], 50051)  # older than the audit
        one.json("policy", "isolate", network, "--ingress", "--egress", "--audit")
        server.send(b"!")
        assert client.recv(1) == b"!"
        deliver(audited)
        job = attach(one, network, "--label", "app=job")
        traffic.connect(job, apps[1], 80)
        one.json("detach", network, "--netns", job.path)
        before = one.json("policy", "denied")
        for host, stop in ((one, one.kill), (two, two.stop)):
            stop()
            host.start()
        for host in lab2.hosts:
            host.wait_alive(2)
        flows = one.json("policy", "denied")
        assert {each["remedy"] for each in flows} == {each["remedy"] for each in before}
        assert {each["direction"] for each in flows if each["from_labels"] == ["app=job"]} == {
            "ingress",
            "egress",
        }

        for line in one.meshctl("policy", "denied", "--suggest").stdout.splitlines():
            one.json(*shlex.split(line)[1:])
        one.json("policy", "isolate", network, "--ingress", "--egress")
        assert not one.json("policy", "denied")
        delivered = deliver([*(each for each in everything if each not in audited), *audited])
        with promise("the policy lets no forbidden packet through"):
            assert delivered <= expected
        assert delivered == expected
        for sender, receiver in ((server, client), (client, server)):
            sender.send(b"?")
            assert receiver.recv(1) == b"?"
        traffic.connect(attach(two, network, "--label", "app=job"), apps[1], 80)
        with promise("the policy lets no forbidden packet through"):
            assert not traffic.arrived() - expected
