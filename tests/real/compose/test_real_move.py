"""The Compose guides in docs/start, typed as printed on three hosts booted by systemd, under a steady client.
No confirmed order may be lost, and requests may fail only where the guide announces downtime."""

import re

import pytest

from meshctl.lab.host import wait_for
from tests.real.rigs.booted import BootedHost
from tests.real.rigs.bootedmesh import NEXT, VERSION, has_version
from tests.real.rigs.movedshop import BY_HAND, FOLDER, GUIDE, ORIGINAL, RECOVER_S, Shop, on_one_host
from tests.support import manual

pytestmark = [pytest.mark.long, pytest.mark.timeout(2700)]


def form_a_cluster(shop: Shop) -> None:
    shop.follow("Form a cluster")


def place_the_services(shop: Shop) -> None:
    shop.follow("Place the services")


def prepare_by_hand(shop: Shop) -> None:
    shop.follow("Prepare the hosts")


def switch_over(shop: Shop) -> None:
    with shop.serving("Switch over", downtime=True):
        manual.follow(shop.pages["Switch over"], shop.shell)
        shop.on_meshd = True
    assert "shop" not in shop.hosts[0].sh("docker network ls --filter driver=bridge")


def add_additions(shop: Shop) -> None:
    for heading in ("HTTPS", "Replicated databases", "Monitoring"):
        shop.follow(heading)
    shop.use_additions()


def update_the_application(shop: Shop) -> None:
    shop.follow("Update the application")
    assert all("shop-api:2" in host.sh("docker ps") for host in shop.hosts[:2])


def roll_back_a_failed_migration(shop: Shop) -> None:
    choose, *_, update = (line for _, line, _ in manual.steps(GUIDE["Update the application"]))
    with shop.serving("A failed migration and its rollback"):
        running = shop.containers()
        failed = shop.shell("host1", f"{choose.replace('=2', '=broken')} && {update}")
        assert failed.returncode != 0
        assert "migrate did not complete" in failed.stdout
        manual.follow(GUIDE["Roll back"], shop.shell)
        assert "VERSION=2" in shop.hosts[1].sh(f"cat {FOLDER}/.env")
        assert shop.containers() == running


def update_without_ssh(shop: Shop) -> None:
    (job,) = re.findall(r"`(migrate = .*?)`", GUIDE["Without ssh"])
    for host in shop.hosts[:2]:
        host.sh(f"cd {FOLDER}; sed -i '/^.services/a {job}' placement.toml; sed -i s/=2/=1/ .env")
    shop.follow("Without ssh")
    assert all("shop-api:1" in host.sh("docker ps") for host in shop.hosts[:2])
    shop.hosts[0].sh(f"cd {FOLDER}; meshctl compose up --all; sed -i /^migrate/d placement.toml")


def roll_back_a_failed_migration_by_hand(shop: Shop) -> None:
    choose, *_, update = (line for _, line, _ in manual.steps(BY_HAND["Update the application"]))
    with shop.serving("A failed migration and its rollback"):
        assert shop.shell("host1", f"{choose.replace('=2', '=broken')} && {update}").returncode != 0
        assert "shop-api:broken" not in shop.hosts[0].sh("docker ps")
        assert "nothing was drained" in shop.shell("host2", update).stdout
        done = shop.shell("host1", f"{choose} && {update}")
        assert done.returncode == 0, done.stdout


def update_meshd(shop: Shop) -> None:
    shop.follow("Upgrade or roll back")
    assert all(has_version(host, host, NEXT) for host in shop.hosts)


def move_services(shop: Shop) -> None:
    with_data, without_data = GUIDE["Move a service to another host"].split("### Without data")
    shop.database_host = "host3"
    with shop.serving("Move the database", downtime=True):
        manual.follow(with_data, shop.shell)
    assert "postgres" not in shop.hosts[0].sh("docker ps --all")
    shop.entry_hosts = ("host1",)
    with shop.serving("Move web and api"):
        manual.follow(without_data, shop.shell)
        shop.entry_hosts = ("host1", "host3")
    assert "shop-api" not in shop.hosts[1].sh("docker ps --all")
    assert "shop-api:2" in shop.hosts[2].sh("docker ps")


def move_the_database_by_hand(shop: Shop) -> None:
    shop.database_host = "host2"
    shop.follow("Move a service to another host", downtime=True)
    assert "postgres" not in shop.hosts[0].sh("docker ps --all")


def back_up(shop: Shop) -> None:
    orders = shop.orders()
    shop.follow("Back up")
    (restore,) = re.findall(r"`(meshctl compose exec .*)`", GUIDE["Back up"])
    shop.shell(
        "host1",
        f"meshctl compose exec db psql -U postgres -c 'create database restored'; {restore} -d restored",
    )
    assert not shop.missing(orders, "host3", "docker compose exec db psql -d restored")


def restart_and_reboot(shop: Shop) -> None:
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


def remove_additions(shop: Shop) -> None:
    shop.has_additions = False
    shop.follow("Remove the additions")


def restore_after_the_death_of_the_databases_host(shop: Shop) -> None:
    restore, after_return = GUIDE["If the database's host dies"].split("### When the host returns")
    first, second, third = shop.hosts
    manual.follow(GUIDE["Back up"], shop.shell)
    second.write("/root/shop.sql", first.sh("cat /root/shop.sql"))
    third.pull_the_plug()
    third.clear_network()
    manual.follow(restore, shop.shell)
    shop.database_host = "host2"
    shop.entry_hosts = ("host1", "host2")
    wait_for("the shop takes orders again", RECOVER_S, lambda: not shop.order(first))

    third.boot()
    wait_for("the alarm", RECOVER_S, lambda: "second copy" in shop.shell("host3", "meshctl status").stdout)
    wait_for("the returned host takes orders", RECOVER_S, lambda: not shop.order(third))
    with shop.serving("Remove the old database", downtime=True):
        for host in shop.hosts * 10:
            shop.order(host)
        assert "orders" in shop.shell("host3", "docker compose exec -T db pg_dump -U postgres").stdout
        manual.follow(after_return, shop.shell)
    assert "shop-" not in third.sh("docker ps --all")


def remove_meshd(shop: Shop) -> None:
    shop.on_meshd, shop.database_host = False, "host1"
    shop.follow("Return to one host", downtime=True)
    assert shop.shell("host1", "cat compose.yaml").stdout == ORIGINAL
    shop.follow("Remove meshd")
    for host in shop.hosts:
        assert "meshd" not in host.sh("docker network ls; nft list ruleset; ls /etc /var/lib")


WITH_COMPOSE_1 = (
    form_a_cluster,
    prepare_by_hand,
    switch_over,
    update_the_application,
    roll_back_a_failed_migration_by_hand,
    update_meshd,
    move_the_database_by_hand,
    remove_meshd,
)
WITH_MESHCTL = (
    form_a_cluster,
    place_the_services,
    switch_over,
    add_additions,
    update_the_application,
    roll_back_a_failed_migration,
    update_without_ssh,
    update_the_application,
    update_meshd,
    move_services,
    back_up,
    restart_and_reboot,
    remove_additions,
    restore_after_the_death_of_the_databases_host,
    remove_meshd,
)
WITH_OLDEST_COMPOSE_2 = (
    form_a_cluster,
    place_the_services,
    switch_over,
    update_the_application,
    roll_back_a_failed_migration,
    move_services,
)
"""The tasks in which Compose decides which containers to recreate."""
TASKS = {20: WITH_COMPOSE_1, 26: WITH_OLDEST_COMPOSE_2, 28: WITH_MESHCTL}


@pytest.mark.parametrize("docker", TASKS)
def test_the_guide_loses_no_data_and_its_updates_lose_no_request(docker, packages, tmp_path, record_property):
    with on_one_host(packages[VERSION], packages[NEXT], docker, tmp_path) as shop:
        for task in TASKS[docker]:
            task(shop)
    for figure in (*shop.figures, f"all {len(shop.orders())} confirmed orders are in the database"):
        record_property("figure", f"Docker {docker}: {figure}")
