"""docs/compose.md, typed as printed on three hosts booted by systemd. The application must then recover from restarts
and reboots with no manual step, with all its data and at the same addresses."""

import pytest
from booted import BootedHost
from bootedmesh import VERSION
from movedshop import moved

pytestmark = [pytest.mark.long, pytest.mark.timeout(1500)]


@pytest.mark.parametrize("docker", [26, 28])
def test_the_moved_application_recovers_from_restarts_and_reboots(
    docker, packages, tmp_path, record_property
):
    with moved(packages[VERSION], docker, tmp_path) as shop:
        with shop.recovers_from("a restart of all containers"):
            shop.on_all(lambda host: host.sh("docker restart $(docker ps --quiet)"))
        for host in shop.hosts:
            with shop.recovers_from(f"a reboot of {host.name}"):
                host.power_off()
                host.clear_network()
                host.boot()
        with shop.recovers_from("a power cut on all hosts"):
            shop.on_all(BootedHost.pull_the_plug)
            shop.on_all(BootedHost.clear_network)
            shop.on_all(BootedHost.boot)
    for event, seconds in shop.recoveries.items():
        record_property(
            "figure", f"Docker {docker}: the shop works {seconds:.0f} s after the start of {event}"
        )
