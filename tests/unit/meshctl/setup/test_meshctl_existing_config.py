"""init and join again, as configuration managers say them: the same host in the same cluster, or what is other is named."""

import json
from pathlib import Path

import pytest

from meshctl.setup import join
from meshctl.setup.existing_config import read_existing
from meshctl.setup.token import Token, encode, new_ring_key_text
from meshd.core.wire.keys import derive_digest_key, parse_keyring
from meshd.features.hosts.admission_checks import read_rejoin_token
from meshd.system.storage import founding
from meshd.system.storage.founding import ClusterJoinInfo

KEY = new_ring_key_text(bytes(34))
TOKEN = encode(Token(("127.0.2.1:7947",), KEY, ("fd00:1:2::/48",)))
ME = {"name": "host2", "state": "alive", "self": True}


@pytest.fixture
def etc(tmp_path):
    return tmp_path / "etc"


def shared_token(etc: Path) -> str:
    return encode(Token(("127.0.0.1:7947",), (etc / "keyring").read_text().strip()))


def written(etc: Path) -> dict[str, str]:
    return {path.name: path.read_text() for path in etc.iterdir()}


@pytest.mark.parametrize(
    ("command", "said"),
    [
        (["init", "--bind", "127.0.0.1", "--port", "8000", "--name", "one"], "this host has already created its cluster"),
        (["init", "--bind", "127.0.0.1", "--port", "7947", "--advertise", "203.0.113.7"], "this host has already created its cluster"),
        (["join", TOKEN, "--bind", "127.0.0.1", "--name", "one"], "this host is already in that cluster"),
    ],
)  # fmt: skip
def test_the_same_again_answers_the_same_and_writes_nothing(meshctl, etc, command, said):
    first = meshctl("-o", "json", *command, "--config-dir", str(etc))
    before = written(etc)
    again = meshctl("-o", "json", *command, "--config-dir", str(etc))
    answer = json.loads(first.stdout)
    answer.pop("operator_code", None)  # shown once, and kept nowhere
    assert (again.exit_code, json.loads(again.stdout)) == (0, answer)
    assert again.stderr == f"note: {said}\n"
    assert written(etc) == before


def test_files_that_were_saved_on_windows_since_say_the_same(meshctl, etc):
    assert meshctl("join", TOKEN, "--config-dir", str(etc)).exit_code == 0
    for path in etc.iterdir():
        path.write_bytes(path.read_text().replace("\n", "\r\n").encode("utf-16"))
    again = meshctl("join", TOKEN, "--config-dir", str(etc))
    assert (again.exit_code, again.stderr) == (0, "note: this host is already in that cluster\n")


def test_the_first_host_is_in_the_cluster_of_its_own_token(daemon, meshctl, etc):
    meshctl("init", "--bind", "127.0.0.1", "--config-dir", str(etc))
    token = shared_token(etc)
    daemon.answers["GET /v1/members"] = (200, [ME])
    result = meshctl("-o", "json", "join", token, "--config-dir", str(etc))
    assert (result.exit_code, json.loads(result.stdout)["members"]) == (0, [])


def test_a_host_whose_peers_are_down_is_in_the_cluster_all_the_same(daemon, meshctl, etc):
    daemon.answers["GET /v1/members"] = (200, [ME, {"name": "host1", "state": "alive", "self": False}])
    assert meshctl("join", TOKEN, "--config-dir", str(etc)).exit_code == 0
    daemon.answers["GET /v1/members"] = (200, [ME, {"name": "host1", "state": "failed", "self": False}])
    assert meshctl("join", TOKEN, "--config-dir", str(etc)).exit_code == 0


def test_init_again_asks_no_other_clusters_daemon_for_a_token(daemon, meshctl, etc):
    command = ["-o", "json", "init", "--bind", "127.0.0.1", "--config-dir", str(etc)]
    meshctl(*command)
    daemon.answers["GET /v1/token"] = (200, {"seeds": ["127.0.0.1:7947"], "key": KEY})
    assert json.loads(meshctl(*command).stdout)["token"] is None
    assert daemon.asked() == ["GET /v1/token"]


@pytest.mark.parametrize(
    ("flags", "what"),
    [
        (["--name", "two"], "name is one, not two"),
        (["--bind", "127.0.0.2"], "bind is 127.0.0.1, not 127.0.0.2"),
        (["--advertise", "203.0.113.7"], "advertise is not set, not 203.0.113.7"),
    ],
)
@pytest.mark.parametrize("command", [["init"], ["join", TOKEN]])
def test_other_flags_are_refused_and_the_difference_is_named(meshctl, etc, command, flags, what):
    meshctl(*command, "--bind", "127.0.0.1", "--name", "one", "--config-dir", str(etc))
    before = written(etc)
    result = meshctl(*command, *flags, "--config-dir", str(etc))
    assert (result.exit_code, result.stdout, written(etc)) == (1, "", before)
    assert result.stderr.splitlines() == [
        f"error: this host is already set up by {etc}/meshd.toml: {what}; nothing was changed",
        "hint: set it in that file, then: systemctl restart meshd",
    ]


def test_a_host_of_another_cluster_joins_none_and_founds_none(meshctl, etc):
    other = encode(Token(("127.0.2.9:7947",), new_ring_key_text(bytes(range(34)))))
    assert meshctl("join", TOKEN, "--config-dir", str(etc)).exit_code == 0
    for command in (["join", other], ["init", "--bind", "127.0.0.1"]):
        result = meshctl(*command, "--config-dir", str(etc))
        assert (result.exit_code, result.stdout) == (1, "")
        assert "already exists; nothing was changed" in result.stderr


@pytest.mark.parametrize(
    "pasted",
    [["sudo", "meshctl", "join", TOKEN], [f"sudo meshctl join {TOKEN}"], [f"\u201c{TOKEN}\u201d."]],
    ids=["words", "quoted", "typographic quotes"],
)
def test_the_whole_command_may_be_pasted_as_the_token(meshctl, etc, pasted):
    assert meshctl("join", *pasted, "--name", "two", "--config-dir", str(etc)).exit_code == 0
    assert written(etc)["keyring"] == f"{KEY}\n"


def test_the_daemons_live_keys_come_before_the_operators_wherever_both_lie(tmp_path):
    (tmp_path / "live").mkdir()
    (tmp_path / "live/keyring").write_text(f"# 9999{KEY[4:]}\rAB01: {KEY[5:]}\r0002{KEY[4:]}\n")
    (tmp_path / "keys").write_text(KEY)
    (tmp_path / "cluster.toml").write_text('operator = "aa"\nsecret = "bb"')
    (tmp_path / "meshd.toml").write_text(
        f'host.state_dir = "{tmp_path}/live"\ngossip.keyring = "{tmp_path}/keys"'
    )
    found = read_existing(tmp_path, str(tmp_path / "state"))
    assert (found.keys, found.operator, found.secret) == (
        (f"ab01{KEY[4:]}", f"0002{KEY[4:]}", KEY),
        "aa",
        "bb",
    )


@pytest.mark.parametrize(("config", "keyring"), [("", "# none"), ("host = 1", KEY), ("[host", KEY)])
def test_files_without_a_key_or_without_sense_are_no_setup(tmp_path, config, keyring):
    (tmp_path / "meshd.toml").write_text(config)
    (tmp_path / "keyring").write_text(keyring)
    assert read_existing(tmp_path, str(tmp_path / "state")) is None


def test_what_the_files_leave_out_is_compared_with_its_default(meshctl, monkeypatch):
    monkeypatch.setattr("socket.gethostname", lambda: "one")
    meshctl("init", "--bind", "127.0.0.1")
    assert meshctl("init", "--name", "one").exit_code == 0
    assert (
        ": name is one, not two; port is 7947, not 8000;"
        in meshctl("init", "--name", "two", "--port", "8000").stderr
    )


def test_after_a_rotation_join_knows_the_old_key(meshctl, tmp_path):
    meshctl("init", "--bind", "127.0.0.1")
    first = shared_token(tmp_path / "meshd")
    (tmp_path / "state").mkdir()
    (tmp_path / "state/keyring").write_text(KEY)
    with (tmp_path / "meshd/cluster.toml").open("a") as told:
        told.write(f'secret = "{"b" * 64}"\n')
    assert meshctl("join", first).stderr == "note: this host is already in that cluster\n"


def test_a_file_by_hand_may_have_no_seeds_several_pools_and_its_keyring_beside_it(meshctl, tmp_path):
    (tmp_path / "keyring").write_text(KEY)
    (tmp_path / "meshd.toml").write_text(
        'gossip = {seeds = [], advertise = "192.0.2.7"}\npools.v6 = ["fd01::/48", "fd02::/48"]'
    )
    result = meshctl("init", "--config-dir", str(tmp_path))
    assert (result.exit_code, result.stderr) == (0, "note: this host has already created its cluster\n")


def test_a_later_token_of_the_same_cluster_replaces_the_token_and_keeps_the_configuration(meshctl, etc):
    meshctl("join", TOKEN, "--config-dir", str(etc))
    before, secret = written(etc), derive_digest_key(parse_keyring(KEY, "").primary).hex()
    later = Token(("127.0.2.9:7947",), new_ring_key_text(b"l" * 34), (), "6f" * 32, secret, ("66" * 32,))
    assert meshctl("join", encode(later._replace(secret="00" * 32)), "--config-dir", str(etc)).exit_code == 1
    assert written(etc) == before, "a token of another cluster changes nothing"
    assert meshctl("join", encode(later), "--config-dir", str(etc)).exit_code == 0
    assert written(etc)["meshd.toml"] == before["meshd.toml"]
    assert founding.read_cluster_toml(etc / "keyring") == ClusterJoinInfo(
        later.operator, secret, later.former, later.seeds, later.seeds
    )
    assert read_rejoin_token(etc / "keyring") == (parse_keyring(later.key, "").primary, [("127.0.2.9", 7947)])


MOVED = Token(("127.0.2.9:7947",), KEY)
SERVER = {"name": "host1", "address": "127.0.2.1", "port": 7947, "state": "failed", "self": False}
BACK = {**SERVER, "address": "127.0.2.9", "state": "alive", "last_seen_s": 0.0}


def runs(daemon, before, after=None):
    """Make the daemon list the peers ``before``, and ``after`` once it has been reloaded."""

    def members(_):
        return 200, [ME, *(after if after and "POST /v1/reload" in daemon.asked() else before)]

    daemon.answers |= {
        "GET /v1/members": members,
        "GET /v1/status": (200, {"join_refusal": None}),
        "POST /v1/reload": (200, {}),
    }


@pytest.mark.parametrize(
    ("command", "known"), [(["join", TOKEN], []), (["join", TOKEN], [SERVER]), (["init"], [SERVER])]
)
def test_a_token_with_a_known_key_adds_its_addresses_and_changes_nothing_else(
    meshctl, request, etc, command, known
):
    meshctl(*command, "--bind", "127.0.0.1", "--config-dir", str(etc))
    before, told = written(etc), founding.read_cluster_toml(etc / "keyring")
    token = encode(MOVED._replace(key=before["keyring"].strip()))
    runs(request.getfixturevalue("daemon"), known, [BACK])
    result = meshctl("join", token, "--config-dir", str(etc))
    assert (result.exit_code, result.stdout) == (0, "meshd runs\njoined: this host sees host1\n")
    assert result.stderr.endswith("already in that cluster; meshd now also tries 127.0.2.9:7947\n")
    assert founding.read_cluster_toml(etc / "keyring") == ClusterJoinInfo(
        told.operator, extra_seeds=MOVED.seeds
    )
    assert all(written(etc)[name] == before[name] for name in ("keyring", "meshd.toml"))
    assert read_rejoin_token(etc / "keyring") is None, (
        "the keyring file's key may be outdated, and is not presented"
    )


def test_added_addresses_outlast_earlier_tokens_and_a_new_key(meshctl, etc):
    for token in (TOKEN, encode(MOVED)):
        meshctl("join", token, "--config-dir", str(etc))
    before = written(etc)
    for token in (TOKEN, encode(MOVED)):
        result = meshctl("join", token, "--config-dir", str(etc))
        assert (result.exit_code, result.stderr) == (0, "note: this host is already in that cluster\n")
        assert written(etc) == before
    later = Token(("127.0.2.8:7947",), new_ring_key_text(b"l" * 34), secret=MOVED.cluster_secret)
    meshctl("join", encode(later), "--config-dir", str(etc))
    assert founding.read_cluster_toml(etc / "keyring").extra_seeds == (*later.seeds, *MOVED.seeds)


def test_a_token_with_the_addresses_of_known_members_changes_nothing(meshctl, request, etc):
    meshctl("join", TOKEN, "--config-dir", str(etc))
    before, daemon = written(etc), request.getfixturevalue("daemon")
    runs(daemon, [{**BACK, "state": "failed"}])
    result = meshctl("join", encode(MOVED), "--config-dir", str(etc))
    assert (result.exit_code, result.stdout, written(etc)) == (0, "meshd runs\n", before)
    assert "no other member is reachable now" in result.stderr
    assert "POST /v1/reload" not in daemon.asked()


def test_new_addresses_are_no_success_until_a_member_is_heard_again(meshctl, request, etc, monkeypatch):
    monkeypatch.setattr(join, "SEEN_WITHIN_S", 0.0)
    meshctl("join", TOKEN, "--config-dir", str(etc))
    runs(request.getfixturevalue("daemon"), [{**SERVER, "state": "alive", "last_seen_s": 3600.0}])
    result = meshctl("join", encode(MOVED), "--config-dir", str(etc))
    assert result.exit_code == 1
    assert "UDP and TCP to 127.0.2.9:7947" in result.stderr
