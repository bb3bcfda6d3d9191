"""`meshctl trace` tests every replica, and resolves the target's name as the source's programs would."""

import subprocess
from contextlib import ExitStack, contextmanager

import pytest

from meshctl.lab.host import wait_for
from tests.lab.advice.site import Site, advised
from tests.lab.advice.tracecases import NOTICED_S

pytestmark = pytest.mark.long

REPLICAS = ("api1", "api2", "api3", "api4", "api5")


@pytest.fixture(scope="module")
def site(lab2):
    """A site with five replicas called api: api1 beside web, and the others on host2."""
    made = Site(lab2)
    for name in REPLICAS:
        attach(made, lab2.hosts[name != "api1"], name, "--alias", "api", "--label", "app=api")
    made.host.json("service", "create", "blue", "shop", "--select", "app=api", "--port", "80:8000")
    return made


def attach(site, host, name, *flags):
    namespace = site.lab.container(name)
    site.enter[name] = ["ip", "netns", "exec", namespace]
    made = host.json("attach", "blue", "--netns", f"/run/netns/{namespace}", "--name", name, *flags)
    site.words[name] = next(ip for ip in made["ips"] if "." in ip).partition("/")[0]


@contextmanager
def serving(site, names):
    with ExitStack() as stack:
        for name in names:
            stack.enter_context(site.serving(name, "", 8000))
        yield


@contextmanager
def configured(site, folder, **files):
    """Give web these files in /etc."""
    for name, text in files.items():
        (folder / name).write_text(text)
    mounts = "".join(f"mount --bind {folder / name} /etc/{name}; " for name in files)
    private = ["unshare", "--mount", "--propagation", "private", "sh", "-ec", f"{mounts}echo; exec sleep 300"]
    with subprocess.Popen([*site.enter["web"], *private], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            yield
        finally:
            process.kill()


def replicas_in(found):
    return [step["detail"].split()[0] for step in found["steps"] if step["step"] == "replica"]


TRACES = ("web api --port 8000", "web api.blue.mesh.internal --port 8000", "web shop", "web shop.blue")


@pytest.mark.parametrize("arguments", TRACES)
def test_one_broken_replica_of_five_is_named(site, arguments):
    with serving(site, REPLICAS[:-1]):
        found = site.trace(arguments)
        assert not found["ok"]
        assert "api5" in found["verdict"]
        assert "port 8000" in found["verdict"]
        with serving(site, REPLICAS[-1:]):
            found = site.trace(arguments)
    assert found["ok"], found
    assert len(replicas_in(found)) == (5 if "shop" in arguments else 4)


def test_replicas_that_are_all_on_another_host_are_tested_too(site):
    for name in ("cache1", "cache2"):
        attach(site, site.lab.hosts[1], name, "--alias", "cache")
    found = site.trace("web cache")
    assert (found["ok"], len(replicas_in(found))) == (True, 1)


def test_a_name_that_leads_elsewhere_is_a_warning(site, tmp_path):
    site.host.json("dns", "add", "shop.corp.example", "192.0.2.99")
    resolv_conf = "nameserver 169.254.53.53\nsearch corp.example\n"
    with serving(site, REPLICAS), configured(site, tmp_path, **{"resolv.conf": resolv_conf}):
        (step,) = (each for each in site.trace("web shop")["steps"] if each["state"] == "warn")
        assert step["detail"].startswith("web resolves shop to 192.0.2.99, not to the service's address")
        full = advised(step, "call it by its full name").split(", ")[1]
        assert {each["state"] for each in site.trace(f"web {full}")["steps"]} == {"ok"}


def test_a_name_that_two_compose_projects_use_is_a_warning(site):
    for project in ("blog", "wiki"):
        attach(site, site.host, project, "--alias", "sql", "--label", f"com.docker.compose.project={project}")
    (step,) = (each for each in site.trace("web sql")["steps"] if each["state"] == "warn")
    assert step["detail"] == "containers of the Compose projects blog and wiki all have the name sql"
    advised(step, "give each project its own network")
    site.host.json("detach", "blue", "--netns", f"/run/netns/{site.enter['wiki'][-1]}")
    assert {each["state"] for each in site.trace("web sql")["steps"]} == {"ok"}


def test_a_container_on_two_networks_is_one_source(site):
    site.host.json("network", "create", "back", "--internal")
    site.host.json("attach", "back", "--netns", f"/run/netns/{site.enter['near'][-1]}", "--name", "near")
    wait_for("near reaches the LAN", NOTICED_S, lambda: site.trace("near 192.0.2.2")["ok"])
    assert "no endpoint 'nobody'" in site.host.meshctl("trace", "near", "nobody").stderr
