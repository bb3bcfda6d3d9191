"""Which name servers a command in a namespace of its own is told of."""

import subprocess
import sys

import pytest

from meshctl.namespaces import resolver
from meshctl.namespaces.resolver import MESHD, RESOLV_CONF, reachable_resolv_conf
from meshd.core.plan.names import NAME_SERVERS

STUB = "# managed\nnameserver 127.0.0.53\noptions edns0 trust-ad\nsearch example.com\n"
SITE = "nameserver 192.0.2.53\nnameserver 2001:db8::53\nsearch example.com\n"


def test_servers_that_answer_everywhere_are_left_alone():
    assert reachable_resolv_conf(SITE, [""]) is None


@pytest.mark.parametrize(
    "local", ["127.0.0.53", "127.1", "::1", "::ffff:127.0.0.1", "0.0.0.0", "fe80::1%eth0"]
)
def test_behind_a_resolver_of_this_host_are_the_sites_own(local):
    assert reachable_resolv_conf(f"nameserver {local}\n", ["", SITE]) == SITE


def test_of_several_servers_those_on_loopback_go_and_the_other_lines_stay():
    own = "nameserver 127.0.0.1\nnameserver 192.0.2.1\noptions ndots:2\n"
    assert reachable_resolv_conf(own, [SITE]) == "nameserver 192.0.2.1\noptions ndots:2\n"


def test_where_no_server_answers_everywhere_the_daemons_own_is_asked():
    assert reachable_resolv_conf("", [""]) == f"nameserver {MESHD}\n"
    kept = "# managed\noptions edns0 trust-ad\nsearch example.com\n"
    assert reachable_resolv_conf(STUB, ["", STUB]) == f"{kept}nameserver {MESHD}\n"
    assert MESHD in NAME_SERVERS


@pytest.mark.slow
@pytest.mark.namespaces
def test_the_command_alone_reads_the_other_file():
    script = (
        "import sys; from meshctl.namespaces.process import Child, signals_held\n"
        "with signals_held(): sys.exit(Child(['cat', '/etc/resolv.conf']).run('nameserver 192.0.2.77\\n'))"
    )
    before = RESOLV_CONF.read_text()
    shown = subprocess.run([sys.executable, "-c", script], capture_output=True, text=True, check=True)
    assert shown.stdout == "nameserver 192.0.2.77\n"
    assert RESOLV_CONF.read_text() == before


def test_lines_that_name_no_server_count_for_nothing():
    odd = "\nnameserver\nnameserver nowhere\n# 192.0.2.1\n"
    assert reachable_resolv_conf(f"{odd}nameserver 127.0.0.1%lo\n", []) == f"{odd}nameserver {MESHD}\n"


@pytest.mark.parametrize(
    ("own", "first", "text"),
    [
        (SITE, "", None),
        (STUB, "", "nameserver 192.0.2.1\n"),
        (SITE, MESHD, f"nameserver {MESHD}\n{SITE}"),
        (STUB, MESHD, f"nameserver {MESHD}\nnameserver 192.0.2.1\n"),
    ],
    ids=["site", "stub", "names and site", "names and stub"],
)
def test_the_networks_server_comes_before_those_in_the_hosts_files(monkeypatch, tmp_path, own, first, text):
    monkeypatch.setattr(resolver, "search_domains", list)
    (tmp_path / "own").write_text(own)
    (tmp_path / "latin").write_bytes(b"# K\xf6ln")
    (tmp_path / "behind").write_text("nameserver 192.0.2.1")
    monkeypatch.setattr(resolver, "RESOLV_CONF", tmp_path / "own")
    monkeypatch.setattr(resolver, "BEHIND", [tmp_path / name for name in ("missing", "latin", "behind")])
    assert resolver.container_resolv_conf(first) == text


def test_a_server_counts_on_any_line_and_the_first_file_that_has_one_is_taken():
    assert reachable_resolv_conf(f"# ours\n{SITE}nameserver ::1 # local\n", []) == f"# ours\n{SITE}"
    assert reachable_resolv_conf(SITE + STUB, []) == SITE + STUB.replace("nameserver 127.0.0.53\n", "")
    assert reachable_resolv_conf(STUB, ["nameserver 192.0.2.9\n", SITE]) == "nameserver 192.0.2.9\n"


@pytest.mark.parametrize(
    ("lines", "hostname", "search"),
    [
        ("", "host1", ""),
        ("search .", "host1.example", ""),
        ("", "host1.corp.example", "search mesh.internal corp.example"),
        (
            "domain lan\nsearch a.example b.example",
            "host1.example",
            "search mesh.internal a.example b.example",
        ),
    ],
)
def test_the_clusters_domain_is_searched_before_the_hosts(monkeypatch, tmp_path, lines, hostname, search):
    own = f"nameserver 192.0.2.1\n{lines}".strip()
    (tmp_path / "own").write_text(own)
    monkeypatch.setattr(resolver, "RESOLV_CONF", tmp_path / "own")
    monkeypatch.setattr("socket.gethostname", lambda: hostname)
    assert resolver.container_resolv_conf() == (f"{own}\n{search}\n" if search else None)
