"""A container and a machine in the host's search domain have the same name. glibc resolves it."""

import subprocess
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.lab import dnssite
from tests.lab.dnssite import FIRST
from tests.lab.outsidesite import Zone
from tests.support.safety import promise

OUTSIDE, OUTSIDE6 = "198.51.100.7", "2001:db8:100::7"


@contextmanager
def container(lab, name, search):
    """Yield a function that resolves names in an attached container, which has the search list ``search``."""
    (host,) = lab.hosts
    path = lab.dir / f"{name}.conf"
    path.write_text(f"search {search}\nnameserver {FIRST}\n")
    script = 'mount --bind "$0" /etc/resolv.conf && echo && exec sleep 600'
    argv = ["ip", "netns", "exec", ns := lab.container(name), "unshare", "--mount", "sh", "-c", script, path]

    def resolve(name, database="ahosts"):
        enter = ["nsenter", f"--target={process.pid}", "--net", "--mount"]
        done = subprocess.run([*enter, "getent", database, name], capture_output=True, text=True, check=False)
        return {line.split()[0] for line in done.stdout.splitlines()}

    with subprocess.Popen(argv, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            host.json("attach", "blue", "--netns", ns, "--name", name)
            yield resolve
        finally:
            process.kill()


@pytest.fixture(scope="module")
def world(tmp_path_factory):
    lab = Lab.up(1, tmp_path_factory.mktemp("search") / "lab")
    try:
        (host,) = lab.hosts
        zone = Zone(
            {f"{name}.corp.example": [OUTSIDE, OUTSIDE6] for name in ("db", "git", "wiki")}
            | {"cache.lab.example": [OUTSIDE]}
        )
        with pytest.MonkeyPatch.context() as patch, dnssite.site_on(lab):
            patch.setattr(dnssite, "replies", zone.replies)
            dnssite.use_resolv_conf(host, f"search corp.example\nnameserver {FIRST}\n", until=FIRST)
            host.json("network", "create", "blue")
            with (
                container(lab, "plain", "corp.example") as plain,
                container(lab, "ordered", "mesh.internal corp.example") as ordered,
            ):
                yield SimpleNamespace(lab=lab, host=host, plain=plain, ordered=ordered)
    finally:
        lab.down()


def start(world, name):
    (ip,) = world.host.json("attach", "blue", "--netns", world.lab.container(name), "--name", name)["ips"]
    ip = ip.partition("/")[0]
    wait_for(f"{name} resolves", 30, lambda: world.plain(name) == {ip})
    return ip


def test_a_stopped_containers_name_does_not_lead_outside_even_after_a_restart(world):
    start(world, "db")
    world.host.json("detach", "blue", "--endpoint", "db")
    for _ in range(2):
        for resolve in (world.plain, world.ordered):
            wait_for("other names resolve", 30, lambda resolve=resolve: OUTSIDE in resolve("wiki"))
            wait_for("meshd answers", 30, lambda resolve=resolve: resolve("plain"))
            with promise("a container's name does not lead outside"):
                assert resolve("db") == resolve("db", "hosts") == set()
        world.host.stop()
        world.host.start()
    wait_for("meshd answers", 30, lambda: world.plain("plain"))
    for name in ("db", "db.blue"):
        done = world.host.meshctl("trace", "plain", name)
        assert f"meshctl dns add {name} ADDRESS" in done.stdout + done.stderr
    world.host.json("dns", "add", "db", OUTSIDE)
    assert world.plain("db") == world.ordered("db") == {OUTSIDE}


def test_a_containers_own_search_domain_is_guarded_too(world):
    with (
        container(world.lab, "own", "lab.example") as own,
        container(world.lab, "both", "mesh.internal lab.example") as both,
    ):
        assert own("cache") == both("cache") == {OUTSIDE}
        ip = start(world, "cache")
        world.host.json("dns", "add", "cache.corp.example", OUTSIDE)
        with promise("a container's name does not lead outside"):
            assert own("cache") == both("cache") == world.plain("cache") == {ip}
            assert "cache hides cache.lab.example" in world.host.meshctl("doctor").stdout
            world.host.json("detach", "blue", "--endpoint", "cache")
            assert own("cache") == both("cache") == set()
            world.host.stop()
            try:
                assert own("cache") == both("cache") == set()
            finally:
                world.host.start()
    wait_for("meshd answers", 30, lambda: world.plain("plain"))


def test_the_full_name_leads_outside_if_the_search_list_allows_it_and_doctor_names_the_other_caller(world):
    ip = start(world, "git")
    assert OUTSIDE in world.ordered("git.corp.example")
    assert world.plain("git.corp.example") == {ip}
    with promise("a container's name does not lead outside"):
        assert world.ordered("git", "hosts") == {ip}  # this asks for IPv6 first, in all search domains
    assert f"git hides git.corp.example ({OUTSIDE}) from" in world.host.meshctl("doctor").stdout
