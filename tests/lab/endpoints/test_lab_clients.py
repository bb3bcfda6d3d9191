"""Laptops that join with the real wg-quick, from behind NAT. The hosts use the kernel's WireGuard if it has one, and
otherwise wireguard-go."""

import base64
import re
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from ipaddress import ip_network
from pathlib import Path

import pytest

from meshctl.lab import tcp, wires
from meshctl.lab.cluster import Lab
from meshctl.lab.host import SETTLE_S, Host, wait_for
from meshctl.lab.ping import ping
from meshctl.wgclients import launch, wgquick
from tests.lab import wireguard
from tests.lab.labtools import Attach, NewNetwork, lose_state, reinstall
from tests.lab.sites import reaches, sites
from tests.support import advice
from tests.support.acceleration import is_fast, is_silent, skip_unless_supported, wait_fast
from tests.support.lab_lanaddress import table
from tests.support.laptop import Laptop, laptop_on
from tests.support.safety import promise
from tests.support.sockets import Server, ask, connect, exchange

long, remedy = pytest.mark.long, pytest.mark.remedy
AddClient = Callable[..., str]


@pytest.fixture
def laptop(lab2: Lab) -> Iterator[Laptop]:
    with laptop_on(lab2.id, lab2.dir.parent) as made:
        yield made


@pytest.fixture
def own_lab(tmp_path: Path) -> Iterator[tuple[Lab, Laptop]]:
    """Two hosts with the network blue, and a laptop, for a test that changes the hosts for good."""
    lab = Lab.up(2, tmp_path / "lab")
    try:
        lab.hosts[0].json("network", "create", "blue")
        lab.hosts[1].wait_network("blue")
        with laptop_on(lab.id, tmp_path) as made:
            yield lab, made
    finally:
        lab.down()


@pytest.fixture
def add(new_network: NewNetwork) -> Iterator[AddClient]:
    """``add(host, network, name, *flags)`` returns a new client's file. The client is removed after the test."""
    added = []

    def add_one(host: Host, network: str, name: str, *flags: str) -> str:
        added.append((host, network, name))
        return client_file(host, network, name, *flags)

    yield add_one
    for host, network, name in added:
        host.meshctl("client", "rm", network, name)


def client_file(host: Host, *arguments: str) -> str:
    done = host.meshctl("client", "add", *arguments)
    assert done.returncode == 0, done.stderr
    return done.stdout


def values(config: str, key: str) -> list[str]:
    return re.findall(rf"(?m)^{key} = (.*)", config)[0].split(", ")


def addresses(config: str) -> list[str]:
    return [each.partition("/")[0] for each in values(config, "Address")]


def container(lab: Lab, host: Host, name: str) -> str:
    """Attach a container to blue, and return its address."""
    made = host.json("attach", "blue", "--netns", lab.container(name), "--name", name)
    return made["ips"][0].partition("/")[0]


def helper_pid(host: Host) -> int:
    listening = host.run("ss", "-Hxlp", "src", str(launch.socket_path(str(host.socket)))).stdout
    return int(re.findall(r"pid=(\d+)", listening)[0])


@pytest.mark.guest
def test_a_laptop_is_an_endpoint_until_it_is_removed(
    lab2: Lab, overlay: str, attach: Attach, add: AddClient, laptop: Laptop
) -> None:
    one, two = lab2.hosts
    web, db = attach(one, overlay, "--name", "web"), attach(two, overlay, "--name", "db")
    config = add(one, overlay, "laptop")
    own = addresses(config)
    laptop.up(config)

    laptop.reaches(*web.ips, *db.ips)
    assert laptop.resolves("db") == laptop.resolves(f"db.{overlay}.mesh.internal") == {*db.ips}
    with tcp.Server(db.ns, "db", 80), tcp.Server(laptop.ns, "laptop", 80):
        assert laptop.calls(db.v4, 80, SETTLE_S) == f"db {own[0]}"
        assert tcp.call(db.ns, own[0], 80, 1) == {f"laptop {db.v4}": 1}
    with closing(Server(db.ns, "db")), connect(laptop.ns, db.v4, 8000) as connection:
        exchange(connection)
        (flow,) = [
            each for each in two.get("flows", endpoint="laptop")["flows"] if each["port"] == "8000/tcp"
        ]
        assert (flow["from"]["kind"], flow["to"]["name"], flow["open"]) == ("client", "db", 1)
    assert all(ping(each.ns, ip).received for each in (web, db) for ip in own)
    (listed,) = two.get("clients")
    assert (listed["name"], listed["host"], listed["ips"], listed["state"]) == (
        "laptop",
        "host1",
        own,
        "ready",
    )
    assert listed["handshake"] > 0
    in_userspace = one.run("pgrep", "-P", str(helper_pid(one)), "-x", "wireguard-go").returncode == 0
    assert in_userspace != wireguard.in_kernel()

    assert two.json("client", "rm", overlay, "laptop") == {"removed": True, "unanswered": []}
    with promise("a removed client has no access"):
        assert not laptop.pings(web.v4)
    assert one.get("clients") == []
    wait_for("the port is free", SETTLE_S, lambda: f":{listed['port']} " not in one.run("ss", "-lnu").stdout)


@long
@pytest.mark.guest
def test_a_client_that_changes_its_file_reaches_only_its_network_and_dns(
    lab2: Lab, overlay: str, new_network: NewNetwork, attach: Attach, add: AddClient, laptop: Laptop
) -> None:
    one, _ = lab2.hosts
    web, other = attach(one, overlay), attach(one, new_network(), "--publish", "8080:80")
    config = add(one, overlay, "laptop")
    subnets = values(config, "AllowedIPs")
    gateway, gateway6 = (str(ip_network(each)[1]) for each in subnets)
    beyond = [other.v4, "169.254.53.53", wires.address(2), wires.address(wires.GATEWAY_NUMBER, 6)]
    laptop.up(config.replace("AllowedIPs = ", f"AllowedIPs = {', '.join(beyond)}, "))
    laptop.reaches(web.v4)

    with tcp.Server(one.ns, "host", 2222), tcp.Server(other.ns, "other", 80):
        for port, name in ((2222, "host"), (8080, "other")):
            (answer,) = tcp.call(web.ns, gateway, port, 1)
            assert answer.startswith(name), "a container does reach it"
            with promise("a client reaches only its own network"):
                assert laptop.calls(gateway, port) == ""
    assert ping(web.ns, gateway6).received
    with promise("a client reaches only its own network"):
        assert [each for each in (gateway, gateway6, *beyond) if laptop.pings(each)] == []
    for server in (gateway, gateway6):
        for transport in ("+notcp", "+tcp"):
            assert laptop.run("dig", "+short", transport, f"@{server}", web.name).stdout.split() == [web.v4]
    assert laptop.resolves(f"{other.name}.mesh.internal") == set()

    stolen = str(ip_network(subnets[0])[-2])
    assert laptop.run("ip", "address", "add", stolen, "dev", "mesh").returncode == 0
    with promise("an endpoint cannot use another's address"):
        assert laptop.run("ping", "-c1", "-W1", "-I", stolen, web.v4).returncode == 1


@long
@pytest.mark.parametrize("kind", ["--ipv6", "--encrypted", "--internal"])
def test_a_client_calls_services_and_obeys_policy(
    lab2: Lab, kind: str, new_network: NewNetwork, attach: Attach, add: AddClient, laptop: Laptop
) -> None:
    one, two = lab2.hosts
    with ExitStack() as stack:
        if kind == "--encrypted":
            stack.enter_context(wireguard.on_hosts(one, two))
        network = new_network(kind)
        web, db = attach(one, network, "--name", "web"), attach(two, network, "--name", "db")
        for each in (web, db):
            stack.enter_context(tcp.Server(each.ns, each.name, 80))
        one.json("service", "create", network, "db", "--port", "5432:80")
        config = add(one, network, "laptop", "--label", "role=admin")
        laptop.up(config)
        laptop.reaches(web.v4, db.v4)
        for ip in db.ips:
            assert laptop.run("ping", "-c3", "-i0.2", "-s3000", ip).returncode == 0
        for ip in addresses(config):  # larger than the laptop's MTU, but not than the network's
            subprocess.run([*wires.netns_prefix(db.ns), "ping", "-qc3", "-i0.2", "-s1300", ip], check=True)

        (service,) = (ip for ip in laptop.resolves("db") if ":" not in ip)
        assert service != db.v4
        wait_for("the service", SETTLE_S, lambda: laptop.calls(service, 5432) == f"db {addresses(config)[0]}")

        one.json("policy", "isolate", network, "--select", "*")
        with promise("the policy drops what it does not allow"):
            assert (laptop.calls(web.v4, 80), laptop.calls(service, 5432)) == ("", "")
        one.json("policy", "allow", network, "--from", "role=admin", "--to", "db", "--port", "80")
        wait_for("the rule", SETTLE_S, lambda: laptop.calls(service, 5432) != "")
        with promise("the policy drops what it does not allow"):
            assert laptop.calls(web.v4, 80) == ""

        file = lab2.dir / "exported.toml"
        file.write_text(one.meshctl("export").stdout)
        assert "no changes" in one.meshctl("apply", "--prune", "-f", str(file)).stdout
        file.unlink()
        assert laptop.calls(service, 5432, SETTLE_S) != ""
        for each in (web, db):  # while WireGuard still runs
            each.host.json("detach", network, "--netns", each.ns)
        one.json("client", "rm", network, "laptop")


@long
def test_no_private_key_is_kept_and_a_public_key_prints_the_file_again(
    lab2: Lab, new_network: NewNetwork, attach: Attach, add: AddClient, laptop: Laptop
) -> None:
    one, _ = lab2.hosts
    network = new_network("--subnet", "10.77.0.0/29")
    first = add(one, network, "laptop")
    (private,) = values(first, "PrivateKey")
    raw = base64.b64decode(private)
    kept = [path.read_bytes() for path in lab2.dir.rglob("*") if path.is_file()]
    kept += [Path(f"/proc/{helper_pid(one)}/{name}").read_bytes() for name in ("cmdline", "environ")]
    public = subprocess.run(
        ["wg", "pubkey"], input=private, capture_output=True, text=True, check=True
    ).stdout
    assert any(base64.b64decode(public) in each for each in kept)
    assert not any(form in each for each in kept for form in (private.encode(), raw, raw.hex().encode()))

    one.json("network", "update", network, "--add-subnet", "10.78.0.0/24")
    late = attach(one, network, "--ip", "10.78.0.9")
    again = client_file(one, network, "laptop", "--public-key", public.strip())
    assert not re.search(r"(?m)^PrivateKey", again)
    assert values(again, "AllowedIPs") == ["10.77.0.0/29", "10.78.0.0/24"]
    laptop.up(re.sub(r"# PrivateKey.*", f"PrivateKey = {private}", again))
    laptop.reaches(late.v4)
    with promise("a client reaches only its own network"):
        assert not laptop.pings("10.78.0.1")


@long
def test_apply_adds_a_client_and_prunes_it(own_lab: tuple[Lab, Laptop]) -> None:
    lab, laptop = own_lab
    one, two = lab.hosts
    web, file = container(lab, two, "web"), lab.dir / "mesh.toml"
    without, (private, public) = one.meshctl("export").stdout, wgquick.new_key_pair()
    file.write_text(f'{without}[network.blue.client.laptop]\nhost = "host1"\npublic_key = "{public}"\n')
    advice.run(one, "meshctl client serve --background")
    (note,) = one.json("apply", "-f", str(file))["warnings"]
    laptop.up(
        re.sub(r"# PrivateKey.*", f"PrivateKey = {private}", advice.run(one, note.partition("run: ")[2]))
    )
    laptop.reaches(web)
    file.write_text(without)
    two.json("apply", "--prune", "-f", str(file))
    with promise("a removed client has no access"):
        assert not laptop.pings(web)


@long
def test_a_client_reaches_an_endpoint_on_a_relayed_host(tmp_path: Path) -> None:
    with sites(tmp_path, 3, ()) as site, laptop_on(site.lab.id, tmp_path) as laptop:
        one, other, relay = site.hosts
        (db,) = site.containers("blue", other)
        config = client_file(one, "blue", "laptop")
        laptop.up(config)
        with site.cut(one, other):
            reaches(one, other, "relay", relay)
            laptop.reaches(db.v4)
            assert laptop.resolves(db.name) == {*db.ips}
            assert ask(laptop.ns, db.v4, 8000, size=200_000, seconds=30) == (db.name, addresses(config)[0])


@long
def test_a_client_is_accelerated_until_it_is_removed(own_lab: tuple[Lab, Laptop]) -> None:
    lab, laptop = own_lab
    one, two = lab.hosts
    skip_unless_supported()
    laptop.up(client_file(one, "blue", "laptop"))
    with ExitStack() as stack:
        connections = []
        for host in lab.hosts:
            ns = lab.container(host.name)
            ip = host.json("attach", "blue", "--netns", ns)["ips"][0].partition("/")[0]
            stack.enter_context(closing(Server(ns, host.name)))
            laptop.reaches(ip)
            assert ask(laptop.ns, ip, 8000, size=200_000, seconds=30)[0] == host.name
            wait_fast(one)
            connections.append(stack.enter_context(connect(laptop.ns, ip, 8000, "tcp")))
            wait_for("the fast path", SETTLE_S, lambda: is_fast(one, connections[-1]))
        two.json("client", "rm", "blue", "laptop")
        with promise("a removed client has no access"):
            assert all(map(is_silent, connections))


@long
def test_one_laptop_joins_two_networks_and_one_is_ipv6_only(
    lab2: Lab, new_network: NewNetwork, attach: Attach, add: AddClient, laptop: Laptop
) -> None:
    one, two = lab2.hosts
    for network in (new_network(), new_network("--subnet", "fd77::/64")):
        db = attach(two, network)
        laptop.up(add(one, network, "laptop"), network)
        laptop.reaches(*db.ips)
        assert laptop.resolves(db.name) == {*db.ips}


@long
@remedy("client-port-blocked")
def test_status_says_how_to_open_a_firewall(
    lab2: Lab, overlay: str, attach: Attach, add: AddClient, laptop: Laptop
) -> None:
    one, _ = lab2.hosts
    web = attach(one, overlay)
    firewall = """table inet site {
        chain input {
            type filter hook input priority 0; policy drop
            ct state established,related accept; iif lo accept; meta l4proto ipv6-icmp accept
            meta l4proto { tcp, udp } th dport { 7947, 4789 } accept
        }
        chain forward { type filter hook forward priority 0; policy drop; }
    }"""
    wires.nft(one.ns, firewall)
    try:
        laptop.up(add(one, overlay, "laptop"))
        command = advice.printed(one, r"blocks UDP port \d+ of client laptop; to allow that, run: (.*)")
        assert not laptop.pings(web.v4)
        advice.run(one, command)
        laptop.reaches(web.v4)
        assert laptop.resolves(web.name) == {*web.ips}
        advice.ends(one, "client")
    finally:
        wires.nft(one.ns, "delete table inet site")


@long
def test_add_warns_of_a_firewall_that_admits_only_the_other_hosts(own_lab: tuple[Lab, Laptop]) -> None:
    lab, laptop = own_lab
    one, two = lab.hosts
    web = container(lab, one, "web")
    assert one.json("client", "add", "blue", "phone")["warnings"] == []
    rules = f"type filter hook input priority 0; policy drop; iif lo accept; ip saddr {two.address} accept;"
    wires.nft(one.ns, f"table ip site {{ chain input {{ {rules} }}; }}")
    done = one.meshctl("client", "add", "blue", "laptop")
    laptop.up(done.stdout)
    assert not laptop.pings(web)
    advice.run(one, re.findall("to admit any, run: (.*)", done.stderr)[0])
    laptop.reaches(web)


@long
@remedy("client-down")
def test_a_client_outlives_the_daemon_and_returns_with_the_helper(
    lab2: Lab, overlay: str, attach: Attach, add: AddClient, laptop: Laptop
) -> None:
    one, two = lab2.hosts
    db = attach(two, overlay)
    laptop.up(add(one, overlay, "laptop"))
    laptop.reaches(db.v4)

    one.kill()
    refused = two.meshctl("client", "rm", overlay, "laptop")
    assert (refused.returncode, "may still have access" in refused.stderr) == (1, True)
    assert [each["state"] for each in two.get("clients")] == ["unknown"]
    laptop.reaches(db.v4)
    one.start()

    one.run("kill", "-KILL", str(helper_pid(one)))
    advice.run(one, advice.printed(one, r"client laptop cannot connect: .*; run: (.*)"))
    laptop.reaches(*db.ips)
    advice.ends(one, "client")


@long
def test_rm_cuts_a_client_off_while_the_helper_hangs(
    lab2: Lab, overlay: str, attach: Attach, add: AddClient, laptop: Laptop
) -> None:
    one, two = lab2.hosts
    web = attach(one, overlay)
    laptop.up(add(one, overlay, "laptop"))
    laptop.reaches(web.v4)
    helper = str(helper_pid(one))
    one.run("kill", "-STOP", helper)
    try:
        two.json("client", "rm", overlay, "laptop")
        with promise("a removed client has no access"):
            assert not laptop.pings(web.v4)
    finally:
        one.run("kill", "-CONT", helper)
    wait_for("the port is free", 60, lambda: ":17950 " not in one.run("ss", "-lnu").stdout)
    with promise("a removed client has no access"):
        assert not laptop.pings(web.v4)


@long
@pytest.mark.guest
def test_trace_calls_a_client_fine_only_where_it_gets_through(
    lab2: Lab, overlay: str, attach: Attach, add: AddClient, laptop: Laptop
) -> None:
    one, two = lab2.hosts
    db, config = attach(two, overlay, "--name", "db"), add(one, overlay, "laptop")

    def trace(*target: str, on: Host = one) -> str:
        return on.meshctl("trace", "laptop", *target).stdout

    assert "wrong: laptop is not connected: it has had no handshake" in trace("db")
    laptop.up(config)
    laptop.reaches(*db.ips)
    assert "fine: laptop reaches db" in trace("db")
    for gateway in (str(ip_network(each)[1]) for each in values(config, "AllowedIPs")):
        assert "wrong: meshd blocks" in trace(gateway, on=two)
        assert "fine:" in trace(gateway, "--port", "53", "--udp")
    stealth = 'type filter hook input priority 0; iifname "mesh" ct state new drop;'
    with table(laptop.ns, f"table inet own {{ chain in {{ {stealth} }}; }}"):
        assert "fine: laptop reaches db" in trace(db.v4)
    laptop.down()
    assert "wrong: laptop is not connected: its tunnel is silent" in trace("db", on=two)


@long
def test_trace_follows_a_clients_path_from_its_host(
    lab2: Lab, overlay: str, attach: Attach, add: AddClient, laptop: Laptop
) -> None:
    one, two = lab2.hosts
    db = attach(two, overlay, "--name", "db")
    laptop.up(add(one, overlay, "laptop"))
    laptop.reaches(db.v4)
    with tcp.Server(db.ns, "db", 80), tcp.Server(laptop.ns, "laptop", 80):
        for host, ends in ((one, ("laptop", "db")), (two, ("db", "laptop"))):
            done = host.meshctl("trace", *ends, "--port", "80")
            assert (done.returncode, "not tried" in done.stdout) == (0, False), done.stdout + done.stderr
            assert "warn" not in done.stdout.lower()
        with table(
            db.ns, "table inet own { chain in { type filter hook input priority 0; tcp dport 80 drop; }; }"
        ):
            done = one.meshctl("trace", "laptop", "db", "--port", "80")
            assert done.returncode == 1, done.stdout
        near = attach(one, overlay)
        done = one.meshctl("trace", "laptop", near.name, "--port", "80")
        assert (done.returncode, "listen" in done.stdout.rpartition("wrong:")[2]) == (1, True), done.stdout
        done = one.meshctl("trace", attach(one, overlay).name, "laptop", "--port", "80")
        assert (done.returncode, "WRONG" in done.stdout) == (0, False), done.stdout + done.stderr
        laptop.down()
        for host, source in ((two, "db"), (one, attach(one, overlay).name)):
            done = host.meshctl("trace", source, "laptop", "--port", "80")
            assert (done.returncode, "is a WireGuard client" in done.stdout) == (1, True), done.stdout
        one.json("policy", "isolate", overlay, "--select", "db")
        done = one.meshctl("trace", "laptop", "db", "--port", "80")
        assert (done.returncode, "policy allow" in done.stdout) == (1, True), done.stdout + done.stderr


@long
@pytest.mark.parametrize("removal", ["expel", "forget", "leave"])
def test_a_hosts_clients_leave_the_cluster_with_it(own_lab: tuple[Lab, Laptop], removal: str) -> None:
    lab, laptop = own_lab
    one, two = lab.hosts
    web = container(lab, one, "web")
    laptop.up(client_file(two, "blue", "laptop"))
    laptop.reaches(web)

    if removal == "leave":
        two.json("leave")
    else:
        two.kill()  # its helper and its kernel carry on
        wait_for("host2 has failed", 60, lambda: one.status()["cluster"]["failed"] == 1)
        one.json(removal, "host2", *["--fenced"] * (removal == "forget"))
    one.wait_in_sync()
    assert one.get("clients") == []
    with promise("a removed client has no access"):
        assert not laptop.pings(web)
    if removal == "leave":
        wait_for("the port is free", 60, lambda: ":17950 " not in two.run("ss", "-lnu").stdout)


@long
def test_a_host_that_has_lost_its_state_disconnects_its_clients(own_lab: tuple[Lab, Laptop]) -> None:
    lab, laptop = own_lab
    one, two = lab.hosts
    web = container(lab, one, "web")
    laptop.up(client_file(two, "blue", "laptop"))
    laptop.reaches(web)
    two.stop()
    lose_state(two)
    two.start()
    # The host either knows the client again, from the copy in /run, or disconnects it.
    wait_for("an outcome", 90, lambda: bool(one.get("clients")) or not laptop.pings(web))
    one.meshctl("client", "rm", "blue", "laptop")
    with promise("a removed client has no access"):
        assert not laptop.pings(web)


@long
@remedy("client-restored")
def test_a_restore_revives_no_removed_client_unnoticed(own_lab: tuple[Lab, Laptop], tmp_path: Path) -> None:
    lab, laptop = own_lab
    one, two = lab.hosts
    web, state, archive = container(lab, one, "web"), one.dir / "state", tmp_path / "backup.tgz"
    laptop.up(client_file(one, "blue", "laptop"))
    client_file(one, "blue", "phone")
    laptop.reaches(web)
    subprocess.run(["tar", "-czf", archive, "-C", state, "."], check=True)
    one.json("client", "rm", "blue", "laptop")

    def restore() -> None:
        one.stop()
        reinstall(one)
        subprocess.run(["tar", "-xzf", archive, "-C", state], check=True)
        one.start()
        advice.run(one, "meshctl client serve --background")

    restore()
    wait_for("the removal", 60, lambda: [each["name"] for each in two.get("clients")] == ["phone"])
    with promise("a removed client has no access"):
        assert not laptop.pings(web)
    advice.run(one, advice.printed(one, r"client phone .*keep it with `(.*)`"))
    advice.ends(one, "from a backup")

    two.stop()
    restore()
    advice.run(one, advice.printed(one, r"client laptop has access .* or remove it: (.*)"))
    advice.ends(one, "client laptop")
    with promise("a removed client has no access"):
        assert not laptop.pings(web)
