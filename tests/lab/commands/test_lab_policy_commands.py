"""`meshctl policy`, `apply` and `export` as an operator uses them, with real packets."""

import re
import shlex

import pytest

from meshctl.lab.host import wait_for
from meshd.system.agent.housekeeping import REST_AT_MOST_S
from tests.lab.labtools import released_package
from tests.support.advice import NOTICED_S
from tests.support.published import LAN_V4, V4, asked, served
from tests.support.safety import promise

DROPPED = "TimeoutError"
BEFORE_POLICY = "0.1.0 (second)"


@pytest.fixture
def shop(lab3, overlay, attach):
    """web, db and cache on three hosts. db answers on port 80 with the caller's address."""
    web, db, cache = (
        attach(host, overlay, "--name", name, "--label", f"app={name}")
        for host, name in zip(lab3.hosts, ("web", "db", "cache"), strict=True)
    )
    with served(db):
        yield web, db, cache


def call(client, address, *, passes, port=80):
    (answer,) = asked(client.ns, ("tcp", address, port), seconds=15 if passes else 0.3)
    if passes:
        assert answer != DROPPED
    else:
        with promise("the policy lets no forbidden packet through"):
            assert answer == DROPPED


def run(host, line, status=0):
    done = host.meshctl(*shlex.split(line))
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def counted(host):
    found = (each for each in host.json("metrics") if each["name"] == "meshd_policy_denied_packets_total")
    return {each["labels"]["verdict"] for each in found if each["value"]}


@pytest.mark.long
def test_an_operator_audits_takes_the_suggestion_enforces_and_sees_the_drops(lab3, overlay, shop):
    web, db, cache = shop
    first = lab3.hosts[0]
    first.json("policy", "isolate", overlay, "--select", "app=db", "--audit")
    call(web, db.v4, passes=True)
    call(web, db.v6, passes=True)
    (flow,) = first.json("policy", "denied")
    assert [flow[key] for key in ("from", "to", "port", "verdict", "host")] == [
        "web",
        "db",
        "80/tcp",
        "audit",
        "host2",
    ]
    suggested = run(first, "policy denied --suggest")
    assert suggested == f"meshctl policy allow {overlay} --from app=web --to app=db --port 80\n"
    run(first, suggested.removeprefix("meshctl"))
    first.json("policy", "isolate", overlay, "--select", "app=db")

    call(cache, db.v4, passes=False)
    call(web, db.v4, passes=True)
    assert run(first, "policy test web db --port 80").startswith("allowed: ")
    assert run(first, "policy test cache db --port 80", 1).startswith("denied: ")
    assert "policy " in run(first, "trace web db --port 80")
    traced = run(cache.host, "trace cache db --port 80", 1)
    assert f"do: meshctl policy allow {overlay} --from app=cache --to app=db --port 80\n" in traced
    assert [(each["from"], each["port"], each["verdict"]) for each in first.json("policy", "denied")] == [
        ("cache", "80/tcp", "dropped")
    ]
    wait_for("both verdicts' metrics", 2 * REST_AT_MOST_S, lambda: counted(db.host) == {"dropped", "audit"})

    first.json("policy", "allow", overlay, "--from", "web", "--to", "db", "--port", "81")
    assert "wrong: connections to port 81 of db are refused" in run(cache.host, "trace web db --port 81", 1)
    assert len(first.json("policy", "denied")) == 1  # the probes of a trace are not counted

    rule = run(first, "policy ls -q --filter ports=80/tcp").strip()
    first.json("policy", "rm", rule)
    call(web, db.v4, passes=False)


@pytest.mark.long
def test_a_file_from_windows_opens_a_service_to_one_caller(lab3, overlay, shop, tmp_path):
    web, db, _ = shop
    first, file = lab3.hosts[0], tmp_path / "mesh.toml"
    text = """
        [network.NAME]
        ipv6 = true
        isolate = [{ ingress = true, egress = true }]
        allow = [{ from = "web", to = "sql", ports = 5432 }]
        service.sql = { select = "app=db", ports = "5432:80" }
        test = [{ from = "outside", to = "sql", expect = "deny" }]
    """.replace("NAME", overlay)
    file.write_bytes(text.replace("\n", "\r\n").encode("utf-16"))
    assert run(first, f"apply -f {file}").endswith("1 test passed; 4 changes made\n")
    assert run(first, f"apply -f {file}") == "1 test passed; no changes\n"
    address = first.get("services", "sql")["ips"][0].partition("/")[0]
    assert asked(web.ns, ("tcp", address, 5432)) == [web.v4]
    call(shop[2], db.v4, passes=False)
    assert "fine: web reaches service sql" in run(first, "trace web sql")
    assert "--from app=cache --to app=db --port 80" in run(first, "trace cache sql", 1)

    file.write_text(re.sub("allow = .*", "", text))
    assert run(lab3.hosts[1], f"apply -f {file}").endswith("1 test passed; 1 change made\n")
    assert asked(web.ns, ("tcp", address, 5432), seconds=0.3) == [DROPPED]

    file.write_text(text.replace('"web"', f'"{LAN_V4}"'))
    assert f"error: {file}:7: " in run(first, f"apply -f {file}", 1)
    file.write_text(run(lab3.hosts[2], "export") + "#" * (2 << 20))  # larger than any other request may be
    assert run(first, f"apply -f {file} --prune").startswith("no changes\n")


@pytest.mark.long
def test_commands_in_the_notes_close_a_published_port_and_open_it_again(lab3, overlay, attach):
    first, _, third = lab3.hosts
    web = attach(first, overlay, "--name", "web", "--publish", "8080:80")
    with served(web):
        said = run(first, f"policy allow {overlay} --from host --to web")
        call(third, V4, passes=True, port=8080)
        said = run(third, re.search(r"run: meshctl (.*)", said)[1])
        call(third, V4, passes=False, port=8080)
        run(third, re.search(r"8080:80/tcp of web; to open it, run: meshctl (.*)", said)[1])
        call(third, V4, passes=True, port=8080)


@pytest.mark.long
@pytest.mark.remedy("old-version")
def test_a_released_version_keeps_the_records_and_is_named(lab3, overlay, shop):
    _, db, cache = shop
    first, second, _ = lab3.hosts

    def alarmed():
        return any(
            re.search("host2 runs a version of meshd before.*; upgrade meshd there", line)
            for line in first.status()["health"]
        )

    first.json("policy", "isolate", overlay, "--select", "app=db")
    first.json("policy", "allow", overlay, "--from", "cache", "--to", "db")
    with released_package(lab3, BEFORE_POLICY) as old:
        second.stop()
        second.start(old)
        try:
            wait_for("the alarm", NOTICED_S, alarmed)
            assert "host2 runs a version of meshd before" in run(first, f"policy isolate {overlay}", 1)
            wait_for("one digest", 30, lambda: first.status()["digest"] == second.status()["digest"])
        finally:
            second.stop()
            second.start()
    wait_for("the end of the alarm", NOTICED_S, lambda: not alarmed())
    assert second.get("policy") == first.get("policy")
    call(cache, db.v4, passes=True)
    call(shop[0], db.v4, passes=False)
