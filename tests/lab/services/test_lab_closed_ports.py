"""What meshd says about published ports that a host's firewall closes is true, and its commands open them."""

from contextlib import closing

import pytest

from meshctl.lab import wires
from meshctl.lab.host import wait_for
from tests.support.advice import NOTICED_S
from tests.support.published import LAN_V4, LAN_V6, SERVER, V4, V6, asked, server_in
from tests.support.safety import promise
from tests.support.sockets import Server
from tests.support.ufw import ufw_on

OPEN, SOME, CLOSED = "open", "open to some", "closed"
CLUSTER = "tcp dport 7947 accept; udp dport { 7947, 4789 } accept; meta l4proto ipv6-icmp accept"
RESET = """nft add table inet site; nft delete table inet site
for program in iptables-nft ip6tables-nft iptables-legacy ip6tables-legacy; do
    $program -P INPUT ACCEPT; $program -F INPUT
done"""

# The rules of an input chain that drops by default, and the state of port 8080/tcp behind them.
NFT_RULES = {
    "": CLOSED,
    "iif lo accept; iif docker0 accept; meta pkttype multicast accept": CLOSED,
    "ct state vmap { established : accept, related : accept, invalid : drop }; ct status dnat accept": CLOSED,
    "tcp dport @others accept; udp dport 8080 accept; tcp sport 53 accept; tcp flags ack accept": CLOSED,
    "ip saddr @banned drop; iifname eth0 jump refuse; accept": CLOSED,
    "tcp dport vmap @verdicts; accept": CLOSED,
    "tcp dport != 8000-8079 reject; accept": CLOSED,
    "ip saddr @friends tcp dport 8080 accept; ip6 saddr fd00::/8 tcp dport 8080 accept": SOME,
    "ip saddr != 10.0.0.0/8 drop; ip6 saddr != { fd00::1, fd00::3 } drop; tcp dport 8080 accept": SOME,
    "ip saddr @banned drop; iif eth0 tcp dport @open counter name seen accept": OPEN,
    "tcp dport 8080 limit rate over 100/second drop; tcp flags syn tcp dport 8080 accept": OPEN,
    "add @rates { ip saddr limit rate over 100/second } drop; meta l4proto . th dport { tcp . 8080 } accept": OPEN,
}
IPTABLES_RULES = {
    "-i lo -j ACCEPT; -m conntrack --ctstate ESTABLISHED -j ACCEPT; -p tcp ! --syn -j ACCEPT": CLOSED,
    "-p tcp -m multiport --dports 22,8070:8079 -j ACCEPT; -p udp --dport 8080 -j ACCEPT": CLOSED,
    "-p tcp --dport 8000:8999 -j REJECT; -j ACCEPT": CLOSED,
    "! -i eth0 -j ACCEPT; -p tcp ! --dport 8000:8999 -j ACCEPT": CLOSED,
    "-s {other} -p tcp --dport 8080 -j ACCEPT": SOME,
    "! -s {other} -j DROP; -p tcp --dport 8080 -j ACCEPT": SOME,
    "-s {other} -j DROP; -i eth+ -p tcp --syn -m state --state NEW -m multiport --dports 22,8080 -j ACCEPT": OPEN,
    "-p tcp --dport 8075:8080 -m limit --limit 100/s --limit-burst 100 -j ACCEPT": OPEN,
}
UFW_RULES = {
    "": CLOSED,
    "allow 8080/udp; allow 8000:8079/tcp": CLOSED,
    "deny 8080": CLOSED,
    "deny 8080/tcp": CLOSED,
    "reject 8075:8085/tcp": CLOSED,
    "allow from 10.9.0.0/16 to any port 8080; allow from fd00::/8 to any port 8080": SOME,
    "deny from 10.9.0.1; allow 8080": OPEN,
    "allow 8075:8080/tcp": OPEN,
    "limit 8080/tcp": OPEN,
    "allow Shop": OPEN,
}


def sh(host, script):
    done = host.run("sh", "-ec", script)
    assert done.returncode == 0, f"{script}: {done.stderr}"


def load_nft(host, rules):
    sh(host, f"""nft -f - <<'END'
        add table inet site; delete table inet site; table inet site {{
        set open {{ type inet_service; flags interval; elements = {{ 8070-8080 }}; }}
        set others {{ type inet_service; elements = {{ 22, 8079 }}; }}
        set banned {{ type ipv4_addr; elements = {{ 10.9.0.1 }}; }}
        set friends {{ type ipv4_addr; flags interval; elements = {{ 10.8.0.0/16 }}; }}
        set rates {{ type ipv4_addr; flags dynamic; }}
        map verdicts {{ type inet_service : verdict; elements = {{ 8080 : drop, 8081 : drop }}; }}
        counter seen {{ }}
        chain refuse {{ reject; }}
        chain input {{ type filter hook input priority 0; policy drop; tcp sport 7947 accept; {CLUSTER}; {rules}
        }}
    }}\nEND""")  # fmt: skip


@pytest.fixture
def host(lab2, stack):
    """The first host. Like a host with Docker, it has an interface that no client uses."""
    first = lab2.hosts[0]
    sh(first, "ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0")
    stack.callback(sh, first, "ip link delete docker0")
    for each in lab2.hosts:
        stack.callback(sh, each, "nft add table inet site; nft delete table inet site")
    return first


@pytest.fixture
def blue(lab2, new_network):
    return new_network("--ipv6")


@pytest.fixture
def web(host, blue, attach, stack):
    """A container that publishes 8080/tcp, beside a program of the host on 8081 that must stay closed."""
    made = attach(host, blue, "--name", "web", "--label", "app=web", "--publish", "8080:80")
    stack.enter_context(server_in(made.ns, SERVER))
    stack.enter_context(closing(Server(host.ns, "host", 8081)))
    return made


def answered(lab, port, ips=(V4, V6), seconds=0.3):
    found = asked(lab.lan, *(("tcp", ip, port) for ip in ips), seconds=seconds)
    return [not each.endswith("Error") for each in found]


def check_advice(lab, state, rules, run=sh):
    """Compare the first host's report on port 8080 with real connections, and follow its advice."""
    host = lab.hosts[0]
    found = host.get("closed-ports")
    assert [SOME if each["open_to_some"] else CLOSED for each in found] == [state] * (state != OPEN), rules
    for each in found:
        assert (each["owner"], each["ports"], each["addresses"]) == ("endpoint web", "8080/tcp", []), rules
        wait_for(f"the port to close: {rules}", NOTICED_S, lambda: not any(answered(lab, 8080)))
        run(host, each["command"])
        assert host.get("closed-ports") == [], (rules, each["command"])
    assert answered(lab, 8080, seconds=15) == [True, True], (rules, found)
    with promise("a printed command opens no other port"):
        assert not any(answered(lab, 8081)), (rules, found)


@pytest.mark.long
def test_advice_for_nftables_rules(lab2, host, web):
    for rules, state in NFT_RULES.items():
        load_nft(host, rules)
        check_advice(lab2, state, rules)


@pytest.mark.long
@pytest.mark.parametrize("backend", ["nft", "legacy"])
def test_advice_for_iptables_rules(lab2, host, web, stack, backend):
    stack.callback(sh, host, RESET)
    usual = "-p udp --dport 7947 -j ACCEPT; -p tcp -m multiport --dports 7947 -j ACCEPT; -p 58 -j ACCEPT"
    for rules, state in IPTABLES_RULES.items():
        sh(host, RESET)
        for program, other in ((f"iptables-{backend}", "10.9.0.0/16"), (f"ip6tables-{backend}", "fd00::/8")):
            lines = (
                f"{program} -A INPUT {each}" for each in f"{usual}; {rules.format(other=other)}".split("; ")
            )
            sh(host, "\n".join([*lines, f"{program} -P INPUT DROP"]))
        check_advice(lab2, state, rules)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_advice_for_ufw(lab2, host, web, stack):
    settings, run = stack.enter_context(ufw_on(lab2, host))
    (settings / "applications.d/shop").write_text("[Shop]\ntitle=Shop\ndescription=Shop\nports=80,8080/tcp\n")
    run(f"ufw allow 7947; ufw --force enable; cd {settings}; mkdir saved; cp user*.rules saved")
    for rules, state in UFW_RULES.items():
        lines = (f"ufw {each}" for each in rules.split("; ") if each)
        run("\n".join([f"cp {settings}/saved/* {settings}", "ufw reload", *lines]))
        check_advice(lab2, state, rules, lambda _, script: run(script))


@pytest.mark.long
def test_the_command_leaves_a_ban_in_force_and_works_after_a_reload(lab2, host, web):
    rules = f"ip saddr {LAN_V4} drop; reject"
    load_nft(host, rules)
    wait_for(
        "meshd's own rules", NOTICED_S, lambda: "meshd" in host.run("nft", "list table inet site").stdout
    )
    (closed,) = host.get("closed-ports")
    host.stop()
    load_nft(host, rules)  # now without meshd's rules
    sh(host, closed["command"])
    host.start()
    assert asked(lab2.lan, ("tcp", V6, 8080)) == [LAN_V6]
    with promise("a printed command lifts no ban"):
        assert answered(lab2, 8080, [V4]) == [False]


@pytest.mark.long
def test_only_the_closed_ports_and_addresses_are_reported(lab2, host, blue, attach):
    published = ("9000-9199:9000-9199/udp", f"{V4}:8080:80", "127.0.0.1:8082:80", "8083:80")
    attach(host, blue, *(f"--publish={each}" for each in published))
    load_nft(host, "udp dport 9050-9120 accept; meta nfproto ipv4 tcp dport 8083 accept")
    found = {each["ports"]: each for each in host.get("closed-ports")}
    assert {ports: each["addresses"] for ports, each in found.items()} == {
        "9000-9049/udp": [],
        "9121-9199/udp": [],
        "8080/tcp": [V4],
        "8083/tcp": [V6],
    }
    assert f"daddr {V4} " in found["8080/tcp"]["command"]
    sh(host, "\n".join(each["command"] for each in found.values()))
    assert host.get("closed-ports") == []


def test_commands_name_the_closed_ports_and_status_stays_well(lab2, host, blue, web, stack):
    two = lab2.hosts[1]
    service = (blue, "shop", "--select", "app=web", "--port", "80", "--publish", "8443:80")
    assert host.meshctl("service", "create", *service).stderr == ""
    host.json("service", "rm", "shop")
    for each in lab2.hosts:
        load_nft(each, "")

    created = host.meshctl("service", "create", *service)
    stack.callback(host.json, "service", "rm", "shop")
    command = "nft 'add rule inet site input tcp dport 8443 accept'"
    closed = f"8443/tcp of service {blue}/shop is closed"
    assert created.returncode == 0
    assert created.stderr == (
        f"warning: port {closed} in the firewall of host1, host2; to open it, run there: {command}\n"
    )
    ran = two.meshctl("run", blue, "--publish", "53:53/udp", "true")
    assert ran.returncode == 0
    assert "53/udp of endpoint" in ran.stderr
    assert "8443" not in ran.stderr

    said = two.meshctl("status").stdout
    assert said.startswith("all is well")
    assert said.endswith("; the firewall closes or restricts 8443/tcp (meshctl status -v)\n")
    assert f"{closed}; to open it, run: {command}\n" in two.meshctl("status", "-v").stdout
    sh(two, two.json("status")["closed_ports"][0]["command"])
    assert two.json("status")["closed_ports"] == []
    assert answered(lab2, 8443, [wires.address(2)], seconds=15) == [True]


@pytest.mark.long
def test_a_lan_address_is_judged_on_every_host_that_could_hold_it(lab2, host, blue, web, stack):
    load_nft(lab2.hosts[1], "")
    file = lab2.dir / "shop.toml"
    file.write_text(
        f'[network.{blue}]\nipv6 = true\n[network.{blue}.service.shop]\nselect = "app=web"\nports = ["80"]\n'
        'publish = ["192.0.2.50:8443:80"]\nlan_addresses = ["192.0.2.50"]\n'
    )
    applied = host.meshctl("apply", "-f", str(file))
    stack.callback(host.json, "service", "rm", "shop")
    assert applied.returncode == 0, applied.stderr
    assert "shop is closed at 192.0.2.50 in the firewall of host2;" in applied.stderr

    lab2.hosts[1].kill()
    stack.callback(lab2.hosts[1].start)
    assert host.get("closed-ports", all="1") == []
