"""Traefik and Prometheus run in Docker containers, with the files of configs/, and read meshd's feeds."""

import json
import re
import shutil
import subprocess
import tarfile
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from tests.real.rigs import conda, webtools
from tests.real.rigs.realdocker import IMAGE, Engine, image
from tests.support import manual
from tests.support.safety import promise

pytestmark = [pytest.mark.long, pytest.mark.timeout(conda.INSTALL_TIMEOUT_S + 600)]

CONFIGS = Path(__file__).parents[3] / "configs"
SOON_S = 120.0  # after errors, Traefik waits up to 90 s before it polls again
NAMES = ("shop.example.com", "www.example.com", "blog.example.com")
SRV_JOB = """\
  - job_name: srv
    dns_sd_configs:
      - names: [_80._tcp.api.blue.mesh.internal]
        refresh_interval: 1s
"""

DOCUMENTED_RULES = manual.lines(manual.page("docs/guides/feeds.md"), "meshctl policy allow")


def add_image(engine, name, program):
    """Make an image of busybox, the C library and a program, which is its entry point."""
    archive = shutil.copy(image(engine.dir.parent), engine.dir / "more.tar")
    libraries = subprocess.check_output(["ldd", "/bin/sh"], text=True)
    with tarfile.open(archive, "a", dereference=True) as tar:
        tar.add(program, "bin/program")
        for library in re.findall(r"/\S+", libraries):
            tar.add(library)
    engine.well("import", "-c", 'ENTRYPOINT ["/bin/program"]', str(archive), name)
    Path(archive).unlink()


class Site(NamedTuple):
    lab: Lab
    here: Engine  # runs Traefik and Prometheus
    there: Engine
    folder: Path  # a copy of configs/traefik

    def serve(self, engine, name, *labels, network="blue"):
        """Run a web server that answers with its name, and has one metric."""
        script = f"echo {name} >/tmp/index.html; echo 'orders 7' >/tmp/metrics; exec httpd -f -p 8000 -h /tmp"
        flags = [word for label in labels for word in ("--label", label)]
        engine.run(name, network, *flags, command=("sh", "-c", script))

    def get(self, name, host=None, scheme="https"):
        """Request a page from the LAN, and verify the certificate. Return the body, or else the status."""
        address = (host or self.there.host).address
        done = subprocess.run(
            ["ip", "netns", "exec", self.lab.lan, "curl", "-s", "--noproxy", "*", "--max-time", "10",
             "--cacert", self.folder / "tls/cert.pem", "--connect-to", f"::{address}:",
             "--write-out", "\n%{http_code}", f"{scheme}://{name}/"],
            capture_output=True, text=True, check=False,
        )  # fmt: skip
        body, _, status = done.stdout.rpartition("\n")
        return body.strip() if status == "200" else int(status)

    def answers(self, name, *expected):
        """Wait until a few requests in a row get exactly these answers."""
        seen = []

        def so():
            seen[:] = [self.get(name) for _ in range(4)]
            return {*seen} == {*expected}

        try:
            wait_for(f"{name} answers {expected}", SOON_S, so)
        except Exception as error:
            error.add_note(f"{seen}\n{self.log()}")
            raise

    def log(self):
        done = self.here.docker("logs", self.here.well("ps", "-aq", "--filter", "name=traefik"))
        return done.stdout + done.stderr


@pytest.fixture(scope="module")
def cluster(lab, tmp_path_factory):
    folder = tmp_path_factory.mktemp("feeds")
    engines = [Engine(host, folder / host.name) for host in lab.hosts]
    here, there = engines
    with ExitStack() as stack:
        here.host.json("network", "create", "blue")
        for engine in engines:
            stack.callback(engine.down)
            engine.up()
            engine.host.wait_network("blue")
            engine.join("blue")
            stack.enter_context(engine.names_are_read())
        here.host.configure(feeds={"traefik": True, "prometheus": True})
        here.host.json("reload")
        site = Site(lab, here, there, shutil.copytree(CONFIGS / "traefik", folder / "traefik"))
        webtools.certificate(site.folder / "tls", *NAMES)
        file = site.folder / "compose.yaml"
        add_image(here, re.search(r"image: (\S+)", file.read_text())[1], webtools.traefik())
        up = [here.compose, "--host", f"unix://{here.socket}", "--file", file, "up", "-d"]
        subprocess.run(up, stdin=subprocess.DEVNULL, check=True, timeout=SOON_S)
        site.answers(NAMES[0], 404)
        yield site


@pytest.fixture
def site(cluster):
    """The cluster with Traefik. Afterwards, removes the test's containers, services and policy."""
    yield cluster
    host = cluster.here.host
    if not host.alive:
        host.start()
    for engine in (cluster.here, cluster.there):
        for name in engine.well("ps", "-a", "--format", "{{.Names}}").split():
            if "traefik" not in name:
                engine.well("rm", "-f", name)
    for each in host.json("policy", "ls"):
        host.json("policy", "rm", each["id"])
    for each in host.get("services"):
        if each["name"] != "traefik":
            host.json("service", "rm", each["id"])


def test_one_label_puts_a_service_behind_https_on_every_host(site):
    label = "meshd.service=web 80:8000 https=shop.example.com https=WWW.example.com check=http:/"
    site.serve(site.here, "web1", label)
    site.serve(site.there, "web2", label)
    site.answers("shop.example.com", "web1", "web2")
    for host in site.lab.hosts:
        assert site.get("www.example.com", host) in ("web1", "web2")
        assert site.get("shop.example.com", host, "http") == 301
    assert site.get("blog.example.com") == 404

    site.there.host.json("endpoint", "drain", "web2")
    site.answers("shop.example.com", "web1")
    site.there.host.json("endpoint", "undrain", "web2")
    site.answers("shop.example.com", "web1", "web2")
    site.there.well("rm", "-f", "web2")
    assert [site.get("shop.example.com") for _ in range(6)] == ["web1"] * 6, "Traefik tries another backend"
    site.here.well("rm", "-f", "web1")
    site.answers("shop.example.com", 503)
    site.here.host.json("service", "rm", "web")
    site.answers("shop.example.com", 404)


def test_routes_outlast_the_daemon_and_follow_changes_once_it_is_back(site):
    label, host = "meshd.service=blog 8000 https=blog.example.com", site.here.host
    site.serve(site.there, "blog1", label)
    site.answers("blog.example.com", "blog1")
    for end in (host.kill, host.stop):
        errors = site.log().count("Provider error")
        end()
        wait_for("Traefik misses the feed", SOON_S, lambda n=errors: site.log().count("Provider error") > n)
        assert site.get("blog.example.com", host) == "blog1"
        host.start()
        assert site.get("blog.example.com", host) == "blog1"
    site.serve(site.there, "blog2", label)
    site.answers("blog.example.com", "blog1", "blog2")


def test_the_documented_rules_let_an_isolated_traefik_work(site):
    host, label = site.here.host, "meshd.service=web 80:8000 https=shop.example.com"
    site.serve(site.there, "web1", label)
    site.answers("shop.example.com", "web1")
    for line in DOCUMENTED_RULES:
        host.json(*line.replace("'", "").split()[1:])
    host.json("policy", "isolate", "blue", "--ingress", "--egress")
    site.serve(site.here, "web2", label)
    site.answers("shop.example.com", "web1", "web2")


def test_prometheus_scrapes_the_containers_of_all_hosts(site):
    labels = ("meshd.service=api 80:8000", "meshd.label.metrics.port=8000")
    site.serve(site.here, "api1", *labels)
    site.serve(site.there, "api2", *labels)
    site.serve(site.there, "silent")
    config = site.folder / "prometheus.yml"
    text = (CONFIGS / "prometheus.yml").read_text().replace("scrape_interval: 15s", "scrape_interval: 1s")
    config.write_text(f"{text}{SRV_JOB}global:\n  scrape_interval: 1s\n")
    add_image(site.here, "prometheus", webtools.prometheus())
    # Docker gives the default route to its own network, as it may to Compose's default network.
    site.here.well("network", "create", "a-default")
    site.here.well(
        "create", "--name", "prometheus", "--network", "a-default", "--volume", f"{config}:/prometheus.yml:ro",
        "prometheus", "--config.file=/prometheus.yml",
    )  # fmt: skip
    site.here.well("network", "connect", "blue", "prometheus")
    site.here.well("start", "prometheus")

    def scraped(job, condition=""):
        url = f"http://127.0.0.1:9090/api/v1/query?query=orders%7Bjob=%22{job}%22%7D{condition}"
        text = site.here.docker("exec", "prometheus", "wget", "-qO-", url).stdout
        return [each["metric"] for each in json.loads(text)["data"]["result"]] if text else []

    wait_for(
        "both jobs scrape both replicas",
        SOON_S,
        lambda: len(scraped("containers")) == len(scraped("srv")) == 2,
    )
    assert {
        (each["endpoint"], each["host"], each["network"], each["instance"]) for each in scraped("containers")
    } == {
        (name, engine.host.name, "blue", f"{engine.ip(name, 'blue')}:8000")
        for name, engine in (("api1", site.here), ("api2", site.there))
    }

    def failures():
        text = site.here.well("exec", "prometheus", "wget", "-qO-", "http://127.0.0.1:9090/metrics")
        return float(re.search(r"^prometheus_sd_http_failures_total (.*)", text, re.MULTILINE)[1])

    before = failures()
    site.here.host.kill()
    wait_for("Prometheus misses the feed twice", SOON_S, lambda: failures() >= before + 2)
    site.there.well("exec", "api2", "sh", "-c", "echo 'orders 8' >/tmp/metrics")
    wait_for("scrapes continue", SOON_S, lambda: scraped("containers", "==8"))


def test_a_container_of_dockers_own_network_is_refused(site):
    fetch = ("wget", "-qO-", "http://169.254.53.53:7954/prometheus")
    with promise("only meshd's containers read the feeds"):
        assert "403" in site.here.refused("run", "--rm", IMAGE, *fetch)
