"""Every wrong line of the configuration is one clear sentence: file, key, what is wrong, what is allowed."""

import os
import subprocess
import sys

import pytest

from meshd import config
from meshd.__main__ import main
from meshd.config import Settings, own_host_name, parse, seeds_ip_version
from meshd.core.plan import reserved_numbers
from meshd.errors import ConfigError
from meshd.seed import FORM
from tests.lab.labtools import long_except

BAD = [
    (
        "[gossip]\nprot = 1",
        "f: gossip.prot: unknown key (allowed here: bind, advertise, second_bind, port, seeds, keyring, failed_rows_age_h)",
    ),
    (
        "[hots]",
        "f: hots: unknown key (allowed here: host, gossip, vxlan, wireguard, pools, firewall, acceleration, dns, docker, metrics, feeds, log)",
    ),
    ('[gossip]\nport = "7947"', "f: gossip.port: expected `int`, got `str`"),
    ("[gossip]\nport = 70000", "f: gossip.port: expected `int` <= 65535"),
    ("[gossip]\nport = 0", "f: gossip.port: expected `int` >= 1"),
    ("[firewall]\nopen_forward = 1", "f: firewall.open_forward: expected `bool`, got `int`"),
    ('[gossip]\nbind = "192.0.2"', "f: gossip.bind: '192.0.2' is not an IPv4 or IPv6 address"),
    ('[gossip]\nbind = "eth0/24"', "f: gossip.bind: 'eth0/24' is not an IPv4 or IPv6 address"),
    ('[gossip]\nbind = ""', "f: gossip.bind: '' is not an IPv4 or IPv6 address"),
    ('[gossip]\nseeds = ["host2:x"]', f"f: gossip.seeds: 'host2:x' is not HOST:PORT, {FORM}"),
    (
        '[gossip]\nseeds = ["192.0.2"]',
        f"f: gossip.seeds: '192.0.2' is neither an address nor a host name, {FORM}",
    ),
    ('[gossip]\nadvertise = "host1"', "f: gossip.advertise: 'host1' is not an IPv4 or IPv6 address"),
    (
        '[gossip]\nadvertise = "0.0.0.0"',
        "f: gossip.advertise: 0.0.0.0 is not a usable host address",
    ),
    (
        '[gossip]\nbind = "192.0.2.9"\nadvertise = "2001:db8::1"',
        "f: gossip.advertise: 2001:db8::1 is an IPv6 address, and gossip.bind is not",
    ),
    (
        '[gossip]\nadvertise = "192.0.2.9"\nseeds = ["[2001:db8::1]:7947"]',
        "f: gossip.seeds: all are IPv6 addresses, and gossip.advertise is not: they must be in the same address family",
    ),
    ('[pools]\nv4 = ["fd00::/48"]', "f: pools.v4: fd00::/48 is not an IPv4 prefix"),
    ('[pools]\nv4 = ["10.0.0.1/8"]', "f: pools.v4: 10.0.0.1/8 has host bits set"),
    (
        '[log]\nlevel = "loud"',
        "f: log.level: invalid enum value 'loud' (allowed: debug, info, warning, error)",
    ),
    ('[log]\nformat = "xml"', "f: log.format: invalid enum value 'xml' (allowed: auto, console, json)"),
    ('[firewall]\ntracking = "no"', "f: firewall.tracking: invalid enum value 'no' (allowed: all, isolated)"),
    ('[host]\nname = "a b"', "f: host.name: 'a b' is not a host name"),
    ('[host]\nname = ""', "f: host.name: '' is not a host name"),
    (f'[host]\nname = "{"n" * 64}"', f"f: host.name: '{'n' * 63}' is not a host name"),
    ('[host]\nname = "a\\n"', "f: host.name: 'a\\n' has leading or trailing white space: remove it"),
    ('[host]\nstate_dir = ""', "f: host.state_dir: '' is not an absolute path"),
    ('[host]\nrun_dir = "run"', "f: host.run_dir: 'run' is not an absolute path"),
    ('[gossip]\nkeyring = "keyring"', "f: gossip.keyring: 'keyring' is not an absolute path"),
    (
        '[gossip]\nbind = "192.0.2.9"\nseeds = ["[2001:db8::1]:7947"]',
        "f: gossip.seeds: all are IPv6 addresses, and gossip.bind is not: they must be in the same address family",
    ),
    (
        '[gossip]\nbind = "2001:db8::9"\nseeds = ["192.0.2.1:7947"]',
        "f: gossip.seeds: all are IPv4 addresses, and gossip.bind is not: they must be in the same address family",
    ),
    (
        '[gossip]\nbind = "0.0.0.0"',
        "f: gossip.bind: 0.0.0.0 is not a usable host address",
    ),
    (
        '[gossip]\nbind = "ff02::1"',
        "f: gossip.bind: ff02::1 is not a usable host address",
    ),
    (
        "[gossip]\nport = 4789",
        "f: vxlan.port: 4789 is also used by gossip.port; the two UDP ports must differ",
    ),
    (
        "[wireguard]\nport = 4789",
        "f: wireguard.port: 4789 is also used by vxlan.port; the two UDP ports must differ",
    ),
    (
        '[gossip]\nseeds = ["192.0.2.2:\u0667"]',
        "f: gossip.seeds: '192.0.2.2:\u0667' has U+0667 (arabic-indic digit seven): write 7",
    ),
    (
        '[gossip]\nseeds = ["2001:db8::2:7947"]',
        "f: gossip.seeds: '2001:db8::2:7947' has no brackets around its address, e.g. [2001:db8::2]:7947",
    ),
    (
        '[gossip]\nbind = "fe80::1"',
        "f: gossip.bind: fe80::1 is link-local: it is ambiguous without an interface",
    ),
    (
        f'[host]\nrun_dir = "/{"r" * 89}"',
        f"f: host.run_dir: /{'r' * 89}/api.sock is too long: a socket path can be at most 98 bytes long",
    ),
    (
        f'[host]\ndocker_plugin_socket = "/{"s" * 98}"',
        f"f: host.docker_plugin_socket: /{'s' * 98} is too long: a socket path can be at most 98 bytes long",
    ),
    (
        '[pools]\nv4 = ["10.0.0.0/25"]',
        "f: pools.v4: 10.0.0.0/25 has no room for any network: the smallest needs a /24",
    ),
    (
        '[pools]\nv6 = ["fd00::/65"]',
        "f: pools.v6: fd00::/65 has no room for any network: the smallest needs a /64",
    ),
    (
        '[gossip]\nbind = "::ffff:192.0.2.1"',
        "f: gossip.bind: '::ffff:192.0.2.1' is an IPv4 address in IPv6 notation: write 192.0.2.1",
    ),
    (
        '[gossip]\nseeds = ["[::ffff:192.0.2.1]:7947"]',
        "f: gossip.seeds: '::ffff:192.0.2.1' is an IPv4 address in IPv6 notation: write 192.0.2.1",
    ),
    (
        '[gossip]\nseeds = ["[192.0.2.1]:7947"]',
        "f: gossip.seeds: '[192.0.2.1]:7947' has brackets around an IPv4 address: remove them",
    ),
    (
        '[gossip]\nseeds = ["host2", "192.0.2.1", "0.0.0.0:7947"]',
        "f: gossip.seeds: 0.0.0.0 is not a usable host address",
    ),
    (
        '[pools]\nv4 = ["10.0.0.0/8", "127.0.0.0/8"]',
        "f: pools.v4: 127.0.0.0/8 cannot be used: 127.0.0.0/8 is loopback addresses",
    ),
    (
        '[pools]\nv6 = ["fe80::/64"]',
        "f: pools.v6: fe80::/64 cannot be used: fe80::/10 is link-local addresses",
    ),
    (
        '[pools]\nv4 = ["169.0.0.0/8"]',
        "f: pools.v4: 169.0.0.0/8 cannot be used: 169.254.0.0/16 is link-local addresses",
    ),
    ('[pools]\nv6 = ["fe00::/8"]', "f: pools.v6: fe00::/8 cannot be used: fe80::/10 is link-local addresses"),
    ('[metrics]\nlisten = "127.0.0.1:x"', f"f: metrics.listen: '127.0.0.1:x' is not HOST:PORT, {FORM}"),
    ('[metrics]\nlisten = "localhost"', "f: metrics.listen: 'localhost' is not an IPv4 or IPv6 address"),
    ('[docker]\nsocket = "d.sock"', "f: docker.socket: 'd.sock' is not an absolute path"),
    ('[host]\ndocker_plugin_socket = "p"', "f: host.docker_plugin_socket: 'p' is not an absolute path"),
    ('[host]\nstate_dir = "/\\u0000"', "f: host.state_dir: '/\\x00' is not an absolute path"),
    (
        f'[host]\nrun_dir = "/{"é" * 45}"',
        f"f: host.run_dir: /{'é' * 45}/api.sock is too long: a socket path can be at most 98 bytes long",
    ),
    ('[host]\nname = "-a"', "f: host.name: '-a' is not a host name"),
    (f'[gossip]\nbind = "{"e" * 128}"', f"f: gossip.bind: '{'e' * 128}' is not an IPv4 or IPv6 address"),
    ("[gossip]\nfailed_rows_age_h = -1", "f: gossip.failed_rows_age_h: expected `float` >= 0.0"),
    ("[vxlan]\nport = 0", "f: vxlan.port: expected `int` >= 1"),
    ("[vxlan]\nport = 65536", "f: vxlan.port: expected `int` <= 65535"),
    ("[wireguard]\nport = 0", "f: wireguard.port: expected `int` >= 1"),
    ("[wireguard]\nport = 65536", "f: wireguard.port: expected `int` <= 65535"),
    ("log = 1", "f: log: expected a table, got `int`"),
    ('[log]\nformat = "Warn"', "f: log.format: invalid enum value 'Warn' (allowed: auto, console, json)"),
    ("[host]\nname = 1", "f: host.name: expected `str`, got `int`"),
    ("host = 1", "f: host: expected a table, got `int`"),
    ('[gossip]\nseeds = "192.0.2.2:7947"', "f: gossip.seeds: expected an array, got `str`"),
    (
        '[dns]\nupstream = ["192.0.2.1", "resolver"]',
        "f: dns.upstream: 'resolver' is not an IPv4 or IPv6 address",
    ),
]


@pytest.mark.parametrize(("text", "line"), BAD)
def test_a_wrong_setting_is_named_with_its_key_and_what_is_allowed(text, line):
    with pytest.raises(ConfigError) as caught:
        parse(text, "f")
    assert caught.value.what == line


@pytest.mark.parametrize(
    ("said", "meant"),
    [("WARNING", "warning"), ("Warn", "warning"), ("Error", "error"), ("DEBUG", "debug"), ("info", "info")],
)
def test_a_word_of_few_may_be_written_in_any_letters(said, meant):
    log = parse(f'[log]\nlevel = "{said}"\nformat = "JSON"', "f").log
    assert (log.level, log.format) == (meant, "json")


@pytest.mark.parametrize(
    ("text", "hint"),
    [
        ('[gossip]\nport = "7947"', "write it without quotes"),
        ('[firewall]\nopen_forward = "true"', "write it without quotes, as true or false"),
        ("[host]\nname = 1", "write it in quotes"),
        ("[host]\nname = 1.5", "write it in quotes"),
        ("[host]\nname = true", "write it in quotes"),
        ('[gossip]\nfailed_rows_age_h = "1"', "write it without quotes"),
        ("[gossip]\nport = 0", ""),
        ('[gossip]\nseeds = "192.0.2.2:7947"', "write it in brackets"),
        ("[gossip]\nseeds = [7947]", "write it in quotes"),
    ],
)
def test_a_value_of_another_type_comes_with_how_to_write_it(text, hint):
    with pytest.raises(ConfigError) as caught:
        parse(text, "f")
    assert caught.value.hint == hint


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("x =", "not TOML"),
        ("[log]\n[log]", "not TOML"),
        ('host = "x"', "f: host: "),
        (f"x = {'9' * 5000}", "not TOML"),
        (f"x = {'[' * 5000}", "not TOML"),
    ],
)
def test_other_mistakes_are_named_too(text, words):
    with pytest.raises(ConfigError, match=words):
        parse(text, "f")


def test_what_just_fits_is_no_mistake():
    settings = parse(
        f'[host]\nrun_dir = "/{"r" * 88}"\n[pools]\nv4 = ["10.0.0.0/24"]\nv6 = ["fd00::/64"]', "f"
    )
    assert (len(settings.host.run_dir), settings.pools.v6) == (89, ("fd00::/64",))


def test_a_key_of_two_lines_is_told_in_one(tmp_path, capsys):
    file = tmp_path / "meshd.toml"
    file.write_text('"a\\nb" = 1')
    assert main(["--config", str(file), "--check"]) == 2
    [line] = capsys.readouterr().err.splitlines()
    assert "a\\nb: unknown key" in line


def test_no_terminal_obeys_a_file_s_name_or_what_is_in_it(tmp_path, capsys):
    file = tmp_path / "\x1b[31mred.toml"
    file.touch()
    assert main(["--config", str(file), "--check"]) == 0
    assert capsys.readouterr().out == f"{tmp_path}/\\x1b[31mred.toml: ok\n"
    file.write_text('[host]\nrun_dir = "\\u001b[2J"')
    assert main(["--config", str(file), "--check"]) == 2
    with pytest.raises(SystemExit):
        main(["--\x1b[2J"])
    assert "\x1b" not in capsys.readouterr().err


def test_an_empty_config_is_not_the_current_folder(capsys):
    with pytest.raises(SystemExit) as ended:
        main(["--config", "", "--check"])
    assert ended.value.code == 2
    assert capsys.readouterr().err.splitlines()[0] == "error: argument --config: must not be empty"


@pytest.mark.slow
@pytest.mark.parametrize("asked", long_except(["--check", "--help", "--version"], "--check"))
def test_a_reader_that_went_away_ends_the_command_without_a_word(tmp_path, asked):
    file = tmp_path / "meshd.toml"
    file.touch()
    read, write = os.pipe()
    os.close(read)
    try:
        command = [sys.executable, "-m", "meshd", "--config", str(file), asked]
        done = subprocess.run(command, stdout=write, stderr=subprocess.PIPE, check=False)
    finally:
        os.close(write)
    assert (done.returncode, done.stderr) == (141, b"")


@pytest.mark.slow
def test_an_error_without_standard_error_is_not_taken_for_the_answer(tmp_path):
    command = ["sh", "-c", 'exec "$@" 2>&-', "sh", sys.executable, "-m", "meshd", "--config", str(tmp_path)]
    done = subprocess.run(command, stdout=subprocess.PIPE, check=False)
    assert (done.returncode, done.stdout) == (2, b"")


def test_an_empty_file_is_a_valid_one():
    assert parse("", "f") == Settings()


@pytest.mark.parametrize(
    ("seeds", "family"),
    [
        ([], 0),
        (["192.0.2.1:1"], 4),
        (["[::1]:1", "[2001:db8::1]:2"], 6),
        (["192.0.2.1:1", "[2001:db8::1]:2"], 0),
        (["host1", "192.0.2.1"], 0),
    ],
)
def test_a_host_is_reached_as_all_its_seeds_are(seeds, family):
    assert seeds_ip_version(seeds) == family


@pytest.mark.parametrize("name", ["eth1", "enp3s0f0np0", "bond0.100", "wg-a", "br_lan"])
def test_an_interface_may_be_named_instead_of_its_address(name):
    for seeds in ('["192.0.2.1:7947"]', '["[2001:db8::1]:7947"]'):
        assert parse(f'[gossip]\nbind = "{name}"\nseeds = {seeds}', "f").gossip.bind == name


def test_a_bind_of_the_family_of_no_seed_is_refused_and_one_of_either_is_fine():
    seeds = 'seeds = ["192.0.2.1:7947", "[2001:db8::1]:7947"]'
    for bind in ("192.0.2.9", "2001:db8::9"):
        assert parse(f'[gossip]\nbind = "{bind}"\n{seeds}', "f").gossip.bind == bind


def test_a_host_without_a_name_set_has_the_machine_s():
    assert own_host_name(parse('[host]\nname = "a"', "f"), "b", "f") == "a"
    assert own_host_name(Settings(), "web_1", "f") == "web_1"
    assert own_host_name(Settings(), "n" * 64, "f") == "n" * 63


@pytest.mark.parametrize("hostname", ["", "h\udcff", "a\nb"])
def test_a_hostname_that_is_no_name_is_an_error_with_a_remedy(hostname):
    with pytest.raises(ConfigError, match=r"host\.name: not set") as caught:
        own_host_name(Settings(), hostname, "f")
    assert caught.value.what.isascii()


def test_v6_seeds_are_written_in_brackets():
    assert parse('[gossip]\nseeds = ["[2001:db8::1]:7947"]', "f").gossip.seeds == ("[2001:db8::1]:7947",)


def test_no_table_takes_an_unknown_key():
    for table in Settings.__struct_fields__:
        with pytest.raises(ConfigError, match=f"f: {table}.typo: unknown key"):
            parse(f"[{table}]\ntypo = 1", "f")


@pytest.mark.parametrize(
    "prefix", ["0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/4", "240.0.0.0/4", "::/8", "fe80::/10", "ff00::/8"]
)  # fmt: skip
def test_no_pool_has_addresses_of_a_special_purpose(prefix):
    with pytest.raises(ConfigError, match=f"cannot be used: {prefix} is "):
        parse(f'[pools]\nv{6 if ":" in prefix else 4} = ["{prefix}"]', "f")


@pytest.mark.parametrize(
    "text",
    [
        f'[host]\nname = "1.a-{"B" * 59}"\ndocker_plugin_socket = ""',
        f'[gossip]\nbind = "{"E" * 15}"\nfailed_rows_age_h = 0\nport = 65535',
        '[gossip]\nbind = "169.254.0.9"\nadvertise = "192.0.2.9"\nseeds = ["host2"]',
        '[gossip]\nbind = "192.0.2.9"\nseeds = ["192.0.2.1"]',
        '[gossip]\nadvertise = "2001:db8::9"\nseeds = ["[2001:db8::1]"]',
        '[metrics]\nlisten = "[::]"\n[dns]\nupstream = ["192.0.2.1", "2001:db8::1"]',
    ],
)
def test_what_is_unusual_is_no_mistake(text):
    assert parse(text, "f") != Settings()


def test_numbers_that_hosts_of_two_versions_must_agree_on_stay():
    """With another, they refuse each other's messages and grants, or do not know their own routes after an upgrade."""
    agreed = {
        "PROBE_PERIOD_S": 1, "RESTART_MAX_S": 60, "INCARNATION_MAX": 2**53, "ITEM_MAX_BYTES": 65536,
        "DATAGRAM_MAX_BYTES": 1232, "PLAINTEXT_MAX_BYTES": 1192, "STREAM_RECORD_BYTES": 16384,
        "STREAM_BLOB_MAX_BYTES": 69632, "ARRAY_MAX": 1024, "GRANT_DEPTH_MAX": 2,
        "VNI_MAX": 16_777_215, "SUBNETS_MAX": 16,
    }  # fmt: skip
    assert {name: getattr(config, name) for name in agreed} == agreed
    assert reserved_numbers.ROUTE_PROTOCOL == 109
