"""The runtimes' own units beside meshd's on hosts booted by systemd: the lines of docs/runtimes/docker.md, restarts and reboots."""

import json
import re
import time
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.real.rigs.booted import WRITABLE_CGROUPS, BootedHost, BootedLan, wait_for
from tests.real.rigs.bootedmesh import (
    NETWORK,
    UNIT_S,
    VERSION,
    Container,
    another_process,
    ask,
    form,
    knows,
    pinging,
    wait_in_sync,
    wait_ready,
)
from tests.real.rigs.realdocker import image
from tests.support import dockers, manual

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

IMAGE = "nginx"  # as docs/runtimes/docker.md calls it: no registry is asked
DAEMON = {"storage-driver": "vfs"}  # the hosts' root file systems are overlays already
DOCKER_S = 60.0
SITE = "192.0.2.254"
"""The hosts' resolver, which is not there: meshd answers for it."""

FIRST_COMMANDS = manual.lines(manual.page("docs/runtimes/docker.md").partition("\n## ")[0])


@pytest.fixture(scope="module")
def lan(packages: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[BootedLan]:
    """Two booted hosts with Debian's docker.io, podman and the package; one cluster, one overlay, one container on each."""
    made = BootedLan(2, ["docker.io", "podman"])
    try:
        archive = image(tmp_path_factory.mktemp("image"))
        form(made, packages[VERSION])
        for host in made.hosts:
            settings = host.root / "etc/docker/daemon.json"
            settings.parent.mkdir(exist_ok=True)
            settings.write_text(json.dumps(DAEMON))
            drop_in = host.root / "etc/systemd/system/docker.service.d/cgroups.conf"
            drop_in.parent.mkdir()
            drop_in.write_text(WRITABLE_CGROUPS)
            host.put(archive, "/root/image.tar")
            host.sh(f"echo nameserver {SITE} >/etc/resolv.conf")
            host.sh("systemctl daemon-reload; systemctl restart docker")
            host.sh(f'docker import -c \'CMD ["sleep","100000"]\' /root/image.tar {IMAGE}')
            for line in FIRST_COMMANDS:
                host.sh(line)
            host.sh("docker update --restart always web")
        yield made
    finally:
        made.remove()


def address(host: BootedHost) -> str:
    found = json.loads(host.sh("docker inspect -f '{{json .NetworkSettings.Networks}}' web"))
    return str(found[NETWORK]["IPAddress"])


def reach(first: BootedHost, second: BootedHost) -> bool:
    """Say whether the containers of two hosts ping each other, the first packet included."""
    return all(
        there.run("docker", "exec", "web", "ping", "-c", "3", "-W", "2", address(here), check=False).stdout.count("ttl=")
        == 3
        for here, there in ((first, second), (second, first))
    )  # fmt: skip


def attached(host: BootedHost) -> list[tuple[str, str]]:
    """List the cluster's endpoints as a host sees them: host and address."""
    found = ask(host, "endpoint", "ls")
    assert isinstance(found, list)
    return sorted((row["host"], row["ips"][0].split("/")[0]) for row in found)


@pytest.mark.every_docker
def test_containers_of_two_hosts_reach_each_other(lan: BootedLan) -> None:
    first, second = lan.hosts
    assert first.sh("systemctl is-active docker meshd meshd-docker.socket").split() == ["active"] * 3
    assert first.sh("docker version --format {{.Server.Version}}").startswith(
        f"{dockers.reported(dockers.default())}."
    )
    assert reach(first, second)
    for host in lan.hosts:
        assert attached(host) == [("host1", address(first)), ("host2", address(second))]


@pytest.mark.every_docker
def test_containers_find_each_other_by_dockers_names(lan: BootedLan) -> None:
    """Nothing is configured for it: a program of its own reads the names for the daemon."""
    first, second = lan.hosts
    second.sh(f"docker run -d --name db --network {NETWORK} --network-alias store {IMAGE}")

    def finds(name: str) -> bool:
        done = first.run("docker", "exec", "web", "ping", "-c", "1", "-W", "2", name, check=False)
        return done.returncode == 0

    for name in ("db", "store", f"db.{NETWORK}"):
        wait_for(f"{name} to be found from another host", partial(finds, name), UNIT_S)
    second.sh("docker rename db db2")
    wait_for("the new name", partial(finds, "db2"), UNIT_S)
    assert not finds("db")
    second.sh("docker rm -f db2")
    assert "SupplementaryGroups" not in second.sh("systemctl cat meshd")


def test_dockers_default_address_is_read_despite_the_sandbox_also_while_docker_starts(lan: BootedLan) -> None:
    host = lan.hosts[0]
    if dockers.default() < 26:
        pytest.skip("Docker 20.10 has no default-network-opts")
    default = {
        "default-network-opts": {"bridge": {"com.docker.network.bridge.host_binding_ipv4": "127.0.0.1"}}
    }

    def publishes(port: str) -> bool:
        return [port] in [each["published"] for each in json.loads(host.sh("meshctl -o json endpoint ls"))]

    host.sh(
        f"docker run -d --name db --restart always --stop-timeout 0 --network {NETWORK} -p 5432:80 {IMAGE}"
    )
    try:
        assert publishes("5432:80/tcp")
        host.write("/etc/docker/daemon.json", json.dumps(DAEMON | default))
        host.sh("chmod 600 /etc/docker/daemon.json; systemctl restart docker")
        wait_for("the port on loopback", partial(publishes, "127.0.0.1:5432:80/tcp"), DOCKER_S)
        survey = (
            "curl -s --unix-socket /run/meshd/api.sock 'http://meshd/v1/compose/shop?networks=shop_default'"
        )
        assert [each["bind_address"] for each in json.loads(host.sh(survey))["hosts"]] == ["127.0.0.1", ""]
    finally:
        host.write("/etc/docker/daemon.json", json.dumps(DAEMON))
        host.sh("docker rm -f db; systemctl restart docker")
        wait_for("web to run again", partial(runs, host), DOCKER_S)


@pytest.mark.parametrize(
    "command", ["systemctl restart meshd", "systemctl kill --signal=SIGKILL meshd.service"]
)
def test_meshd_restarts_beside_docker_without_a_packet_lost(lan: BootedLan, command: str) -> None:
    first, second = lan.hosts
    with pinging(second, address(first)):
        for host in lan.hosts:
            with another_process(host):
                host.sh(command)
                # Docker asks at once, and waits for the daemon that comes back
                host.sh(f"docker run --rm --network {NETWORK} {IMAGE} ping -c 1 {address(first)}")
    assert reach(first, second)
    for host in lan.hosts:
        assert attached(host) == [("host1", address(first)), ("host2", address(second))]
        wait_in_sync(host)


@pytest.mark.parametrize(
    "command",
    ["systemctl restart docker", "systemctl kill --signal=SIGKILL docker.service containerd.service"],
)
@pytest.mark.every_docker
def test_docker_restarts_and_its_containers_are_on_their_network_again(lan: BootedLan, command: str) -> None:
    first, second = lan.hosts
    first.sh(command)
    wait_for("web to run again", partial(runs, first), DOCKER_S)
    wait_for("the containers to reach each other", lambda: reach(first, second), UNIT_S)
    for host in lan.hosts:
        wait_for(
            "one endpoint a container",
            lambda host=host: attached(host) == [("host1", address(first)), ("host2", address(second))],
            DOCKER_S,
        )  # fmt: skip
        wait_in_sync(host)


def runs(host: BootedHost) -> bool:
    found = host.run(
        "docker", "inspect", "-f", "{{.State.Running}} {{.State.Restarting}}", "web", check=False
    )
    return found.stdout.split() == ["true", "false"]


REQUESTS = (
    "for n in $(seq 2000); do ping -c 1 -W 1 web >/dev/null 2>&1 && echo ok || echo lost; sleep 0.05; done"
)


@pytest.mark.every_docker
def test_a_reboot_loses_no_request_to_a_name_that_another_host_serves_too(
    lan: BootedLan, record_property: Callable[[str, object], None]
) -> None:
    first, second = lan.hosts
    # Through meshctl, because Docker's own resolver would name only the copy on this host.
    client = Container(second, "client", "sh", "-c", f"trap exit INT; {REQUESTS}")
    try:
        wait_for("requests to be answered", lambda: "ok" in client.said, UNIT_S)
        began = time.monotonic()
        first.power_off()
        record_property("figure", f"shutdown with one Docker container: {time.monotonic() - began:.1f} s")
        left_behind = [each for each in attached(second) if each[0] == first.name]
        first.boot()
        wait_for("web to run again", partial(runs, first), DOCKER_S)
        wait_for("the containers to reach each other", lambda: reach(first, second), UNIT_S)
    finally:
        client.end()
    results = client.said.split()
    record_property("figure", f"requests during a reboot: {results.count('lost')} of {len(results)} lost")
    assert left_behind == []
    assert results.count("lost") <= 1, "only a request that is under way when the container ends may be lost"
    assert attached(second) == [("host1", address(first)), ("host2", address(second))]


PODMAN = """[containers]
default_ulimits = ["nofile=1024:1024", "nproc=1024:1024"]
[engine]
runtime = "runc"
[network]
network_backend = "cni"
cni_plugin_dirs = ["/opt/cni/bin", "/usr/lib/cni"]
"""
STORAGE = '[storage]\ndriver = "vfs"\nrunroot = "/run/containers/storage"\ngraphroot = "/var/lib/containers/storage"\n'
# If systemd ends a container before podman-restart.service does, podman 4.3 starts it again during the shutdown,
# and hangs there until systemd kills it.
PODMAN_STOPS_FIRST = "[Unit]\nBefore=podman-restart.service\n"
SLOW_EXIT = "trap 'sleep {}; exit' TERM; sleep 100000 & wait"
TASK = f"""[Unit]
Requires=containerd.service
After=containerd.service docker.service
[Service]
ExecStart=/usr/bin/ctr run --cni --rm --rootfs /root/rootfs task /bin/sh -c "{SLOW_EXIT.format(1)}"
Environment=PATH=/usr/sbin:/usr/bin
[Install]
WantedBy=multi-user.target
"""
"""After docker.service only because that remounts the control groups."""


def test_containerd_and_podman_detach_at_shutdown_and_attach_at_boot(lan: BootedLan) -> None:
    first, second = lan.hosts

    def names() -> set[str]:
        found = ask(second, "endpoint", "ls", "--host", first.name)
        assert isinstance(found, list)
        return {row["name"] for row in found}

    first.write("/etc/containers/containers.conf", PODMAN)
    first.write("/etc/containers/storage.conf", STORAGE)
    first.write("/etc/systemd/system/task.service", TASK)
    first.write("/etc/systemd/system/podman-restart.service.d/cgroups.conf", WRITABLE_CGROUPS)
    first.write("/etc/systemd/system/libpod-.scope.d/order.conf", PODMAN_STOPS_FIRST)
    first.sh(
        f"meshctl cni install --network {NETWORK}; mkdir /root/rootfs; tar -xf /root/image.tar -C /root/rootfs"
    )
    first.sh(f"podman import /root/image.tar {IMAGE}; systemctl enable --now task podman-restart")
    try:
        for name, restart, seconds in (("kept", "always", 1), ("plain", "no", 4)):
            run = [
                "podman",
                "run",
                "-d",
                "--pull=never",
                "--name",
                name,
                "--network",
                NETWORK,
                f"--restart={restart}",
            ]
            first.run(*run, IMAGE, "/bin/sh", "-c", SLOW_EXIT.format(seconds))
        wait_for("all containers", lambda: names() == {"web", "task", "kept", "plain"}, UNIT_S)
        first.sh("docker stop -t 0 web")  # Docker would keep meshd running while the others stop
        first.power_off()
        left_behind = names()
        first.boot()
        assert left_behind == set()
        wait_for("the containers that start at boot", lambda: names() == {"web", "task", "kept"}, DOCKER_S)
    except AssertionError as error:
        units = "-u meshd -u docker -u task -u podman-restart"
        error.add_note(f"attached: {names()}\n" + first.sh(f"journalctl -b {units}", check=False))
        raise
    finally:
        first.sh("systemctl disable --now task podman-restart; podman rm --all --force --time 0", check=False)


def test_with_sync_networks_docker_follows_the_cluster(lan: BootedLan) -> None:
    first, second = lan.hosts

    def docker_has(name: str) -> bool:
        return name in second.sh("docker network ls --format {{.Name}}").split()

    first.run("meshctl", "network", "create", "before")
    second.sh(
        f"cp {SETTINGS} /root/settings; printf '[docker]\\nsync_networks = true\\n' >>{SETTINGS}; meshctl reload"
    )
    try:
        first.run("meshctl", "network", "create", "after")
        wait_for("both networks", lambda: docker_has("before") and docker_has("after"), UNIT_S)
        second.sh(f"docker run --rm --network after {IMAGE} true; docker network rm before")
        wait_for("the network to be restored", partial(docker_has, "before"), UNIT_S)
        first.run("meshctl", "network", "rm", "before", "after")
        wait_for("their removal", lambda: not docker_has("before") and not docker_has("after"), UNIT_S)
        assert "Docker's networks" not in second.run("meshctl", "status", check=False).stdout
    finally:
        second.sh(f"cat /root/settings >{SETTINGS}; meshctl reload")


def follow_advice(host: BootedHost, pattern: str, by_hand: str = "") -> None:
    """Wait for a line of `meshctl status`, run ``by_hand`` and the pattern's group, and wait for the line to end."""

    def printed() -> list[str]:
        return re.findall(pattern, host.sh("meshctl status", check=False))

    wait_for(f"status to say {pattern}", lambda: bool(printed()), DOCKER_S)
    (command,) = printed()
    host.sh(f"{by_hand}\n{command}")
    wait_ready(host)
    assert not printed()


PLUGIN = "/run/docker/plugins/meshd.sock"


@pytest.mark.remedy("no-docker")
@pytest.mark.parametrize(
    ("fault", "by_hand"),
    [("systemctl mask meshd-docker.socket", ""), (f"mkdir -p {PLUGIN}/in-the-way", f"rm -r {PLUGIN}")],
    ids=["masked socket", "path taken"],
)
def test_docker_attaches_containers_after_the_advice_for_its_plugin_socket(
    lan: BootedLan, fault: str, by_hand: str
) -> None:
    first, second = lan.hosts
    first.sh(f"systemctl stop meshd-docker.socket; {fault}; systemctl restart meshd")
    assert first.run("test", "-S", PLUGIN, check=False).returncode
    follow_advice(first, "cannot serve the Docker plugin socket: .* then run: (.*)", by_hand)
    first.sh(f"docker run --rm --network {NETWORK} {IMAGE} ping -c 1 -w 20 {address(second)}")


@pytest.mark.remedy("docker-names")
@pytest.mark.every_docker
def test_the_unit_gives_an_internal_network_names_and_is_missed_when_it_stops(lan: BootedLan) -> None:
    first, second = lan.hosts

    def found() -> bool:
        return not first.run(
            "docker", "exec", "worker", "ping", "-c1", "-W2", "store", check=False
        ).returncode

    def advice() -> list[str]:
        status = first.sh("meshctl status", check=False)
        return re.findall("the unit meshd-docker-names does not answer.*and run: (.*)", status)

    first.sh("meshctl network create sealed --internal")
    try:
        for host, name in ((first, "worker"), (second, "store")):
            wait_for("the network", lambda h=host: "sealed" in h.sh("meshctl network ls"), UNIT_S)
            host.sh(f"meshctl docker create sealed; docker run -d --name {name} --network sealed {IMAGE}")
        wait_for("the name", found, UNIT_S)
        first.sh(f"docker run --rm --network sealed {IMAGE} ping -c1 -W5 store")
        first.sh("systemctl stop meshd-docker-names.socket 'meshd-docker-names@*'")
        first.sh("docker restart -t 0 worker")
        assert not found()
        wait_for("the alarm", lambda: bool(advice()), DOCKER_S)
        first.sh(*advice())
        wait_for("the name", found, UNIT_S)
        # Another alarm remains, because the container changed its address while the unit was down.
        wait_for("the end of the alarm", lambda: not advice(), UNIT_S)
    finally:
        for host in lan.hosts:
            host.sh("docker rm -f worker store; meshctl docker rm sealed", check=False)
        first.sh("meshctl network rm sealed", check=False)


@pytest.mark.remedy("docker-names")
@pytest.mark.parametrize(
    ("advice", "by_hand"),
    [
        ("turn off .docker. names instead: (.*)", ""),
        (
            "add the daemon's user to the socket's group.* && (.*)",
            "usermod -aG $(stat -c %G /run/docker.sock) meshd",
        ),
    ],
    ids=["setting", "group"],
)
def test_names_are_found_after_the_advice_for_a_daemon_that_may_not_read_them(
    lan: BootedLan, advice: str, by_hand: str
) -> None:
    first, second = lan.hosts

    def found() -> bool:
        return not first.run(
            "docker", "exec", "web", "ping", "-c", "1", "-W", "2", "db", check=False
        ).returncode

    second.sh(f"cp {SETTINGS} /root/settings; printf '[docker]\\nnames = true\\n' >>{SETTINGS}")
    try:
        second.sh(f"systemctl restart meshd; docker run -d --name db --network {NETWORK} {IMAGE}")
        assert not found()
        follow_advice(second, f"cannot read container names: .*{advice}", by_hand)
        wait_for("the name", found, UNIT_S)
        assert "cannot read" not in second.sh("meshctl status", check=False)
    finally:
        second.sh(
            f"docker rm -f db; cat /root/settings >{SETTINGS}; usermod -G '' meshd; systemctl restart meshd"
        )


@pytest.mark.remedy("docker-hung")
def test_hung_docker_runs_containers_again_after_the_advice(lan: BootedLan) -> None:
    first, second = lan.hosts

    def advice() -> list[str]:
        return re.findall("Docker hangs.*: (.*)", first.sh("meshctl status", check=False))

    first.sh("systemctl kill --kill-who=main --signal=STOP docker")
    wait_for("the alarm", lambda: bool(advice()), 90 + DOCKER_S)
    first.sh(*advice())
    wait_for("the end of the alarm", lambda: not advice(), UNIT_S)
    first.sh(f"docker run --rm --network {NETWORK} {IMAGE} ping -c 1 -w 20 {address(second)}")


SURVEY = """
import http.client, json, socket
api = http.client.HTTPConnection("meshd")
api.sock = socket.socket(socket.AF_UNIX)
api.sock.connect("/run/meshd/api.sock")
api.request("GET", "/v1/compose/shop?volumes=shop_db&folders=/srv/empty%0A/srv/site%0A/srv/postgres")
print(json.dumps(json.load(api.getresponse())["hosts"][1]))
"""


def test_a_compose_project_is_found_from_the_units_sandboxes_and_docker_stays_stopped(lan: BootedLan) -> None:
    first, second = lan.hosts
    first.write("/root/survey.py", SURVEY)
    survey = "python3 /root/survey.py"
    labels = "-l com.docker.compose.project=shop -l com.docker.compose.oneoff=False"
    second.sh(f"docker create --name shop-db-1 {labels} -v shop_db:/data {IMAGE}")
    second.write("/var/lib/meshd-compose/shop.data.json", '["shop_db"]')
    second.sh("mkdir -p /srv/empty /srv/site; touch /srv/site/a; install -d -m 700 -o 999 /srv/postgres")
    found = json.loads(first.sh(survey))
    assert {path: bool(digest) for path, digest in found["folders"].items()} == {
        "/srv/site": True,
        "/srv/postgres": False,
    }
    assert (found["error"], found["volumes"], found["data"]) == ("", ["shop_db"], ["shop_db"])
    assert [(each["name"], each["state"]) for each in found["containers"]] == [("shop-db-1", "created")]
    second.sh("docker rm shop-db-1")
    try:
        for stop in ("systemctl stop docker", "systemctl stop docker.socket; rm -f /run/docker.sock"):
            second.sh(stop)
            assert json.loads(first.sh(survey))["error"].startswith("its Docker does not answer")
            assert second.sh("systemctl show --value -p ActiveState docker").strip() == "inactive"
    finally:
        second.sh("systemctl start docker")


def test_pyroute2_works_in_the_units_sandbox(lan: BootedLan) -> None:
    host = lan.hosts[0]
    host.write("/usr/lib/meshd/lookup.py", LOOKUP)
    unit = re.sub(
        r"(?m)^(Exec|Type|Restart|Watchdog|Wants).*\n", "", host.sh("cat /lib/systemd/system/meshd.service")
    )
    command = "[Service]\nType=oneshot\nExecStart=/usr/bin/python3 /usr/lib/meshd/lookup.py\n"
    host.write("/etc/systemd/system/lookup.service", unit + command)
    done = host.run("systemctl", "start", "lookup", check=False)
    assert done.returncode == 0, host.sh("journalctl -u lookup")


LOOKUP = """import trio
from meshd.system.kernel.netlink import iproute
from meshd.system.agent.worker import Worker

def look_up():
    with iproute.connect() as ip:
        assert ip.route("get", dst="127.0.0.1")[0].get("oif") == 1

trio.run(Worker("kernel").run, look_up)
"""

SETTINGS = "/etc/meshd/meshd.toml"
DROP_IN = "/etc/systemd/system/meshd.service.d/broken.conf"

KILLED = "killing meshd"


def instead(program: str) -> tuple[str, str]:
    """Return what has the unit run another program, and what undoes it."""
    lines = f"[Service]\\nExecStart=\\nExecStart={program}"
    return (
        f"mkdir -p $(dirname {DROP_IN}); printf '{lines}\\n' >{DROP_IN}; systemctl daemon-reload",
        f"rm {DROP_IN}; systemctl daemon-reload",
    )


BROKEN = {  # how meshd is kept from starting: what is done, what mends it
    "typo": (f"sed -i.good 's/^\\[gossip\\]/[gosip]/' {SETTINGS}", f"mv {SETTINGS}.good {SETTINGS}"),
    "no program": instead("/missing"),
    "a program that hangs": instead("/bin/sleep infinity"),
    # After a reload, systemd would ignore the running daemon's watchdog pings, and kill it during a slow shutdown.
    "masked": ("systemctl mask --no-reload meshd", "systemctl unmask meshd"),
    "disabled": ("systemctl disable meshd", "systemctl enable meshd"),
    "without settings": (f"mv {SETTINGS} {SETTINGS}.good", f"mv {SETTINGS}.good {SETTINGS}"),
}


@pytest.mark.parametrize("how", BROKEN)
def test_docker_and_its_other_networks_work_where_meshd_cannot_start(
    lan: BootedLan, how: str, record_property: Callable[[str, object], None]
) -> None:
    first, second = lan.hosts
    breaking, mending = BROKEN[how]
    for name in ("green", "red"):
        if not knows(first, name):
            first.run("meshctl", "network", "create", name)
            first.run("meshctl", "docker", "create", name)
    first.sh(breaking)
    first.power_off()
    first.boot()
    took = first.sh(
        "systemctl show --value -p ActiveEnterTimestampMonotonic -p InactiveExitTimestampMonotonic docker"
    )
    since, until = sorted(int(number) for number in took.split())
    record_property(
        "figure", f"dockerd beside a meshd that cannot start ({how}): up in {(until - since) / 1e6:.1f} s"
    )
    assert (KILLED in first.sh("journalctl -b -u meshd-start-watch")) == (how == "a program that hangs")
    engine = first.sh("systemctl show --value -p MainPID docker")
    first.sh(f"docker run --rm {IMAGE} true")
    refused = first.run("docker", "run", "--rm", "--network", NETWORK, IMAGE, "true", check=False)
    assert refused.returncode != 0
    first.sh(mending)
    first.sh("systemctl restart meshd")  # `start` would wait for a broken start that is under way, and fail
    wait_ready(first)
    first.sh("docker start web")
    wait_for("the containers to reach each other", lambda: reach(first, second), UNIT_S)
    assert first.sh("systemctl show --value -p MainPID docker") == engine


def test_docker_reaches_a_meshd_that_was_restarted_while_its_start_was_failing(lan: BootedLan) -> None:
    first = lan.hosts[0]
    script = "#!/bin/sh\ntrap 'exit 2' TERM\ntouch /run/meshd/failing\nsleep 50 & wait\n"
    first.write("/usr/local/bin/failing-meshd", script, 0o755)
    breaking, mending = instead("/usr/local/bin/failing-meshd")
    first.sh(f"{breaking}; systemctl restart --no-block meshd")
    wait_for("the start", lambda: not first.run("rm", "/run/meshd/failing", check=False).returncode, UNIT_S)
    first.sh(f"{mending}; systemctl restart meshd")
    wait_ready(first)
    first.sh(f"docker run --rm --network {NETWORK} {IMAGE} true")
    assert first.sh("systemctl is-active meshd{,-cni,-docker,-dns}.socket").split() == ["active"] * 4


def test_docker_waits_for_a_meshd_that_is_only_slow_to_start(lan: BootedLan) -> None:
    first, second = lan.hosts
    script = "#!/bin/bash\nwhile ((SECONDS < 15)); do :; done\nexec /usr/sbin/meshd\n"
    first.write("/usr/local/bin/slow-meshd", script, 0o755)
    slowing, mending = instead("/usr/local/bin/slow-meshd")
    first.sh(slowing)
    try:
        first.power_off()
        first.boot()
        assert KILLED not in first.sh("journalctl -b -u meshd-start-watch")
        wait_for("web to run again", partial(runs, first), DOCKER_S)
        wait_for("the containers to reach each other", lambda: reach(first, second), UNIT_S)
    finally:
        first.sh(mending)
