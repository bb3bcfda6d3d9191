"""Names resolve after the advice of `meshctl trace` and of the name server's alarms."""

import re
import subprocess
from contextlib import contextmanager

import pytest

from meshctl.lab.host import wait_for
from meshd.core.plan.names import NAME_PORT
from tests.lab import dnssite
from tests.lab.advice.site import Site
from tests.lab.advice.tracecases import NOTICED_S, Case, diagnosis, follow, lines, rule, run
from tests.lab.dnssite import ANSWERS, CLOSED, FIRST, SECOND

pytestmark = pytest.mark.long

MESHD = "169.254.53.53"
WWW = "trace web www.example"
RESTART = "host1: systemctl restart meshd"
CUT, MEND = rule("lan", "inet", "input", "udp dport 53 drop")
UPSTREAM = f"""host1: printf '\\n[dns]\\nupstream = ["{SECOND}"]\\n' >>{{0}}"""
NO_UPSTREAM = lines("host1: sed -i '/^.dns.$/d; /^upstream/d' {config}", RESTART)
VPN = """web: ip tuntap add tun0 mode tun; ip address add 10.8.0.2/24 dev tun0; ip link set tun0 up
web: ip route add default dev tun0 table 51820; ip rule add not fwmark 51820 table 51820 pref 100"""
NO_VPN = "web: ip link del tun0; for pref in 99 99 100; do ip rule del pref $pref; done"


@pytest.fixture(scope="module")
def site(lab2, tmp_path_factory):
    """A site in which web and spare, which is not attached, share the resolv.conf ``site.resolv_conf``."""
    made = Site(lab2)
    made.enter["spare"] = ["ip", "netns", "exec", made.lab.container("spare")]
    made.resolv_conf = tmp_path_factory.mktemp("web") / "resolv.conf"
    made.resolv_conf.touch()
    made.words |= {
        "resolv_conf": made.resolv_conf,
        "config": made.host.dir / "etc" / "meshd.toml",
        "spare_ns": made.enter["spare"][-1],
    }
    script = f"mount --bind {made.resolv_conf} /etc/resolv.conf; echo; exec sleep 1800"
    private = ["unshare", "--mount", "--propagation", "private", "sh", "-ec", script]
    with (
        dnssite.site_on(made.lab),
        running([*made.enter["web"], *private]),
        running([*made.enter["spare"], *private]),
    ):
        yield made


@contextmanager
def running(command):
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            yield
        finally:
            process.kill()


def use(site, *resolvers):
    """Give host1 these resolvers, and its containers the first."""
    dnssite.use_resolv_conf(
        site.host, "".join(f"nameserver {each}\n" for each in resolvers), until=resolvers[0]
    )
    site.resolv_conf.write_text(f"nameserver {resolvers[0]}\n")
    expected = [ANSWERS.get(next(filter(ANSWERS.get, resolvers), ""), "SERVFAIL")]
    wait_for("meshd uses them", NOTICED_S, lambda: ask(site, "www.example", MESHD) == expected)


def ask(site, name, server="", container="web"):
    server = server or site.resolv_conf.read_text().split()[1]
    return dnssite.ask(site.enter[container][-1], name, server=server, timeout=1)


def resolves(site, container="web"):
    return ask(site, "www.example", container=container)[0] in ANSWERS.values()


CASES = {
    "dead resolver, repaired": (FIRST, Case(CUT, WWW, f"{FIRST}, and no answer comes back", f"repair {FIRST}", MEND, MEND)),
    "dead resolver, replaced": (CLOSED, Case(
        "", WWW, f"{CLOSED}, and no answer comes back", r"or list others as \[dns\] upstream",
        lines(UPSTREAM.replace("{0}", "{config}"), RESTART), NO_UPSTREAM,
    )),
    "one silent domain": (FIRST, Case(
        "", "trace web silent.example", f"cause is unknown.*{FIRST}, which answers other queries", "test that resolver on (host1): (dig .*)",
        "{0}: {1} +time=1", shows="timed out",
    )),
    "one failing domain": (FIRST, Case(
        "", "trace web code-2.example", f"cause is unknown.*{FIRST}, which answers other queries", "test that resolver on (host1): (dig .*)", "{0}: {1}",
        shows="status: SERVFAIL",
    )),
    "wrong name": (FIRST, Case("", "trace web code-3.example", "does not know the name", "check the name", "")),
    "own resolver": (FIRST, Case(
        "web: echo nameserver 192.0.2.254 >{resolv_conf}", WWW, "while meshd's name server .* answers it",
        "put `(nameserver .*)` first in (web)'s /etc/resolv.conf .*; meshd redirects only queries for the host's own",
        "web: echo {0} >{resolv_conf}",
    )),
    "own resolver and an unknown cluster name": (FIRST, Case(
        "web: echo nameserver 192.0.2.254 >{resolv_conf}", "trace web nobody.blue.mesh.internal", "the cause is unknown",
        "test that resolver on (host1): (dig .*)", "{0}: {1} +time=1", shows="192.0.2.254#53: connection refused",
        repair=f"web: echo nameserver {MESHD} >{{resolv_conf}}",
    )),
    "VPN client": (FIRST, Case(
        lines(VPN, "web: ip rule add pref 99 to {db} lookup main"), WWW, f"packets for {FIRST} out of tun0 .*ip rule 100",
        "in web's network namespace on host1, exempt these packets from that rule: (.*)", "web: {0}", NO_VPN,
    )),
    "internal network": (FIRST, Case(
        lines(
            "host1: meshctl network create red --internal", "host1: meshctl attach red --netns {spare_ns} --name spare",
            f"spare: echo nameserver {MESHD} >{{resolv_conf}}",
        ),
        "trace spare www.example", "spare is only on internal networks", "attach spare to a network that is not internal",
        "host1: meshctl attach blue --netns {spare_ns} --name spare",
        lines(*(f"host1: meshctl detach {each} --netns {{spare_ns}}" for each in ("red", "blue")), "host1: meshctl network rm red"),
    )),
}  # fmt: skip


@pytest.mark.parametrize("name", CASES)
def test_names_resolve_after_the_advice_of_trace(site, name):
    resolver, case = CASES[name]
    use(site, resolver)
    follow(site, case, lambda: resolves(site, case.command.split()[1]))


@pytest.mark.parametrize(
    ("resolvers", "name", "fault"),
    [
        ([FIRST], "slow", ("", "")),
        ([FIRST], "www", rule("lan", "inet", "input", "udp dport 53 numgen inc mod 1000 0 drop")),
        ([FIRST, SECOND], "www", rule("lan", "inet", "input", f"ip daddr {FIRST} udp dport 53 drop")),
    ],
    ids=["slow resolver", "one lost query", "failover"],
)
def test_a_late_answer_is_no_failure(site, resolvers, name, fault):
    use(site, *resolvers)
    site.resolv_conf.write_text(f"nameserver {MESHD if resolvers[1:] else FIRST}\n")
    try:
        run(site, fault[0])
        step = diagnosis(site, f"trace web {name}.example")["steps"][0]
    finally:
        run(site, fault[1])
    assert step["detail"] == f"web resolves {name}.example to {ANSWERS[resolvers[-1]]}"


@pytest.mark.parametrize("name", ["legacy.lan", "Legacy.lan.mesh.internal"])
def test_a_dead_address_is_attributed_to_its_static_name(site, name):
    use(site, FIRST)
    trace = f"trace web {name}"
    try:
        run(site, "host1: meshctl dns add legacy.lan 192.0.2.99")
        wait_for("the name resolves", NOTICED_S, lambda: ask(site, name) == ["192.0.2.99"])
        verdict = diagnosis(site, trace)["verdict"]
        listing = re.search(r"192.0.2.99 comes from the static name legacy.lan \((.*)\)", verdict)
        assert listing, verdict
        assert re.search("legacy.lan +192.0.2.99", run(site, f"host1: {listing[1]}"))
        run(site, f"host1: meshctl dns rm legacy.lan; meshctl dns add legacy.lan {SECOND}")
        wait_for("the corrected name works", NOTICED_S, lambda: diagnosis(site, trace)["ok"])
    finally:
        run(site, "host1: meshctl dns rm legacy.lan", check=False)


def alarm(site, start):
    return next((line for line in site.host.status()["health"] if line.startswith(start)), "")


@pytest.mark.remedy("dead-resolvers")
@pytest.mark.parametrize("advice", ["repair", "replace"])
def test_dead_resolvers_are_an_alarm_until_its_advice_is_followed(site, advice):
    def failing():
        resolves(site)
        return alarm(site, "containers cannot resolve outside names")

    use(site, FIRST if advice == "repair" else CLOSED)
    try:
        run(site, CUT if advice == "repair" else "")
        wait_for("the alarm", 2 * NOTICED_S, failing)
        assert "all is well" not in site.host.meshctl("status").stdout
        trace, file, restart = re.search(
            r"\((meshctl .*) looks .* upstream in (\S+) and run: (.*)", failing()
        ).groups()
        trace = trace.replace("CONTAINER", "web").replace("DNS_NAME", "www.example")
        assert "and no answer comes back" in run(site, f"host1: {trace}", check=False)
        run(site, MEND if advice == "repair" else lines(UPSTREAM, "host1: {1}"), file, restart)
        wait_for("names resolve and the alarm ends", NOTICED_S, lambda: resolves(site) and not failing())
    finally:
        run(site, lines(MEND, NO_UPSTREAM), check=False)


NAMES = "containers do not find each other by name"


def finds_db(site):
    return ask(site, "db") == [str(site.words["db"])] and not alarm(site, NAMES)


@pytest.mark.remedy("names")
def test_names_resolve_once_the_program_on_the_name_servers_port_is_stopped(site):
    use(site, FIRST)
    site.host.stop()
    with site.serving("host1", "udp", NAME_PORT):
        site.host.start()
        wait_for("the alarm", NOTICED_S, lambda: alarm(site, NAMES))
        assert not finds_db(site)
        show, restart = re.search(r"uses it \((.*)\), then run: (.*)", alarm(site, NAMES)).groups()
        assert '"python' in run(site, f"host1: {show}")
    run(site, f"host1: {restart}")
    wait_for("db is found", NOTICED_S, lambda: finds_db(site))


INPUT = "type filter hook input priority 0; iifname mo* drop"


@pytest.mark.remedy("names")
@pytest.mark.parametrize(
    ("script", "undo"),
    [
        ("iptables-legacy -A INPUT -i eth0 -j ACCEPT; iptables-legacy -P INPUT DROP", "iptables-legacy -P INPUT ACCEPT; iptables-legacy -F"),
        ("iptables-nft -A INPUT -i mo+ -j DROP", "iptables-nft -F INPUT"),
        (f"nft 'table inet site {{{{ chain c {{{{ {INPUT}; }}}}; }}}}'", "nft delete table inet site"),
    ],
    ids=["iptables-legacy", "iptables", "nftables"],
)  # fmt: skip
def test_names_resolve_after_the_printed_command_opens_the_firewall(site, script, undo):
    use(site, FIRST)
    try:
        site.host.configure(firewall={"open_forward": False})
        run(site, f"host1: meshctl reload; {script}")
        wait_for("the alarm", NOTICED_S, lambda: alarm(site, NAMES))
        assert not finds_db(site)
        site.resolv_conf.write_text(f"nameserver {MESHD}\n")
        (warning,) = (each for each in diagnosis(site, "trace web db")["steps"] if each["step"] == "name")
        command = alarm(site, NAMES).partition("; run: ")[2]
        assert command in warning["remedy"], warning
        site.resolv_conf.write_text(f"nameserver {FIRST}\n")
        run(site, "host1: {0}", command)
        wait_for("db is found", NOTICED_S, lambda: finds_db(site))
    finally:
        site.host.configure(firewall={"open_forward": True})
        run(site, f"host1: {undo}; meshctl reload")


@pytest.mark.remedy("names")
def test_names_resolve_once_the_owner_of_a_locked_table_accepts_the_queries(site):
    use(site, FIRST)
    with subprocess.Popen(
        site.host.argv("nft", "-i"), stdin=subprocess.PIPE, stdout=subprocess.DEVNULL, text=True
    ) as owner:
        print(f"table inet site {{ flags owner; chain c {{ {INPUT}; }}; }}", file=owner.stdin, flush=True)
        wait_for("the alarm", NOTICED_S, lambda: alarm(site, NAMES))
        assert not finds_db(site)
        devices = re.search("let that program accept input from (.*)", alarm(site, NAMES))[1]
        print(f"insert rule inet site c iifname {devices} accept", file=owner.stdin, flush=True)
        wait_for("db is found", NOTICED_S, lambda: finds_db(site))
