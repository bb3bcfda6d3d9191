"""Clients that never close their end do not stay in conntrack for hours."""

import re
import socket
from contextlib import ExitStack

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.support.lab_services import PUBLISHED, br_netfilter_modes, site_in
from tests.support.sockets import ANSWER_S, both_ends, listen

SWEPT_S = 150.0
HOUR_S = 3600


def timeouts(host, clients):
    """Return the seconds that these clients' half-closed connections have left in a host's conntrack."""
    ports = "|".join(str(each.getsockname()[1]) for each in clients)
    tracked = host.run("cat", "/proc/net/nf_conntrack").stdout
    return [int(each) for each in re.findall(rf"(\d+) CLOSE_WAIT \S+ \S+ sport=(?:{ports}) ", tracked)]


def test_a_starting_daemon_shortens_the_connections_that_a_server_has_closed(lab1, new_network, attach):
    (host,) = lab1.hosts
    web = attach(host, new_network(), "--publish", "8081:8000")
    host.wait_in_sync()
    host.stop()
    with ExitStack() as stack, listen(web.ns, 8000) as listener:
        client, server = both_ends(stack, listener, lab1.lan, host.address, 8081)
        server.close()
        wait_for("a long timeout", ANSWER_S, lambda: sum(timeouts(host, [client])) > HOUR_S)
        host.start()
        wait_for("a short timeout", SWEPT_S, lambda: 0 < sum(timeouts(host, [client])) <= 300)


@pytest.mark.long
def test_only_half_closed_clients_keep_their_hours_on_every_path(lab2, new_network, attach):
    one, two = lab2.hosts
    wires.set_sysctls(one.ns, {"netfilter/nf_conntrack_tcp_timeout_close_wait": str(HOUR_S)})  # as kube-proxy
    network = new_network("--ipv6")
    web = attach(two, network, "--label", "app=web", "--publish", "8081:8000")
    caller = attach(one, network)
    with site_in(lab2, attach) as site, ExitStack() as stack, listen(web.ns, 8000) as listener:
        ways = [(caller.ns, ip, 80) for ip in site.create(network, published=PUBLISHED)["ips"]]
        ways += [(lab2.lan, wires.address(n, v), port) for n, port in ((1, 8080), (2, 8081)) for v in (4, 6)]
        ports = iter(range(20_000, 21_000))
        sleeping, waiting = {}, {}

        def swept(host, seconds):
            left = timeouts(host, sleeping)
            return len(left) >= 4 and all(seconds / 10 < each <= seconds for each in left)

        for _ in br_netfilter_modes(lab2):  # the second round needs a second sweep
            for way in ways:
                client, server = both_ends(stack, listener, *way, source=("", next(ports)))
                server.shutdown(socket.SHUT_WR)
                sleeping[client] = server
                client, server = both_ends(stack, listener, *way, source=("", next(ports)))
                client.shutdown(socket.SHUT_WR)
                waiting[client] = server
            wait_for("the sweeps", SWEPT_S, lambda: swept(one, HOUR_S) and swept(two, 300))
        assert min(timeouts(one, waiting)) > 5 * HOUR_S
        assert min(timeouts(two, waiting)) > 5 * HOUR_S
        for client, server in sleeping.items():
            client.sendall(b"late")
            assert server.recv(9) == b"late"
