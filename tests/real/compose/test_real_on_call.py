"""Prometheus watches the Compose guide's shop with the shipped rules: incidents fire alerts, and routine work does not."""

import json
import re
import subprocess
import time
from contextlib import contextmanager

import pytest

from meshctl.lab import wires
from tests.real.rigs import webtools
from tests.real.rigs.booted import wait_for
from tests.real.rigs.bootedmesh import NEXT, VERSION, has_version
from tests.real.rigs.movedshop import FOLDER, GUIDE, on_one_host
from tests.support import dockers, manual
from tests.support.alerts import ALERTS

pytestmark = [pytest.mark.long, pytest.mark.timeout(2700)]

ADDRESS = "127.0.0.1:9090"
INTERVAL_S = 5
FIRES_S = 360
UP = f"cd {FOLDER}; meshctl compose up --all"
# MeshdLate is right to fire when the test machine is overloaded.
EVER_FIRED = 'max_over_time(ALERTS{alertstate="firing",alertname!="MeshdLate"}[2h])'


class Prometheus:
    """Prometheus on the LAN's gateway, where it outlives the hosts."""

    def __init__(self, shop):
        self._hosts = shop.hosts
        self._prefix = wires.netns_prefix(shop.lan_namespace)

    @contextmanager
    def running(self, folder):
        targets = [f"{host.address}:9947" for host in self._hosts]
        config = {
            "global": {"scrape_interval": f"{INTERVAL_S}s", "evaluation_interval": f"{INTERVAL_S}s"},
            "rule_files": [str(ALERTS)],
            "scrape_configs": [{"job_name": "meshd", "static_configs": [{"targets": targets}]}],
        }
        (folder / "prometheus.yml").write_text(json.dumps(config))
        flags = [
            "--config.file=prometheus.yml",
            "--storage.tsdb.path=tsdb",
            f"--web.listen-address={ADDRESS}",
        ]
        with subprocess.Popen([*self._prefix, webtools.prometheus(), *flags], cwd=folder) as process:
            try:
                wait_for("the first scrapes", lambda: len(self.query("up == 1")) == len(targets), FIRES_S)
                yield self
            finally:
                process.terminate()

    def _get(self, path, *flags):
        curl = ["curl", "-fsSG", "--noproxy", "*", "--retry", "6", "--retry-all-errors", *flags]
        return json.loads(subprocess.check_output([*self._prefix, *curl, f"{ADDRESS}/api/v1/{path}"]))["data"]

    def query(self, expression):
        return [
            each["metric"] for each in self._get("query", "--data-urlencode", f"query={expression}")["result"]
        ]

    def alerts(self, state):
        found = (each for each in self._get("alerts")["alerts"] if each["labels"]["alertname"] != "MeshdLate")
        return [each["annotations"]["summary"] for each in found if each["state"] == state]

    def expect(self, pattern):
        def fires():
            time.sleep(1)
            return any(re.search(pattern, each) for each in self.alerts("firing"))

        wait_for(f"the alert {pattern!r}", fires, FIRES_S)

    def expect_silence(self, task):
        """Wait until each pending alert has either ended or fired, and require that none has fired."""
        time.sleep(6 * INTERVAL_S)  # an alert may become pending only after the task
        wait_for(
            f"the pending alerts of {task}", lambda: time.sleep(1) or not self.alerts("pending"), FIRES_S
        )
        time.sleep(INTERVAL_S)
        assert self.query(EVER_FIRED) == [], task


def do_routine_work(shop, prometheus):
    first, second, _ = shop.hosts
    first.sh(UP)
    shop.on_meshd = True
    first.sh(f"sed -i s/VERSION=1/VERSION=2/ {FOLDER}/.env; {UP}")
    prometheus.expect_silence("a deployment")

    for host in (second, first):
        host.sh(f"cd {FOLDER}; docker compose stop")
    prometheus.expect_silence("docker compose stop")
    assert all(host.sh("meshctl status").startswith("all is well") for host in shop.hosts)
    first.sh(UP)

    with shop.recovers_from("a reboot of the database's host"):
        first.power_off()
        first.clear_network()
        first.boot()
    shop.follow("Upgrade or roll back")
    assert all(has_version(host, host, NEXT) for host in shop.hosts)
    prometheus.expect_silence("a reboot and an upgrade")


def cause_incidents(shop, prometheus):
    first, second, third = shop.hosts
    assert "5432" in second.sh("meshctl trace api db --port 5433", check=False)
    began = time.monotonic()
    second.sh(
        "docker run -d --name worker --network shop_default --restart always --entrypoint sh nginx -c 'exit 3'"
    )
    first.sh("docker update --restart no shop-db-1; kill -KILL $(docker inspect -f {{.State.Pid}} shop-db-1)")
    wait_for("host3's alarm", lambda: "shop-db-1 on host1 crashed" in third.sh("meshctl status"), FIRES_S)
    first.sh(f"curl -fsS --noproxy '*' {first.address}:9947/healthz; meshctl diff; meshctl doctor")
    third.pull_the_plug()
    try:
        for alert in (
            r"shop-db-1 on host1 has crashed \(exit code 137\)",
            "cannot reach host host3",
            "worker on host2 keeps crashing",
        ):
            prometheus.expect(alert)
            shop.figures.append(f"after {time.monotonic() - began:.0f} s: {prometheus.alerts('firing')}")
    finally:
        third.clear_network()
        third.boot()
    first.sh("docker start shop-db-1")
    second.sh("docker rm -f worker")
    shop.wait_until_it_works("the repairs")
    wait_for("the end of all alerts", lambda: not prometheus.alerts("firing"), FIRES_S)
    journal = first.sh("journalctl -u meshd --since yesterday --grep shop-db-1")
    assert re.search(r"(?s)container exited[^\n]*exit_code=137.*crashed at.*alarm over", journal), journal


def test_incidents_fire_alerts_that_name_them_and_routine_work_fires_none(
    packages, tmp_path, record_property
):
    docker = max(dockers.default(), 26)  # Docker 20.10 comes with Compose 1
    with on_one_host(packages[VERSION], packages[NEXT], docker, tmp_path) as shop:
        manual.follow(GUIDE["Form a cluster"] + GUIDE["Place the services"], shop.shell)
        for host in shop.hosts:
            host.sh(f"""printf '\\n[metrics]\\nlisten = "{host.address}:9947"\\n' >>/etc/meshd/meshd.toml""")
            host.sh("systemctl restart meshd")
        with Prometheus(shop).running(tmp_path) as prometheus:
            do_routine_work(shop, prometheus)
            cause_incidents(shop, prometheus)
    for figure in shop.figures:
        record_property("figure", figure)
