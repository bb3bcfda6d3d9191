"""Explains why the cluster does not admit this host, or why an expulsion removed a network or a subnet.

Also reads the new token when `meshctl join` is run again on a host that was already set up.
"""

import os
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Literal, NamedTuple

import msgspec

from meshd import seed, shell
from meshd.alarms import Alarm, AlarmKind
from meshd.core.state.internet import is_public
from meshd.core.state.networks.retired import all_subnets
from meshd.core.wire import keys
from meshd.core.wire.key_exchange import KeyRequestStatus
from meshd.errors import ConfigError
from meshd.features.hosts.duplicate_id import identity_reset_commands
from meshd.features.hosts.joincheck import NAT_REFUSED
from meshd.features.networks.moves import how_to_move
from meshd.model import Address, Endpoint, Network, text_first, text_id
from meshd.system.agent.cluster import Cluster
from meshd.system.storage import files, founding

REFUSED = AlarmKind("invitation", check="peers", fatal=True)
STRANDED = AlarmKind("withdrawn-networks", check="networks")
UNANSWERED_S = 10.0  # a host that has heard no peer for this long raises an alarm
# If no peer answers, and a datagram with an unknown key arrived within this time, the alarm says that this
# host's ring key may be outdated.
UNREADABLE_S = 60.0

REJOIN = "get a new token with `meshctl token` on a member, then run here"
JOIN = "meshctl join TOKEN"
# Earlier versions of `meshctl join` recognise these messages by their first words.
TOKENS = {
    KeyRequestStatus.USED_UP: "the token is single-use, and another host has already joined with it",
    KeyRequestStatus.EXPIRED: "the token has expired",
    KeyRequestStatus.REVOKED: "the token was revoked",
    KeyRequestStatus.OUTDATED: "the token is older than the cluster's latest key rotation or expulsion",
}
OTHER_OPERATOR = "the cluster's key is signed by an operator's key that this host does not trust"


class JoinRefusal(msgspec.Struct, frozen=True):
    """Why this host cannot join.

    Its token was refused, it does not trust the cluster's operator key, or it is behind NAT and a member's
    version cannot reach it there.
    """

    cause: Literal["token", "operator", "nat"]
    error: str
    hint: str


class RejoinToken(NamedTuple):
    """The contents of a join token that was given to a host which already has a keyring."""

    key: keys.RingKey
    seeds: list[Address]


def update_admission_alarm(cluster: Cluster) -> None:
    """Raise or clear the alarm that this host is not admitted. Call periodically, and after a refusal."""
    if len(cluster.members) > 1:
        cluster.alarms.clear(NAT_REFUSED)
    cluster.alarms.update(REFUSED, _refusal_alarm(cluster) or _no_answer_alarm(cluster))


def join_refusal(cluster: Cluster) -> JoinRefusal | None:
    """Return the current refusal to admit this host, if `meshctl join` can report or resolve it."""
    refusal = cluster.node.key_exchange.refusal
    alarm = _refusal_alarm(cluster)
    if refusal is None or alarm is None:
        nat = (each for each in cluster.alarms.active() if each.kind == NAT_REFUSED)
        return next((JoinRefusal("nat", each.summary, each.advice) for each in nat), None)
    answer, host = refusal.reply
    if answer is None:
        return JoinRefusal("operator", alarm.summary, alarm.advice)
    return JoinRefusal("token", alarm.summary, alarm.advice) if answer in TOKENS or not host else None


def _refusal_alarm(cluster: Cluster) -> Alarm | None:
    """Return an alarm about the latest refusal to admit this host, unless a member has answered since."""
    refusal = cluster.node.key_exchange.refusal
    if refusal is None or refusal.at < cluster.node.peers.heard_at:
        return None
    answer, host = refusal.reply
    if answer is None:
        return REFUSED(
            f"{OTHER_OPERATOR} (it trusts {cluster.operator.hex() or 'none'})",
            "`meshctl doctor` on a member shows the correct key; then run here",
            remedy="meshctl key trust KEY",
        )
    if answer in TOKENS:
        return _rejoin_alarm(TOKENS[answer])
    says = (
        f"{cluster.host_name(host)} says" if host else "the token was refused: the host that issued it says"
    )
    if answer == KeyRequestStatus.NOT_ADMITTED:
        return _rejoin_alarm(
            f"{says} that this host is not admitted: it was not listed at the latest expulsion"
        )
    return REFUSED(
        f"{says} that this host was {'expelled' if answer == KeyRequestStatus.EXPELLED else 'forgotten'}",
        f"to rejoin as a new host, {REJOIN}",
        remedy=f"{identity_reset_commands(cluster.settings)}; {JOIN}",
    )


def _no_answer_alarm(cluster: Cluster) -> Alarm | None:
    """Return an alarm if no peer answers.

    The cause may be a wrong ring key: a peer that cannot decrypt this host's datagrams cannot even refuse
    them.
    """
    node = cluster.node
    now = cluster.clock.now()
    # A peer's records arrive over TCP, and can precede its first datagram.
    silent_s = now - max(node.peers.heard_at, node.records_read_at, cluster.started_at)
    if silent_s < UNANSWERED_S or cluster.alarms.is_active(NAT_REFUSED):
        return None
    knows_nobody = len(cluster.members) == 1
    source, at = node.key_exchange.last_unknown_key
    member_there = source in node.swim.addresses.values()
    if now - at < UNREADABLE_S and (knows_nobody or member_there):
        return _rejoin_alarm(
            f"{source} uses a key that this host does not have, so this host's key may be outdated"
        )
    if now - at < UNREADABLE_S and node.others() and len(cluster.alive()) == 1:
        # Only a member that this host knows can give it the key, and all of those may have been replaced.
        return REFUSED(
            f"no known member answers, and the unknown host {source} uses a key that this host does not have",
            f"if that host has joined this cluster meanwhile, {REJOIN}",
            remedy=JOIN,
        )
    own = node.hello_schedule.own
    seeds = [address for address in node.hello_schedule.seeds if address != own]
    return _silent_seeds_alarm(own, seeds) if knows_nobody and seeds else None


def _silent_seeds_alarm(own: Address, seeds: list[Address]) -> Alarm:
    """Return the alarm of a new host that no seed has answered. `meshctl join` gives the same advice."""
    summary = f"this host was never admitted: no seed has answered ({text_first(seeds)})"
    outdated = "if meshd runs there and UDP and TCP are open both ways, this host's token is outdated"
    is_near = any(each.packed[:2] == own.packed[:2] for each in seeds)  # probably the same private network
    if is_near or any(is_public(each.packed) or ip_address(each.host).is_loopback for each in seeds):
        return _rejoin_alarm(f"{summary}; {outdated}")
    here = f'add "{own}"' if is_public(own.packed) else "add it"
    return REFUSED(
        f"{summary}, and a private address works only within its own network",
        f"within that network, {outdated}; "
        f"if only this host has a public address, {here} to [gossip] seeds on the token's host, "
        "and reload meshd with `meshctl reload`; "
        "if a member has a public address, run `meshctl token --address PUBLIC_ADDRESS` there, then run here",
        remedy=JOIN,
    )


def _rejoin_alarm(summary: str) -> Alarm:
    return REFUSED(summary, REJOIN, remedy=JOIN)


def check_stranded_endpoints(cluster: Cluster) -> None:
    """Raise or clear the alarms about local endpoints whose network or subnet was removed by an expulsion.

    Call only while this host is in sync.
    """
    _check_withdrawn_networks(cluster)
    _check_withdrawn_subnets(cluster)


def _check_withdrawn_networks(cluster: Cluster) -> None:
    networks = cluster.endpoints.networks_of(cluster.me) if cluster.node.authority.rolls else ()
    gone = sorted(id_ for id_ in networks if id_ not in cluster.claims and id_ not in cluster.kept)
    endpoints = [(network, id_) for network in gone for id_ in cluster.endpoints.at(network, cluster.me)]
    if not endpoints:
        cluster.alarms.clear(STRANDED)
        return
    names = text_first([cluster.endpoints[id_].name for _, id_ in endpoints])
    network, first = map(text_id, endpoints[0])
    cluster.alarms.report(
        STRANDED(
            f"{names}: the network was withdrawn, because the host that created it was expelled or is not "
            "admitted",
            "detach each endpoint, starting with",
            remedy=shell.meshctl("detach", network, "--endpoint", first),
        )
    )


def _check_withdrawn_subnets(cluster: Cluster) -> None:
    ids = cluster.endpoints.of(cluster.me) if cluster.node.authority.rolls else ()
    local = sorted((cluster.endpoints[id_] for id_ in ids), key=lambda each: each.name)
    networks = cluster.networks
    lost = [each for each in local if each.network in networks and _is_outside(each, networks[each.network])]
    if not lost:
        cluster.alarms.clear(STRANDED, "subnet")
        return
    first = lost[0]
    host_access = networks[first.network].host_access
    _, action = how_to_move(first, cluster.network_name(first.network), host_access=host_access)
    cluster.alarms.report(
        STRANDED(
            f"{text_first([each.name for each in lost])}: the subnet was withdrawn, because "
            "the host that added it was expelled or is not admitted",
            f"give each endpoint a new address, starting with {first.name}: {action}",
            subject="subnet",
        )
    )


def _is_outside(endpoint: Endpoint, network: Network) -> bool:
    """Return whether an endpoint has an address that is in none of the network's subnets."""
    prefixes = [ip_network(each.cidr) for each in all_subnets(network)]
    return any(all(ip_address(ip) not in prefix for prefix in prefixes) for ip in endpoint.ips)


def read_rejoin_token(keyring: Path) -> RejoinToken | None:
    """Read the token that `meshctl join` saved for a rejoin, or return None. Blocks. Raises ConfigError."""
    seeds = founding.read_cluster_toml(keyring).seeds
    if not seeds or not os.access(keyring, os.F_OK):
        return None
    key = keys.parse_keyring(files.read_config_text(keyring), str(keyring)).primary
    try:
        parsed = [seed.parse(text, 0) for text in seeds]
        return RejoinToken(key, [Address(str(ip_address(host)), port) for host, port in parsed])
    except ValueError:
        what = f"{keyring.with_name('cluster.toml')}: seeds: each must be ADDRESS:PORT"
        raise ConfigError(what, "write the file again: meshctl join TOKEN", unchanged=True) from None
