"""The commands of docs/guides/sites.md work as printed, and print what the page shows."""

import json
import re
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from meshctl.lab import wires
from meshctl.lab.cluster import HOST_VARIABLE
from meshctl.lab.host import wait_for
from tests.lab.capture import Capture
from tests.lab.sites import RESUMES_S, carries, complaints, sites, talk
from tests.support import manual
from tests.support.advice import ends
from tests.support.sockets import Server, ask

pytestmark = [pytest.mark.long, pytest.mark.timeout(600)]

PAGE = manual.page("docs/guides/sites.md") + manual.page("docs/internals/routing.md")
INSPECTS = re.compile("members|curl|trace")  # these commands may be repeated until the hosts have caught up
SECTIONS = manual.sections(PAGE)
JOIN = manual.steps(SECTIONS["Join the hosts"])
CONNECT_AND_PUBLISH = manual.steps(SECTIONS["Connect containers"] + SECTIONS["Publish a service from home"])
PRIVATE_LAN = manual.steps(SECTIONS["Use a private LAN between servers"])
FIXED_ADDRESS = manual.steps(SECTIONS["Give containers a fixed outgoing address"])
LAB_COMMANDS = manual.lines(PAGE, "meshctl lab ")


def comparable(output: str) -> list[str]:
    lines = (" ".join(re.sub(r"\b0\.2\.\d+\S*", "VERSION", line).split()) for line in output.splitlines())
    return [line for line in lines if line != "..."]


def prints(argv, environment, expected):
    done = subprocess.run(argv, env=environment, capture_output=True, text=True, check=False, timeout=120)
    print(argv[-1], done.stdout, done.stderr)
    return (
        done.stdout + " "
        if not done.returncode and {*comparable(expected)} <= {*comparable(done.stdout)}
        else ""
    )


def test_the_walk_through(tmp_path):
    with sites(tmp_path, bare=True) as site:
        token = ""
        for machine, line, expected in JOIN + CONNECT_AND_PUBLISH:
            host = site.hosts[0] if machine == "client" else site.lab.host(machine)
            shell = ("sh", "-c", line.replace("TOKEN", token).removesuffix(" &"))
            argv = [*wires.netns_prefix(site.lab.lan), *shell] if machine == "client" else host.argv(*shell)
            environment = {**host.environment(), HOST_VARIABLE: str(host.dir), "no_proxy": "*"}
            if line.endswith("&"):
                host.wait_network("blue")
                process = subprocess.Popen(argv, env=environment, cwd=tmp_path, stdin=subprocess.DEVNULL)
                site.stack.callback(process.wait)
                site.stack.callback(host.close)  # ends the host's processes
            elif INSPECTS.search(line):
                wait_for(line, RESUMES_S, lambda run=(argv, environment, expected): prints(*run))
            else:
                output = prints(argv, environment, expected)
                assert output, line
                token = next(iter(re.findall(r"meshd1\.\S+", output)), token)
        for host in site.hosts:
            ends(host)


def test_the_lab_has_the_hosts_of_the_page(tmp_path):
    up, members, down = (line.split()[1:] for line in LAB_COMMANDS)
    folder = ("--dir", str(tmp_path / "lab"))

    def run(words, expected=""):
        return prints(
            [str(Path(sys.executable).with_name("meshctl")), *words[:2], *folder, *words[2:]], None, expected
        )

    try:
        assert run(up)
        shown = next(each.shown for each in JOIN if "members" in each.line)
        wait_for("the members of the page", RESUMES_S, lambda: run(members, shown))
        lab = json.loads((tmp_path / "lab/lab.json").read_text())["id"]
    finally:
        assert run(down)
    assert [*wires.NAMED.glob(f"{lab}-*")] == []


@pytest.fixture
def servers(tmp_path):
    with sites(tmp_path, 2, ()) as site:
        site.hosts[0].json("network", "create", "blue", "--encrypted", "--subnet", "10.1.0.0/20")
        pair = [site.attach(host, "blue", f"c{host.number}") for host in site.hosts]
        talk(*pair)
        yield site, pair


def follow(site, steps):
    for machine, line, _ in steps:
        done = site.lab.host(machine.replace("server", "host")).run("sh", "-c", line)
        assert not done.returncode, done.stderr


def test_the_routes_move_the_traffic_to_the_private_lan(servers, tmp_path):
    site, pair = servers
    one, other = site.hosts
    wires.batch(one.ns, [f"link add eth1 type veth peer name eth1 netns {other.ns}"])
    for host in site.hosts:
        wires.batch(host.ns, [f"addr add 172.16.0.{host.number}/24 dev eth1", "link set eth1 up"])
    follow(site, PRIVATE_LAN)
    with site.cut(one, other), Capture(one.ns, "eth1", "udp port 17947", tmp_path / "private") as capture:
        talk(*pair)
        assert carries(*pair)
        assert one.json("ping", "host2")["ok"]
    assert sum(map(len, capture.frames())) > 100_000
    assert complaints(*site.hosts) == []


def test_the_rule_gives_one_servers_containers_a_fixed_address(servers):
    site, pair = servers
    wires.batch(site.hosts[0].ns, ["addr add 192.0.2.10/24 dev eth0"])
    with closing(Server(site.lab.lan, "partner")):

        def seen():
            return [ask(each.ns, "192.0.2.254", 8000)[1] for each in pair]

        assert seen() == ["192.0.2.1", "192.0.2.2"]
        follow(site, FIXED_ADDRESS)
        assert seen() == ["192.0.2.10", "192.0.2.2"]
    assert carries(*pair)
    assert complaints(*site.hosts) == []
