"""What `meshctl network` and `meshctl endpoint` ask of the daemon, field by field."""

import json

import pytest
from click.testing import CliRunner

from meshctl.main import cli

PLAIN = {
    "name": "blue", "driver": "overlay", "subnets": [], "gateways": [], "ip_range": [], "exclude": [], "ipv6": False,
    "internal": False, "mtu": None, "vni": None, "options": {}, "labels": {},
    "host_access": False, "broadcast": False,
}  # fmt: skip
MADE = {"name": "blue", "id": "aa" * 16, "driver": "overlay", "scope": "global", "vni": 4097, "subnets": ["10.1.0.0/20"],
        "gateways": ["10.1.0.1"], "mtu": 1450, "internal": False, "endpoints": 0}  # fmt: skip


@pytest.mark.parametrize(
    "flags, differs",
    [
        ([], {}),
        (["-d", "bridge"], {"driver": "bridge"}),
        (["--subnet", "10.1.0.0/20", "--subnet", "FD00::/64"], {"subnets": ["10.1.0.0/20", "fd00::/64"]}),
        (["--gateway", "10.1.0.1"], {"gateways": ["10.1.0.1"]}),
        (["--ip-range", "10.1.4.0/22"], {"ip_range": ["10.1.4.0/22"]}),
        (["--exclude", "10.1.0.9", "--exclude", "10.1.0.10"], {"exclude": ["10.1.0.9", "10.1.0.10"]}),
        (["--ipv6", "--internal"], {"ipv6": True, "internal": True}),
        (["--host-access", "--broadcast"], {"host_access": True, "broadcast": True}),
        (["--mtu", "1400", "--vni", "5000"], {"mtu": 1400, "vni": 5000}),
        (["--opt", "encrypted", "--encrypted"], {"options": {"encrypted": "yes"}}),
        (["--no-encrypted"], {"options": {"encrypted": "no"}}),
        (
            ["--opt=a=1", "--opt=b=2", "--label=c=3", "--label=d=4"],
            {"options": {"a": "1", "b": "2"}, "labels": {"c": "3", "d": "4"}},
        ),
        (
            ["-d", "macvlan", "--parent", "eth0.10", "--mode", "vepa"],
            {"driver": "macvlan", "parent": "eth0.10", "mode": "vepa"},
        ),
        (["--encrypted", "--opt", "vip"], {"options": {"encrypted": "yes", "vip": ""}}),
        (["--opt", "encrypted=", "--label", "a=b=c"], {"options": {"encrypted": ""}, "labels": {"a": "b=c"}}),
    ],
)
def test_create_sends_what_was_asked_and_every_default(daemon, meshctl, flags, differs):
    daemon.answers["POST /v1/networks"] = (201, MADE)
    result = meshctl("-o", "json", "network", "create", "blue", *flags)
    assert (result.exit_code, json.loads(result.stdout)) == (0, MADE)
    (asked,) = daemon.requests
    assert asked.body == {**PLAIN, **differs}
    assert asked.headers["content-type"] == "application/json"


def test_a_network_that_is_there_already_is_told_as_at_the_first_time(daemon, meshctl):
    daemon.answers["POST /v1/networks"] = (200, MADE)
    result = meshctl("-o", "json", "network", "create", "blue")
    assert (result.exit_code, json.loads(result.stdout)) == (0, MADE)
    assert result.stderr == "note: network blue already exists with these settings\n"


def test_a_network_that_is_gone_already_is_no_error_and_a_typing_mistake_is_told(daemon, meshctl):
    refusal = {
        "error": "no network 'bleu'",
        "hint": "did you mean blue?",
        "choices": ["blue"],
        "code": "not-found",
    }
    daemon.answers["DELETE /v1/networks/bleu"] = (404, refusal)
    result = meshctl("-o", "json", "network", "rm", "bleu")
    assert (result.exit_code, json.loads(result.stdout)) == (0, {"removed": False})
    assert result.stderr == "note: no network 'bleu': nothing was removed (did you mean blue?)\n"
    daemon.answers["DELETE /v1/networks/blue"] = (
        409,
        {"error": "network blue has 1 endpoint", "code": "conflict"},
    )
    assert meshctl("network", "rm", "blue").exit_code == 1


def test_whoever_makes_a_network_on_the_lan_is_told_what_the_kernel_keeps_apart(daemon, meshctl):
    daemon.answers["POST /v1/networks"] = (201, MADE)
    line = "warning: a host and its own endpoints on blue cannot reach each other: the kernel isolates them\n"
    assert meshctl("network", "create", "blue", "-d", "macvlan", "--mode", "private").stderr == line
    assert meshctl("network", "create", "blue").stderr == ""
    macvlan = ("network", "create", "blue", "-d", "macvlan")
    assert (
        meshctl(*macvlan).stderr
        == f"{line[:-1]}; --host-access gives each host its own interface on the network\n"
    )
    assert meshctl(*macvlan, "--host-access").stderr == ""


def test_networks_are_a_table(daemon, meshctl):
    daemon.answers["GET /v1/networks"] = (200, [MADE, {**MADE, "name": "bridge", "vni": 0, "internal": True}])
    assert meshctl("network", "ls").stdout.splitlines() == [
        "NAME    DRIVER   SUBNETS      ENDPOINTS",
        "blue    overlay  10.1.0.0/20  0",
        "bridge  overlay  10.1.0.0/20  0",
    ]
    assert meshctl("network", "ls", "-o", "wide").stdout.splitlines()[:2] == [
        f"NAME    {'ID':32}  DRIVER   SCOPE   STATE  SUBNETS      GATEWAYS  MTU   VNI   INTERNAL  ENDPOINTS  LABELS",
        f"blue    {'aa' * 16}  overlay  global  -      10.1.0.0/20  10.1.0.1  1450  4097  no        0          -",
    ]


def test_what_the_terminal_s_character_set_does_not_have_is_shown_as_its_escape(daemon):
    daemon.answers["GET /v1/networks/blue"] = (200, {**MADE, "labels": {"ort": "K\u00f6ln \u2713"}})
    latin = CliRunner(charset="latin-1")
    result = latin.invoke(cli, ["--socket", str(daemon.path), "network", "inspect", "blue"])
    assert (result.exit_code, result.stderr) == (0, "")
    assert "ort=K\u00f6ln \\u2713" in result.stdout


def test_inspect_shows_who_owns_which_block(daemon, meshctl):
    blocks = [
        {"block": "10.1.0.0/26", "owner": "host1", "free": 60},
        {"block": "10.1.1.0/26", "owner": "host2", "free": 0},
    ]
    daemon.answers["GET /v1/networks/blue"] = (200, {**MADE, "labels": {"team": "a"}, "blocks": blocks})
    lines = meshctl("network", "inspect", "blue").stdout.splitlines()
    assert "labels:    team=a" in lines
    assert lines[-4:] == ["", "BLOCK        OWNER  FREE", "10.1.0.0/26  host1  60", "10.1.1.0/26  host2  0"]


def test_fdb_groups_entries_by_host_and_names_their_purpose(daemon, meshctl):
    blank = dict.fromkeys(("ip", "tunnel", "purpose", "name", "host", "expected"))
    entry = blank | {"state": "ok", "entry": "vxlan", "device": "mv1", "mac": "m"}
    db = entry | {"purpose": "endpoint", "name": "db", "host": "host2"}
    entries = [
        entry | {"state": "foreign"},
        db | {"state": "stale", "tunnel": "192.0.2.9", "expected": "dst 192.0.2.2"},
        entry | {"entry": "neighbour", "purpose": "service", "name": "shop", "ip": "10.1.0.9"},
        db | {"entry": "neighbour", "state": "missing", "ip": "10.1.0.2"},
        entry | {"purpose": "flood", "host": "host2"},
    ]
    daemon.answers["GET /v1/fdb/blue"] = (200, entries)
    result = meshctl("network", "fdb", "blue")
    assert result.exit_code == 0
    assert result.stdout.splitlines() == [
        "ENDPOINT        HOST   TUNNEL     ENTRY      MAC  IP        STATE    EXPECTED",
        "(flood)         host2  -          vxlan      m    -         ok       -",
        "db              host2  -          neighbour  m    10.1.0.2  missing  -",
        "db              host2  192.0.2.9  vxlan      m    -         stale    dst 192.0.2.2",
        "-               -      -          vxlan      m    -         foreign  -",
        "(service shop)  -      -          neighbour  m    10.1.0.9  ok       -",
    ]


def test_rm_prints_nothing_for_people_and_the_answer_as_json(daemon, meshctl):
    daemon.answers["DELETE /v1/networks/blue"] = (200, {"removed": True})
    assert meshctl("network", "rm", "blue").stdout == ""
    assert json.loads(meshctl("network", "rm", "blue", "-o", "json").stdout) == {"removed": True}


def test_several_are_inspected_and_removed_whatever_becomes_of_one(daemon, meshctl):
    red = {**MADE, "name": "red"}
    no_green = (404, {"error": "no network 'green'", "code": "not-found"})
    in_use = (409, {"error": "network red has 1 endpoint", "code": "conflict"})
    daemon.answers |= {
        "GET /v1/networks/blue": (200, MADE), "GET /v1/networks/green": no_green, "GET /v1/networks/red": (200, red),
        "DELETE /v1/networks/red": in_use, "DELETE /v1/networks/green": no_green,
        "DELETE /v1/networks/blue": (200, {"removed": True}),
        "GET /v1/policy?network=blue": (200, []), "GET /v1/services?network=blue": (200, []),
    }  # fmt: skip
    shown = meshctl("network", "inspect", "blue", "green", "red")
    assert (shown.exit_code, shown.stderr) == (1, "error: no network 'green'\n")
    assert [line for line in shown.stdout.splitlines() if "name" in line or not line] == [
        "name:      blue",
        "",
        "name:      red",
    ]
    found = meshctl("-o", "json", "network", "inspect", "blue", "red")
    assert (found.exit_code, json.loads(found.stdout)) == (0, [MADE, red])
    gone = meshctl("-o", "json", "network", "rm", "red", "green", "blue")
    assert (gone.exit_code, json.loads(gone.stdout)) == (1, [{"removed": False}, {"removed": True}])
    assert gone.stderr.splitlines() == [
        "error: network red has 1 endpoint", "note: no network 'green': nothing was removed",
    ]  # fmt: skip


ENDPOINTS = [
    {
        "id": "abcd" * 8,
        "network": "blue",
        "host": "host1",
        "name": "web",
        "aliases": ["www"],
        "ips": ["10.1.0.2/20"],
        "state": "up",
    },
    {
        "id": "abff" * 8,
        "network": "blue",
        "host": "host2",
        "name": "db",
        "ips": ["10.1.0.3/20"],
        "state": "stale",
    },
]


def test_endpoint_ls_filters_at_the_daemon(daemon, meshctl):
    daemon.answers["GET /v1/endpoints"] = (200, ENDPOINTS)
    meshctl("endpoint", "ls")
    meshctl("endpoint", "ls", "--network", "b&b", "--host", "host1")
    assert daemon.asked() == ["GET /v1/endpoints", "GET /v1/endpoints?network=b%26b&host=host1"]


@pytest.mark.parametrize(
    "wanted, status, said",
    [
        ("abcd" * 8, 0, ""),
        ("ABCD", 0, ""),
        ("web", 0, ""),
        ("www", 0, ""),
        ("cd", 1, "error: no such endpoint: cd\nhint: meshctl endpoint ls\n"),
        (
            "ab",
            1,
            "error: ab matches 2 endpoints: abcdabcd on host1, abffabff on host2\nhint: give the id, or a longer prefix of it\n",
        ),
        ("99", 1, "error: no such endpoint: 99\nhint: meshctl endpoint ls\n"),
    ],
)
def test_an_endpoint_is_found_by_its_id_the_start_of_it_its_name_or_an_alias(
    daemon, meshctl, wanted, status, said
):
    daemon.answers["GET /v1/endpoints"] = (200, ENDPOINTS)
    result = meshctl("-o", "json", "endpoint", "inspect", wanted)
    assert (result.exit_code, result.stderr) == (status, said)
    if status == 0:
        assert json.loads(result.stdout) == ENDPOINTS[0]


def test_a_name_that_several_endpoints_have_is_answered_with_their_ids(daemon, meshctl):
    daemon.answers["GET /v1/endpoints"] = (200, [{**each, "name": "ab"} for each in ENDPOINTS])
    result = meshctl("endpoint", "inspect", "ab")
    assert result.stderr.startswith("error: ab matches 2 endpoints: abcdabcd on host1, abffabff on host2\n")


def test_endpoint_ls_shows_addresses_as_ping_takes_them(daemon, meshctl):
    daemon.answers["GET /v1/endpoints"] = (200, ENDPOINTS)
    assert [line.split()[3] for line in meshctl("endpoint", "ls").stdout.splitlines()[1:]] == [
        "10.1.0.2",
        "10.1.0.3",
    ]
    assert json.loads(meshctl("-o", "json", "endpoint", "ls").stdout) == ENDPOINTS


@pytest.mark.parametrize(
    "flags, asked",
    [
        (["--add-subnet", "10.9.0.0/24", "--gateway", "10.9.0.9"], {"add_subnets": ["10.9.0.0/24"], "gateways": ["10.9.0.9"]}),
        (["--label", "a=b", "--label-rm", "c"], {"labels": {"a": "b"}, "remove_labels": ["c"]}),
        (["--label-rm", "c", "--label-rm", "d"], {"remove_labels": ["c", "d"]}),
        (["--label", "a=b", "--label", "c"], {"labels": {"a": "b", "c": ""}}),
        (["--add-subnet", "10.9.0.0/24", "--add-subnet", "fd00::/64"], {"add_subnets": ["10.9.0.0/24", "fd00::/64"]}),
    ],
)  # fmt: skip
def test_update_sends_what_is_to_change(daemon, meshctl, flags, asked):
    daemon.answers["PATCH /v1/networks/blue"] = (200, MADE)
    result = meshctl("-o", "json", "network", "update", "blue", *flags)
    assert (result.exit_code, json.loads(result.stdout)) == (0, MADE)
    nothing = {"add_subnets": [], "gateways": [], "labels": {}, "remove_labels": []}
    nothing |= {"encrypted": None, "retire_subnets": []}
    assert daemon.requests[0].body == nothing | asked


@pytest.mark.parametrize("flags", [[], ["--add-subnet", "ten"], ["--gateway", "x"]])
def test_update_with_nothing_or_nonsense_is_wrong_usage(daemon, meshctl, flags):
    assert meshctl("network", "update", "blue", *flags).exit_code == 2
    assert daemon.requests == []


@pytest.mark.parametrize(("created", "shown"), [(0, "-"), (1.5, "1970-01-01T00:00:01.500Z")])
def test_inspect_has_words_for_people_and_no_table_without_blocks(daemon, meshctl, created, shown):
    daemon.answers["GET /v1/networks/blue"] = (
        200,
        {"heirs": ["host2"], "host_access": True, "created": created},
    )
    assert (
        meshctl("network", "inspect", "blue").stdout
        == f"host access: yes\ncreated:     {shown}\nsuccessors:  host2\n"
    )


def test_an_endpoint_is_shown_without_the_rare_fields_that_it_does_not_use(daemon, meshctl):
    unused = {"why": "", "runtime": "", "runtime_id": "", "allow": []}
    daemon.answers["GET /v1/endpoints"] = (
        200,
        [{"id": "ab", "aliases": [], **unused}, {"id": "cd", "runtime_id": "c1"}],
    )
    assert (
        meshctl("endpoint", "inspect", "ab", "cd").stdout
        == "id:      ab\naliases: -\n\nid:         cd\nruntime id: c1\n"
    )


def test_a_wide_list_has_the_container_as_its_runtime_shows_it(daemon, meshctl):
    more = {
        "id": "ab",
        "mac": "02:01",
        "published": ["80:80"],
        "runtime": "docker",
        "runtime_id": "0123456789abcdef",
        "labels": {"app": "web"},
    }
    daemon.answers["GET /v1/endpoints"] = (200, [ENDPOINTS[0] | more, {}])
    assert meshctl("endpoint", "ls", "-o", "wide").stdout.splitlines() == [
        "NAME  ID  NETWORK  HOST   IPS       STATE  ALIASES  MAC    PUBLISHED  RUNTIME              LABELS",
        "web   ab  blue     host1  10.1.0.2  up     www      02:01  80:80      docker 0123456789ab  app=web",
        "-     -   -        -      -         -      -        -      -          -                    -",
    ]


@pytest.mark.parametrize(
    ("wanted", "found"), [("abcd", "abcd"), ("ABCD", "abcd"), ("ab", "ef01"), ("Web", "ef01")]
)
def test_a_whole_id_goes_before_a_name_and_a_name_before_the_start_of_an_id(daemon, meshctl, wanted, found):
    daemon.answers["GET /v1/endpoints"] = (200, [{"id": "ef01", "name": wanted}, {"id": "abcd"}])
    assert json.loads(meshctl("-o", "json", "endpoint", "inspect", wanted).stdout)["id"] == found


@pytest.mark.parametrize(("count", "more"), [(5, ""), (7, " and 2 more")])
def test_of_many_endpoints_that_may_be_meant_five_are_named(daemon, meshctl, count, more):
    daemon.answers["GET /v1/endpoints"] = (200, [{"id": f"a{n}", "host": "h"} for n in range(count)])
    assert f", a4 on h{more}\n" in meshctl("endpoint", "inspect", "a").stderr


def test_the_answer_about_several_names_is_a_list_even_if_one_alone_is_found(daemon, meshctl):
    found = {"id": "ab", "aliases": ["w", "www"]}
    daemon.answers["GET /v1/endpoints"] = (200, [found])
    assert json.loads(meshctl("-o", "json", "endpoint", "inspect", "db", "www").stdout) == [found]


def test_a_runtime_without_a_container_is_one_word(daemon, meshctl):
    daemon.answers["GET /v1/endpoints"] = (200, [{"id": "ab", "runtime": "cni"}])
    assert meshctl("endpoint", "ls", "-q", "--filter", "runtime=cni").stdout == "ab\n"


@pytest.mark.parametrize(
    ("filters", "names"),
    [(["label=app"], "a b"), (["label=app=web"], "a"), (["label=app", "label=tier="], "b"), (["label=web"], ""),
     (["state=draining"], "b"), (["state=up"], "a b c")],
)  # fmt: skip
def test_endpoints_are_filtered_by_all_given_labels_and_by_readiness(daemon, meshctl, filters, names):
    found = [
        {"name": "a", "state": "up", "labels": {"app": "web"}},
        {"name": "b", "state": "up", "labels": {"app": "db", "tier": ""}, "readiness": "draining"},
        {"name": "c", "state": "up"},
    ]
    daemon.answers["GET /v1/endpoints"] = (200, found)
    flags = [f"--filter={each}" for each in filters]
    assert meshctl("endpoint", "ls", "--format", "{{.Name}}", *flags).stdout.split() == names.split()


@pytest.mark.parametrize(
    ("option", "flag"), [("encrypted=off", "--encrypted"), ("encrypted", "--no-encrypted")]
)
def test_create_refuses_contradictory_choices_of_encryption(daemon, meshctl, option, flag):
    result = meshctl("network", "create", "blue", "--opt", option, flag)
    assert (result.exit_code, daemon.requests) == (2, [])
    assert f"{flag} contradicts --opt encrypted" in result.stderr
