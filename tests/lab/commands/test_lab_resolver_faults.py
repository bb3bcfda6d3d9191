"""`meshctl trace` blames a failing upstream resolver, and not meshd's rule that passes the failure on."""

import re
import subprocess

import pytest

from meshctl.lab.host import wait_for
from tests.lab import dnssite
from tests.lab.advice.breakages import added, nft
from tests.lab.advice.site import Site

pytestmark = pytest.mark.long

FIRST, CLOSED = dnssite.FIRST, dnssite.CLOSED
NO_ANSWER = "host1 relays the queries to the resolver {}, and no answer comes back"


@pytest.fixture(scope="module")
def site(lab2, tmp_path_factory):
    """A site in which web has a resolv.conf of its own, the file ``site.resolv_conf``."""
    made = Site(lab2)
    made.resolv_conf = tmp_path_factory.mktemp("web") / "resolv.conf"
    made.resolv_conf.touch()
    script = f"mount --bind {made.resolv_conf} /etc/resolv.conf; echo; exec sleep 600"
    command = [*made.enter["web"], "unshare", "--mount", "--propagation", "private", "sh", "-ec", script]
    with dnssite.site_on(lab2), subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline()
            yield made
        finally:
            process.kill()


@pytest.mark.parametrize(
    ("resolver", "name", "fault", "verdict"),
    [
        (CLOSED, "www", None, NO_ANSWER.format(CLOSED)),
        (FIRST, "silent", None, f"relays such names to {FIRST}, which answers other queries"),
        (FIRST, "code-2", None, f"answers with an error .*relays such names to {FIRST}"),
        (FIRST, "code-5", None, f"answers with an error .*relays such names to {FIRST}"),
        (FIRST, "www", added("host1", f"ip route add blackhole {FIRST}", ""), f"host1 discards packets to {FIRST}"),
        (FIRST, "www", nft("host1", "ip", "output", f"ip daddr {FIRST} drop", ""), "host1 drops the queries .*table ip site"),
        ("127.0.0.53", "www", None, NO_ANSWER.format("127.0.0.53") + ": [^:]*upstream servers$"),
    ],
    ids=["closed", "silent", "servfail", "refused", "unroutable", "host's firewall", "loopback"],
)  # fmt: skip
def test_the_reason_for_a_failed_outside_name_is_found(site, resolver, name, fault, verdict):
    on_loopback = resolver.startswith("127.")
    text = f"nameserver {resolver}\n"
    dnssite.use_resolv_conf(site.host, text, until="169.254.53.53" if on_loopback else resolver)
    if on_loopback:
        web, server = site.enter["web"][-1], "169.254.53.53"
        wait_for("meshd uses it", 30, lambda: dnssite.ask(web, "www.example", server=server) == ["SERVFAIL"])
    site.resolv_conf.write_text("nameserver 169.254.53.53\n" if on_loopback else text)
    try:
        site.run(fault.script if fault else "", check=True)
        found = site.trace(f"web {name}.example")
    finally:
        site.run(fault.undo if fault else "", check=False)
    assert re.search(verdict, found["verdict"]), found
