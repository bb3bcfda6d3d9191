"""What a host that is not let in tells its operator."""

import pytest

from meshd.core.node.key_exchange import KeyRefusal
from meshd.core.node.ringkeys import Reply
from meshd.core.wire.key_exchange import KeyRequestStatus
from meshd.errors import ConfigError
from meshd.features.hosts import admission_checks
from meshd.messages import Done, News, SyncOpen
from meshd.model import Address, Kind
from tests.unit.features.hosts.keyed import keyed

JOIN = "meshctl join TOKEN"


def said(host):
    admission_checks.update_admission_alarm(host)
    return host.alarms.get(admission_checks.REFUSED.code, "")


@pytest.mark.parametrize(
    ("answer", "words", "command"),
    [
        (KeyRequestStatus.USED_UP, "the token is single-use", JOIN),
        (KeyRequestStatus.EXPIRED, "the token has expired", JOIN),
        (KeyRequestStatus.REVOKED, "the token was revoked", JOIN),
        (KeyRequestStatus.OUTDATED, "the token is older", JOIN),
        (KeyRequestStatus.NOT_ADMITTED, "host2 says that this host is not admitted", JOIN),
        (KeyRequestStatus.FORGOTTEN, "host2 says that this host was forgotten", JOIN),
        (KeyRequestStatus.EXPELLED, "host2 says that this host was expelled", JOIN),
        (None, "the cluster's key is signed by an operator's key", "meshctl key trust KEY"),
    ],
)
def test_a_refusal_is_explained_until_a_member_is_heard(tmp_path, answer, words, command):
    host, other = keyed(tmp_path, 2)
    host.node.key_exchange.refusal = KeyRefusal(Reply(answer, other.me), host.clock.now())
    assert said(host).startswith(words)
    assert said(host).endswith(command)
    host.node.peers.heard_at = host.clock.now() + 1
    assert said(host) == ""


@pytest.mark.parametrize(
    ("answer", "by_member", "cause"),
    [
        (KeyRequestStatus.EXPIRED, False, "token"),
        (KeyRequestStatus.EXPELLED, False, "token"),
        (None, True, "operator"),
        (KeyRequestStatus.EXPELLED, True, None),
    ],
)
def test_join_is_told_the_cause_of_a_refusal(tmp_path, answer, by_member, cause):
    host, other = keyed(tmp_path, 2)
    host.node.key_exchange.refusal = KeyRefusal(
        Reply(answer, other.me if by_member else b""), host.clock.now()
    )
    found = admission_checks.join_refusal(host)
    assert (found and found.cause) == cause
    assert found is None or f"{found.error}; {found.hint}" == said(host)


def test_a_host_whose_seeds_never_answer_says_so_and_the_first_host_does_not(tmp_path):
    (host,) = keyed(tmp_path, 1)
    host.node.use_seeds([Address("192.0.2.9", 7947)])
    assert said(host) == ""
    host.world.time += admission_checks.UNANSWERED_S
    assert "never admitted: no seed has answered (192.0.2.9:7947)" in said(host)
    host.node.use_seeds([host.node.hello_schedule.own])
    assert said(host) == ""


@pytest.mark.parametrize(
    ("seeds", "own", "advice"),
    [
        (["192.168.1.2", "fd00::2"], "192.0.2.1", 'add "192.0.2.1:7947" to [gossip] seeds'),
        (["172.31.0.11"], "192.168.1.2", "add it to [gossip] seeds"),
        (["10.0.1.2"], "10.0.2.2", ""),
        (["192.168.1.2", "192.0.2.9"], "192.0.2.1", ""),
    ],
)
def test_a_host_whose_silent_seeds_are_all_private_says_so(tmp_path, seeds, own, advice):
    (host,) = keyed(tmp_path, 1)
    host.node.hello_schedule.own = Address(own, 7947)
    host.node.use_seeds([Address(each, 7947) for each in seeds])
    host.world.time += admission_checks.UNANSWERED_S
    assert ("private address" in said(host)) == ("token --address" in said(host)) == bool(advice)
    assert advice in said(host)


@pytest.mark.parametrize(("source", "outdated"), [("192.0.2.2", True), ("192.0.2.9", False)])
def test_a_host_that_cannot_read_a_member_says_that_its_key_may_be_outdated(tmp_path, source, outdated):
    host, _ = keyed(tmp_path, 2)
    host.world.time += admission_checks.UNANSWERED_S
    host.node.key_exchange.note_unknown_key(Address(source, 7947), host.clock.now())
    assert ("key may be outdated" in said(host)) == outdated


def test_host_whose_peers_were_all_replaced_under_a_new_key_asks_for_a_token(tmp_path):
    host, other = keyed(tmp_path, 2)
    host.world.time += admission_checks.UNANSWERED_S
    host.world.down.add(other.me)
    assert said(host) == ""
    host.node.key_exchange.note_unknown_key(Address("192.0.2.9", 7947), host.clock.now())
    assert said(host).endswith("then run here: meshctl join TOKEN")


def test_the_key_is_no_longer_doubted_once_a_peers_records_arrive_even_before_its_first_datagram(tmp_path):
    host, other = keyed(tmp_path, 2)
    host.world.time += admission_checks.UNANSWERED_S
    host.node.key_exchange.note_unknown_key(Address("192.0.2.2", 7947), host.clock.now())
    assert "key may be outdated" in said(host)
    sync = host.node.sync_session(other.me, host.clock.now)
    for message in (SyncOpen(1, bytes(16)), Done(), News((other.store.get(Kind.MEMBER, other.me),))):
        list(sync.receive(message))
    assert said(host) == ""


@pytest.mark.parametrize("seed", ["host1:7947", "192.0.2.1:0", "::1"])
def test_a_seed_in_cluster_toml_that_is_no_address_is_refused(tmp_path, seed):
    (tmp_path / "keyring").write_text(f"0001:{'A' * 43}=\n")
    (tmp_path / "cluster.toml").write_text(f'seeds = ["{seed}"]\n')
    with pytest.raises(ConfigError, match="each must be ADDRESS:PORT"):
        admission_checks.read_rejoin_token(tmp_path / "keyring")
