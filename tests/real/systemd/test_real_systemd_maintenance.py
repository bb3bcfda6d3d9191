"""Maintenance on a booted host with Docker: meshd restarts, is upgraded and is removed, and Docker is stopped."""

import re
import socket
import threading
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial

import pytest

from meshctl.namespaces.netns import call_in_namespace
from tests.lab import dnssite
from tests.real.rigs.booted import WRITABLE_CGROUPS, BootedLan, wait_for
from tests.real.rigs.bootedmesh import NEXT, VERSION, ask, form, install, main_pid, released_deb, wait_ready
from tests.real.rigs.realdocker import image
from tests.support import releases

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

SITE, OUTSIDE = "192.0.2.1", "203.0.113.80"
SOON_S = 90
RESOLVER = f"""[Service]
ExecStart=/usr/sbin/dnsmasq -k --no-hosts --no-resolv --bind-interfaces --listen-address={SITE} \
  --address=/example.org/{OUTSIDE} --address=/#/
[Install]
WantedBy=multi-user.target
"""
RUN = "docker run -d --init --restart always"
SLOW = "/run/systemd/system/meshd.service.d"


def prepare(host):
    host.write("/etc/resolv.conf", f"nameserver {SITE}\n")
    host.write("/etc/systemd/system/site.service", RESOLVER)
    host.write(
        "/etc/systemd/system/docker.service.d/cgroups.conf", WRITABLE_CGROUPS + "StartLimitInterval=0\n"
    )
    host.add_disk("/var/lib/docker")


@pytest.fixture
def host(packages, tmp_path):
    """A host with the Docker container api, and the namespace db, whose name Docker does not know."""
    lan = BootedLan(1, ["docker.io", "dnsmasq-base", "needrestart", "wireguard-go"], prepare)
    try:
        (host,) = lan.hosts
        host.put(image(tmp_path), "/root/image.tar")
        host.sh(
            """systemctl enable --now site; docker import -c 'CMD ["sleep","9999"]' /root/image.tar box"""
        )
        form(lan, packages[VERSION])
        host.sh(f"meshctl docker create blue; {RUN} --name api --network blue box")
        host.sh("ip netns add db; meshctl attach blue --netns /run/netns/db --name db")
        wait_for("the container's name", partial(address, host, "api"), SOON_S)
        yield host
    finally:
        lan.remove()


def address(host, name):
    return next((e["ips"][0].split("/")[0] for e in ask(host, "endpoint", "ls") if e["name"] == name), "")


def resolver_of(host, container):
    """Return a function that looks up a name in api or db."""
    path, server = "/run/netns/db", SITE
    if container == "api":
        path, server = host.sh("docker inspect -f /proc/{{.State.Pid}}/ns/net api").strip(), "127.0.0.11"

    def look_up(name):
        with open(host.path(path)) as file:
            sock = call_in_namespace(file.fileno(), container, partial(socket.socket, type=socket.SOCK_DGRAM))
        with sock:
            sock.settimeout(5)
            sock.connect((server, 53))
            return dnssite.look_up(sock, name)[0]

    return look_up


@contextmanager
def never_denied(host, *containers):
    """Look up names all the time. Each lookup must get the right answer or fail temporarily."""
    right = {"db": address(host, "db"), "api": address(host, "api"), "example.org": OUTSIDE}
    done, seen = threading.Event(), {(each, name): Counter() for each in containers for name in right}

    def repeat(container, name):
        look_up = resolver_of(host, container)
        while not done.wait(0.05):
            seen[container, name][look_up(name)] += 1

    def all_are_answered():
        def counts():
            return [each[right[name]] for (_, name), each in seen.items()]

        goals = [count + 30 for count in counts()]
        wait_for("answers", lambda: all(map(int.__ge__, counts(), goals)), SOON_S)

    with ThreadPoolExecutor(len(seen)) as pool:
        results = [pool.submit(repeat, *each) for each in seen]
        try:
            all_are_answered()
            yield
            wait_ready(host)
            all_are_answered()
        finally:
            done.set()
            print(*(f"{key}: {dict(each)}" for key, each in seen.items()))
    for each in results:
        each.result()
    for (_, name), answers in seen.items():
        assert answers.keys() <= {right[name], "SERVFAIL", "TimeoutError"}


def helper_pids(host):
    return host.sh("pgrep -f -- '--docker-name[s]$'", check=False).split()


def helpers(host):
    return len(helper_pids(host))


def test_docker_and_other_containers_keep_their_names_while_meshd_restarts(host, packages):
    slow = (
        f"mkdir {SLOW}; printf '[Service]\\nExecStartPre=sleep 8' >{SLOW}/slow.conf; systemctl daemon-reload"
    )
    for script in (
        "systemctl restart meshd",
        "systemctl kill -s KILL meshd",
        "systemctl kill -s KILL 'meshd-docker-names@*'",
        f"{slow}; systemctl restart meshd; rm -r {SLOW}; systemctl daemon-reload",
    ):
        with never_denied(host, "api", "db"):
            host.sh(script)
    newer = packages[NEXT]
    with never_denied(host, "api", "db"):
        install(host, newer)
    with never_denied(host, "api"):
        host.sh("systemctl stop meshd meshd-dns.socket")
        assert resolver_of(host, "db")("example.org") == OUTSIDE
        time.sleep(8)
        assert resolver_of(host, "api")("example.org") == OUTSIDE
        host.sh("systemctl start meshd")
    wait_for("the old helpers to exit", lambda: helpers(host) == 1, SOON_S)


def test_needrestart_restarts_the_daemon_without_disturbing_names_or_clients(host):
    host.sh("meshctl client add blue phone")
    daemon, clients = main_pid(host), host.sh("systemctl show -p MainPID meshd-clients")
    host.sh("python=$(realpath /usr/bin/python3); cp $python $python.new; mv $python.new $python")
    with never_denied(host, "api", "db"):
        host.sh("needrestart -l -r a")
    assert main_pid(host) != daemon
    assert host.sh("systemctl show -p MainPID meshd-clients") == clients
    wait_for("the old helper to exit", lambda: "docker-names" not in host.sh("needrestart -l -b"), SOON_S)


def test_upgrade_from_the_last_release_works_while_its_root_helpers_run(host, packages):
    """The helpers outlive the files that they were started from."""
    (newer,) = helper_pids(host)
    install(host, released_deb(releases.PREVIOUS))
    wait_for(
        "the release's own helper", lambda: helpers(host) == 1 and newer not in helper_pids(host), SOON_S
    )
    host.sh("meshctl client add blue phone")
    clients = host.sh("systemctl show -p MainPID meshd-clients")
    with never_denied(host, "api", "db"):
        install(host, packages[VERSION])
    host.sh(f"meshctl client add blue laptop; {RUN} --name later --network blue box")
    assert host.sh("systemctl show -p MainPID meshd-clients") == clients
    wait_for("the new container's name", partial(address, host, "later"), SOON_S)
    assert resolver_of(host, "api")("later") == address(host, "later")
    host.sh("meshctl trace api later")
    wait_for("the old helper to exit", lambda: helpers(host) == 1, SOON_S)
    assert "Traceback" not in host.sh("journalctl -b -u 'meshd*'")


@pytest.mark.parametrize("names", ["false", "true"])
def test_a_stopped_docker_stays_stopped(host, packages, names):
    host.sh(f"printf '[docker]\\nsync_networks = true\\nnames = {names}\\n' >>/etc/meshd/meshd.toml")
    host.sh("usermod -aG docker meshd; systemctl restart meshd; meshctl network create red")
    wait_for("the first sync", lambda: "red" in host.sh("docker network ls").split(), SOON_S)
    host.sh(f"{RUN} --name checked --network blue --health-cmd true --health-interval 1s box")
    wait_for("the health check", lambda: "checked" in host.sh("docker ps -f health=healthy"), SOON_S)
    time.sleep(3)  # meshd inspects the container, and a request that is under way would start Docker again
    host.sh("systemctl stop docker; meshctl network create green; sleep 6")
    host.sh("meshctl status || true; meshctl doctor", check=False)
    install(host, packages[NEXT])
    time.sleep(6)
    assert host.sh("systemctl is-active docker", check=False) == "inactive\n"
    host.sh(f"systemctl start docker; {RUN} --name later --network blue box")
    wait_for("the new container's name", partial(address, host, "later"), SOON_S)
    assert resolver_of(host, "api")("db") == address(host, "db")
    wait_for("the new network", lambda: "green" in host.sh("docker network ls").split(), SOON_S)


def reboot(host):
    host.power_off()
    host.clear_network()
    host.boot()


def assert_docker_has_forgotten_meshd(host):
    reboot(host)
    assert "meshd" not in host.sh("docker network ls; journalctl -b -u docker")
    assert OUTSIDE in host.sh("docker run --rm box busybox nslookup -type=a example.org")


def test_a_purge_removes_dockers_networks(host):
    host.sh("docker network create own; docker create --name both --network own box")
    host.sh("docker network connect blue both")
    said = host.sh("apt-get purge -y meshd 2>&1")
    assert "removed Docker's network blue" in said
    assert "errors about the plugin" not in said
    host.sh("docker start both")
    assert helpers(host) == 0
    assert_docker_has_forgotten_meshd(host)


def test_the_advice_of_a_removal_clears_docker(host):
    said = host.sh("apt-get remove -y meshd 2>&1")
    assert "Docker still has networks of meshd (blue)" in said
    assert helpers(host) == 0
    assert resolver_of(host, "api")("example.org") == resolver_of(host, "db")("example.org") == OUTSIDE
    host.sh(re.search(r"that Docker runs: (.*\S)", said)[1] + " -y")
    assert_docker_has_forgotten_meshd(host)


def test_the_advice_of_leave_clears_docker(host):
    said = host.sh("meshctl leave 2>&1; systemctl disable meshd")
    wait_for("the helper to exit", lambda: helpers(host) == 0, SOON_S)
    reboot(host)
    assert "Unable to locate plugin" not in host.sh("journalctl -b -u docker")
    host.sh("docker rm -f api; " + re.search(r"networks of meshd \(blue\).* then run: (.*)", said)[1])
    assert_docker_has_forgotten_meshd(host)


def test_the_advice_of_a_purge_beside_a_stopped_docker_clears_it(host):
    said = host.sh("docker rm -f api; systemctl stop docker; apt-get purge -y meshd 2>&1")
    assert host.sh("systemctl is-active docker", check=False) == "inactive\n"
    host.run("sh", "-c", re.search(r"errors about the plugin: (.*\S)", said)[1])
    assert_docker_has_forgotten_meshd(host)
