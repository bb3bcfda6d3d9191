"""Renaming a host and merging two clusters, as docs/operation/operate.md describes them."""

from contextlib import closing

import pytest

from meshctl.lab.cluster import Lab
from meshctl.lab.host import wait_for
from meshctl.lab.ping import ping
from tests.lab.labtools import Attached, reinstall
from tests.support.advice import ends, printed
from tests.support.sockets import Server, answers

pytestmark = pytest.mark.long

SETTLE_S = 60


@pytest.fixture
def lab(tmp_path):
    made = Lab.up(2, tmp_path / "lab")
    yield made
    made.down()


def attach(lab, host, network, name):
    host.wait_network(network)
    ns = lab.container(name)
    return Attached(host, ns, host.json("attach", network, "--netns", f"/run/netns/{ns}", "--name", name))


@pytest.mark.remedy("port-host-unknown")
def test_renamed_host_keeps_its_identity_and_endpoints(lab):
    one, two = lab.hosts
    one.json("network", "create", "blue")
    web, db = attach(lab, one, "blue", "web"), attach(lab, two, "blue", "db")
    ids = {member["id"] for member in one.get("members")}
    one.json("service", "create", "blue", "db", "--port=8000", "-p", "8080:8000@host2")

    two.stop()
    two.configure(host={"name": "storage"})
    two.start()

    def hosts_of_endpoints():
        return {each["name"]: each["host"] for each in one.get("endpoints")}

    wait_for("host1 knows the new name", SETTLE_S, lambda: hosts_of_endpoints()["db"] == "storage")
    assert {member["id"] for member in one.get("members")} == ids
    wait_for("web reaches db", SETTLE_S, lambda: ping(web.ns, db.v4).received > 0)

    printed(one, "port 8080:8000/tcp@host2 of service blue/db names a host that is not a member")
    one.json("service", "update", "db", "--publish", "8080:8000@storage")
    with closing(Server(db.ns, "db")):
        wait_for("the port is open", SETTLE_S, lambda: answers(lab.lan, two.address, 8080))
    ends(one, "not a member")


def test_clusters_merge_through_an_export(lab, tmp_path):
    one, two = lab.hosts

    def move(*command):
        """Take host2 out of its cluster, and set it up again with `meshctl init` or `join`."""
        two.json("leave")
        wait_for("host2's daemon ends", SETTLE_S, lambda: not two.alive)
        reinstall(two)
        for name in ("meshd.toml", "cluster.toml", "keyring"):
            (two.dir / "etc" / name).unlink(missing_ok=True)
        lab._write_config(two, *command)
        two.start()

    def apply(text):
        (tmp_path / "old.toml").write_text(text)
        return one.meshctl("apply", "-f", str(tmp_path / "old.toml"), "--keep-extra")

    move("init")
    one.json("network", "create", "shop", "--subnet", "10.50.0.0/20")
    one.json("service", "create", "shop", "front", "--port", "80")
    two.json("network", "create", "shop", "--subnet", "10.50.0.0/21")
    two.json("service", "create", "shop", "sql", "--port", "5432", "--select", "app=db")
    two.json("policy", "isolate", "shop", "--select", "app=db")
    exported = two.meshctl("export").stdout

    move("join", one.json("token")["token"])
    one.wait_alive(2)
    assert "network shop exists with other settings" in apply(exported).stderr
    renamed = exported.replace("[network.shop", "[network.store")
    assert "overlaps network shop" in apply(renamed).stderr
    lines = [line for line in renamed.splitlines() if not line.startswith(("subnets", "gateways", "vni"))]
    done = apply("\n".join(lines))
    assert done.returncode == 0, done.stderr
    assert "+ service store/sql" in done.stdout
    assert "+ isolation store" in done.stdout
    assert {each["name"] for each in one.get("services")} == {"front", "sql"}

    web, cache = attach(lab, one, "store", "web"), attach(lab, two, "store", "cache")
    wait_for("web reaches cache", SETTLE_S, lambda: ping(web.ns, cache.v4).received > 0)
