"""Wrong command lines: one `error:` line, one `hint:` line, exit status 2, and nothing asked of the daemon."""

import re

import click
import pytest

import meshctl as package
from meshctl.main import COMMANDS, cli

SUBNET = "network create --help"

COPIED = "retype the command: the pasted text contains U+{}, which is not a plain quote, hyphen or space"

WRONG = [
    (["-o", "json"], "missing command", "meshctl --help"),
    (["membrs"], "no such command: meshctl membrs", "did you mean meshctl members?"),
    (["xyzzy"], "no such command: meshctl xyzzy", "meshctl --help"),
    (["netwrk", "status"], "no such command: meshctl netwrk", "did you mean meshctl network?"),
    (["members", "--quite"], "no such option: --quite", "did you mean --quiet?"),
    (["members", "a\nb"], "unexpected argument: a b", "meshctl members --help"),
    (["key", "ls", "--sort", ""], "--sort: there is no column ''", "the columns are key, state, hosts"),
    (["key", "ls", "--filter", "key"], "--filter: 'key' is not COLUMN=VALUE", "e.g. --filter name=web"),
    (["network", "lss"], "no such command: meshctl network lss", "did you mean meshctl network ls?"),
    (["-o", "xml", "members"], "--output: 'xml' is not one of 'table', 'wide', 'json'", "meshctl --help"),
    (["members", "-o", "xml"], "--output: 'xml' is not one of 'table', 'wide', 'json'", "meshctl members --help"),
    (["members", "-o"], "option '-o' requires an argument", "meshctl --help, or --help after the command"),
    ([""], "no such command: meshctl ''", "meshctl --help"),
    (["init", "--config-dir", ""], "--config-dir: must not be empty", "meshctl init --help"),
    (["join", "x", "--config-dir="], "--config-dir: must not be empty", "meshctl join --help"),
    (["lab", "up", "--dir="], "--dir: must not be empty", "meshctl lab up --help"),
    (["cni", "install", "--dir="], "--dir: must not be empty", "meshctl cni install --help"),
    (["docker", "create", "blue", "--host="], "--host: must not be empty", "meshctl docker create --help"),
    (["docker", "create", "blue", "--name="], "--name: must not be empty", "meshctl docker create --help"),
    (["network", "create", "blue", "--parent="], "--parent: must not be empty", f"meshctl {SUBNET}"),
    (["network", "create", "blue", "--mode="], "--mode: must not be empty", f"meshctl {SUBNET}"),
    (["forget", ""], "HOST: must not be empty", "meshctl forget --help"),
    (["members", "surplus"], "unexpected argument: surplus", "meshctl members --help"),
    (["policy", "isolate", "blue", "db"], "unexpected argument: db", "to isolate only some endpoints, write --select db"),
    (["policy", "isolate", "blue", "*"], "unexpected argument: *", "to isolate only some endpoints, write --select '*'"),
    (["policy", "isolate", "blue", "\u2014audit"], "unexpected argument: \u2014audit", COPIED.format("2014")),
    (["policy", "isolate", "blue", "--selct", "db"], "no such option: --selct", "did you mean --select?"),
    (["policy", "allow", "blue"], "missing option: --from", "meshctl policy allow --help"),
    (["policy", "allow", "blue", "web", "db"], "unexpected argument: web db", "write the rule as NETWORK --from SELECTOR --to SELECTOR [--port PORT]"),
    (["policy", "test", "web", "db", "80"], "unexpected argument: 80", "write the test as FROM TO [--port PORT] [--network NETWORK]"),
    (["policy", "ls", "blue"], "unexpected argument: blue", "to show only one network, write --network blue"),
    (["policy", "denied", "blue"], "unexpected argument: blue", "to show only one network, write --network blue"),
    (["events", "--folow"], "no such option: --folow", "did you mean --follow?"),
    (["events", "--zzz"], "no such option: --zzz", "meshctl events --help"),
    (["network", "create"], "missing argument: NAME", f"meshctl {SUBNET}"),
    (["network", "create", ""], "NAME: must not be empty", f"meshctl {SUBNET}"),
    (
        ["network", "create", "blue", "-d", "wifi"],
        "--driver: 'wifi' is not one of 'overlay', 'bridge', 'macvlan', 'ipvlan'",
        f"meshctl {SUBNET}",
    ),
    (
        ["network", "create", "blue", "--subnet", "10.1.0.0/33"],
        "--subnet: '10.1.0.0/33' is not ADDRESS/LENGTH, e.g. 10.1.0.0/20",
        f"meshctl {SUBNET}",
    ),
    (
        ["network", "create", "blue", "--subnet", "10.1.0.0"],
        "--subnet: '10.1.0.0' has no prefix length, e.g. 10.1.0.0/20",
        f"meshctl {SUBNET}",
    ),
    (
        ["network", "create", "blue", "--subnet", "10.1.0.9/20"],
        "--subnet: '10.1.0.9/20' has host bits set; its network is 10.1.0.0/20",
        f"meshctl {SUBNET}",
    ),
    (
        ["network", "create", "blue", "--gateway", "10.1.0"],
        "--gateway: '10.1.0' is not an IPv4 or IPv6 address",
        f"meshctl {SUBNET}",
    ),
    (["network", "create", "blue", "--opt", "=x"], "--opt: '=x' is not KEY=VALUE", f"meshctl {SUBNET}"),
    (["network", "create", "blue", "--label", "=x"], "--label: '=x' is not KEY=VALUE", f"meshctl {SUBNET}"),
    (
        ["network", "create", "blue", "--vni", "16777216"],
        "--vni: 16777216 is not in the range 1<=x<=16777215",
        f"meshctl {SUBNET}",
    ),
    (["network", "create", "blue", "--mtu", "big"], "--mtu: 'big' is not a whole number", f"meshctl {SUBNET}"),
    (["network", "rm"], "missing argument: NAME", "meshctl network rm --help"),
    (["network", "rm", "\u201cblue\u201d"], "NAME: '\u201cblue\u201d' is not a valid name", COPIED.format("201C")),
    (["network", "create", "blue", "\u2014ipv6"], "unexpected argument: \u2014ipv6", COPIED.format("2014")),
    (
        ["network", "create", "blue", "--mtu", "\uff11400\u200b"],
        "--mtu: '\uff11400\\u200b' is not a whole number",
        COPIED.format("FF11"),
    ),
    (["endpoint", "inspect"], "missing argument: ID|NAME", "meshctl endpoint inspect --help"),
    (["attach"], "missing option: --netns or --pid or --host or --tap", "meshctl attach --help"),
    (
        ["attach", "blue", "--netns", "x", "--pid", "1"],
        "--netns and --pid are mutually exclusive",
        "meshctl attach --help",
    ),
    (
        ["attach", "blue", "--pid", "1", "--mac", "01:00:5e:00:00:01"],
        "--mac: '01:00:5e:00:00:01' is not a valid interface address: it is multicast or all zero",
        "meshctl attach --help",
    ),
    (
        ["attach", "blue", "--pid", "1", "--mac", "02:00"],
        "--mac: '02:00' is not an Ethernet address, e.g. 02:42:0a:01:00:05",
        "meshctl attach --help",
    ),
    (
        ["attach", "blue", "--pid", "1", "--ifname", "a-name-too-long-"],
        "--ifname: 'a-name-too-long-' is not a valid interface name: 1 to 15 bytes, no /, : or space",
        "meshctl attach --help",
    ),
    (
        ["attach", "blue", "--pid", "1", "--publish", "80"],
        "--publish: '80' is not [IP:]HOSTPORT:PORT[/tcp|udp|sctp], e.g. 8080:80 or [2001:db8::1]:53:53/udp",
        "meshctl attach --help",
    ),
    (["attach", "--pid", "0"], "--pid: 0 is not in the range x>=1", "meshctl attach --help"),
    (["detach"], "missing argument: NETWORK", "meshctl detach --help"),
    (["detach", "blue"], "missing option: --netns or --pid or --endpoint or --host or --tap", "meshctl detach --help"),
    (["run"], "missing command", "meshctl run NETWORK [OPTIONS] COMMAND..."),
    (["run", "blue", "--name", "web"], "missing command", "meshctl run NETWORK [OPTIONS] COMMAND..."),
    (["run", "blue", "--"], "missing command", "meshctl run NETWORK [OPTIONS] COMMAND..."),
    (["init", "--name", "a b"], "--name: 'a b' is not a host name: letters, digits, - and ., at most 63", "meshctl init --help"),
    (["init", "--bind", "192.0.2"], "--bind: '192.0.2' is not an IPv4 or IPv6 address", "meshctl init --help"),
    (["init", "--bind", "eth0/24"], "--bind: 'eth0/24' is not a valid interface name: 1 to 127 bytes, no /, : or space", "meshctl init --help"),
    (["init", "--port", "65536"], "--port: 65536 is not in the range 1<=x<=65535", "meshctl init --help"),
    (["init", "--port", "4789"], "--port: 4789 is the VXLAN port, which carries overlay traffic", "meshctl init --help"),
    (["join"], "missing argument: TOKEN", "meshctl join --help"),
    (["members", "a", "b"], "unexpected argument: a b", "meshctl members --help"),
    (["--socket", "", "members"], "--socket: must not be empty", "meshctl --help"),
    (["network", "create", "\udcff"], r"NAME: '\udcff' is not UTF-8 text", f"meshctl {SUBNET}"),
    (["network", "create", "a", "--label", "k=\udcff"], r"--label: '\udcff' is not UTF-8 text", f"meshctl {SUBNET}"),
    (
        ["attach", "blue", "--pid", "1", "--ip", "::ffff:10.1.0.9"],
        "--ip: '::ffff:10.1.0.9' is an IPv4 address in IPv6 notation: write 10.1.0.9",
        "meshctl attach --help",
    ),
]  # fmt: skip


@pytest.mark.parametrize(
    "args, error, hint", WRONG, ids=[" ".join(args) or "nothing" for args, _, _ in WRONG]
)
def test_a_wrong_command_line_is_two_lines_and_status_2(daemon, meshctl, args, error, hint):
    result = meshctl(*args)
    assert (result.exit_code, result.stdout) == (2, "")
    assert result.stderr.splitlines() == [f"error: {error}", f"hint: {hint}"]
    assert daemon.asked() == []


@pytest.mark.parametrize("name", ["lo", "", ".", "..", "a/b", "a:b", "a b", "a\nb", "a%d"])
def test_what_the_kernel_would_not_take_as_an_interface_name_is_wrong_usage(meshctl, name):
    result = meshctl("attach", "--pid", "1", "--ifname", name)
    assert result.exit_code == 2
    assert len(result.stderr.splitlines()) == 2


@pytest.mark.parametrize(
    "command", [[], *([name] for name in COMMANDS if name != "lab"), ["network", "create"]]
)
def test_help_goes_to_standard_output_and_is_status_0(meshctl, command):
    result = meshctl(*command, "--help")
    assert (result.exit_code, result.stderr) == (0, "")
    assert result.stdout.startswith(f"Usage: {' '.join(['meshctl', *command])} ")


def visible_groups(group=cli, path=()):
    """Yield the words of a group and of all groups below it, except hidden ones."""
    yield path
    ctx = click.Context(group)
    for name in group.list_commands(ctx):
        command = group.get_command(ctx, name)
        if isinstance(command, click.Group) and not command.hidden:
            yield from visible_groups(command, (*path, name))


@pytest.mark.parametrize("group", [*visible_groups()], ids=" ".join)
def test_every_summary_is_a_whole_sentence_on_one_line_of_80_columns(group, capsys, monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")  # click's test runner would force a width of its own
    with pytest.raises(SystemExit):
        cli.main([*group, "--help"])
    listed = capsys.readouterr().out.lower().partition("commands:\n")[2]
    lines = re.sub(r"\n\n.*:", "", listed).splitlines()  # without the other sections' headings
    assert lines
    assert [line for line in lines if not re.fullmatch(r"  [a-z].*[^.]\.", line)] == []


@pytest.mark.parametrize("command", [[], ["network"], ["bridge", "port"]])
def test_a_group_without_a_command_shows_its_help(meshctl, command):
    bare = meshctl(*command)
    assert (bare.exit_code, bare.stdout, bare.stderr) == (0, meshctl(*command, "--help").stdout, "")


@pytest.mark.parametrize(
    "typed, meant",
    [
        ("network list", "network ls"), ("network remove", "network rm"), ("network delete", "network rm"),
        ("key ls", "key list"), ("bridge port delete", "bridge port rm"), ("network connect", "attach"),
        ("network disconnect", "detach"),
    ],
)  # fmt: skip
def test_other_words_for_a_command_are_understood_and_not_listed(meshctl, typed, meant):
    helped = [meshctl(*words.split(), "--help").stdout.partition("\n")[2] for words in (typed, meant)]
    assert helped[0] == helped[1]
    *group, word = typed.split()
    assert f"\n  {word} " not in meshctl(*group, "--help").stdout


def test_the_version_is_an_option_too(meshctl):
    assert meshctl("--version").stdout == f"meshctl {package.__version__}\n"


def test_help_names_the_variable_that_stands_for_socket(meshctl):
    assert "[env var: MESHD_SOCKET;" in " ".join(meshctl("--help").stdout.split())


def test_every_option_says_what_it_is_for():
    def walk(group, context):
        for name in group.list_commands(context):
            command = group.get_command(context, name)
            yield command
            if isinstance(command, click.Group):
                yield from walk(command, context)

    mute = [
        f"{command.name} {param.opts[-1]}"
        for command in walk(cli, click.Context(cli))
        for param in command.params
        if isinstance(param, click.Option) and not param.help
    ]
    assert mute == []


def test_the_help_of_the_root_names_every_command_once_in_short_sections(meshctl):
    listed = meshctl("--help").stdout.partition("Everyday commands")[2]
    sections = [[line.split()[0] for line in each.splitlines()[1:]] for each in listed.split("\n\n")]
    assert [name for each in sections for name in each] == list(COMMANDS)
    assert sections[0][0] == "status"
    assert max(map(len, sections)) < 10


def test_there_are_no_flags_without_code_behind_them(meshctl):
    offered = meshctl("network", "create", "--help").stdout + meshctl("attach", "--help").stdout
    for absent in ("--dns", "--filter"):
        assert absent not in offered


@pytest.mark.parametrize(
    "words",
    ["attach", "attach --netns", "attach --name", "attach --alias", "attach --allow", "detach", "detach a --endpoint",
     "network rm a", "network inspect", "network update", "endpoint inspect", "endpoint ls --network", "endpoint ls --host",
     "dns add", "dns add a", "dns rm", "dns rm a", "bridge rm", "bridge port add", "bridge port add a", "bridge port rm",
     "bridge port rm a", "doctor --host", "expel", "key trust", "trace", "trace a", "ping", "capture", "docker create"],
)  # fmt: skip
def test_an_empty_variable_in_a_script_never_means_all_or_the_default(meshctl, words):
    result = meshctl(*words.split(), "")
    assert (result.exit_code, ": must not be empty\n" in result.stderr) == (2, True)


@pytest.mark.parametrize(
    "words",
    ["bridge create a/b", "trace a b --port 0", "trace a b --port 65536", "top --times 0", "init --port 0",
     "init --advertise eth0", "network create a --mtu 0", "network create a --mtu 65536", "network create a --vni 0",
     "network create a --ip-range 10.1.0.0", "network create a --exclude 10.1.0.0/24", "detach a --pid 1 --endpoint b",
     "detach a --netns b --pid 1 --endpoint c"],
)  # fmt: skip
def test_a_value_beyond_what_its_option_takes_is_wrong_usage(meshctl, words):
    assert meshctl(*words.split()).exit_code == 2


def test_help_shows_where_a_command_line_goes_and_which_columns_a_list_has(meshctl):
    assert meshctl("run", "--help").stdout.startswith(
        "Usage: meshctl run [OPTIONS] [NETWORK] [--] COMMAND...\n"
    )
    assert "Columns: key, state, hosts." in " ".join(meshctl("key", "list", "--help").stdout.split())


@pytest.mark.parametrize(
    "option", ["--name a", "--alias a", "--ip ::9", "--ifname eth0", "--publish 80:80", "--allow forwarding"]
)
def test_run_on_none_takes_no_option_of_an_endpoint_not_even_with_its_default(meshctl, option):
    flag, value = option.split()
    result = meshctl("run", "none", flag, value, "true")
    assert (result.exit_code, result.stderr.splitlines()[1:]) == (2, [f"hint: omit {flag}"])
