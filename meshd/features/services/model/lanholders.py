"""Tells from the hosts' claims who holds a LAN address, or why nobody does. No I/O."""

from typing import Literal, cast

import msgspec

from meshd import shell
from meshd.core.plan import names
from meshd.core.state import capabilities
from meshd.core.swim.members import State
from meshd.model import HostId, Kind, LanClaim, LanClaims, text_ip, text_mac
from meshd.system.agent.tables import Tables

HolderState = Literal["held", "vacant", "unattended", "silent", "two-sites", "in-use", "no-host"]


class LanHolder(msgspec.Struct, frozen=True):
    """The host that answers for a LAN address. Unless `state` is `held`, `reason` says what is wrong."""

    address: str
    host: str  # "" if no host holds the address
    state: HolderState
    reason: str = ""
    advice: str = ""


def all_claims(tables: Tables) -> dict[bytes, dict[HostId, LanClaim]]:
    """Return each address's claims, except those of hosts that have left the cluster."""
    found: dict[bytes, dict[HostId, LanClaim]] = {}
    for item in tables.store.live(Kind.LAN_CLAIMS):
        member = tables.members.get(item.id)
        if member is not None and member.state is not State.LEFT and item.id in tables.hosts:
            for claim in cast("LanClaims", item.body).claims:
                found.setdefault(claim.ip, {})[item.id] = claim
    return found


def has_current_claims(tables: Tables, host: HostId) -> bool:
    """Return whether a host's daemon is alive and knows LAN addresses, so that its claims are current."""
    member = tables.members[host]
    return member.state is State.ALIVE and not capabilities.is_unsafe_peer(member)


def current_holder(tables: Tables, claims: dict[HostId, LanClaim]) -> HostId | None:
    """Return the host that answers for an address. One without a daemon counts if a probe has found it."""
    live = {host: claim for host, claim in claims.items() if has_current_claims(tables, host)}
    answers = {claim.answer for claim in live.values()} - {b""}
    holders = [host for host in live if live[host].term]
    holders = holders or [host for host, claim in claims.items() if claim.term and claim.mac in answers]
    return max(holders, key=lambda host: (claims[host].term, host), default=None)


def describe(tables: Tables, ip: bytes, claims: dict[HostId, LanClaim]) -> LanHolder:
    """Describe the state of an address, given its claims."""
    live = {host: claim for host, claim in claims.items() if has_current_claims(tables, host)}
    text = text_ip(ip)
    host = current_holder(tables, claims)
    for one, claim in sorted(live.items()):
        if claim.elsewhere in live:
            name = "" if host is None else tables.host_name(host)
            return LanHolder(
                text, name, "two-sites", *explain_site_conflict(tables, text, one, claim.elsewhere)
            )
    if host is not None:
        return _describe_held_address(tables, text, host, live)
    if answer := next((claim.answer for claim in live.values() if claim.answer), b""):
        reason = f"another machine, with the MAC {text_mac(answer)}, uses the address"
        return LanHolder(text, "", "in-use", reason, "remove it from that machine, or choose another address")
    if any(claim.mac and not claim.leaving for claim in live.values()):
        return LanHolder(text, "", "vacant", "a host is checking that the address is free", "wait a moment")
    for host, claim in live.items():
        if claim.trouble:
            return LanHolder(text, "", "no-host", claim.trouble, f"correct that on {tables.host_name(host)}")
    reason = "no running host has a connected interface on the address's subnet"
    return LanHolder(text, "", "no-host", reason, "connect a host to that LAN, or choose another address")


def explain_site_conflict(tables: Tables, text: str, one: HostId, other: HostId) -> tuple[str, str]:
    """Return the reason and the advice for an address whose subnet two hosts have at different sites."""
    both = f"{tables.host_name(one)} and {tables.host_name(other)}"
    return (
        f"{both} both have the subnet of {text}, but do not reach each other on it",
        f"on each host of the site that must not hold the address, run: ip route add {text} via ROUTER",
    )


def _describe_held_address(
    tables: Tables, text: str, host: HostId, live: dict[HostId, LanClaim]
) -> LanHolder:
    name = tables.host_name(host)
    if host not in live:
        whole = f"{text}/{128 if ':' in text else 32}"
        table = (
            ("ip6" if ":" in text else "arp"),
            f"{names.nft_table_name(tables.hosts[host].vxlan_port)}_lan",
        )
        # Without the address, the table's rules would turn the host's requests for it into announcements.
        delete = shell.quote_command("ip", "address", "flush", "to", whole)
        delete += " && " + shell.quote_command("nft", "flush", "table", *table)
        reason = (
            f"{name} still answers for the address, but its daemon does not, so its backends may be outdated"
        )
        advice = f"start meshd on {name} and check its gossip port, or run there: {delete}"
        return LanHolder(text, name, "unattended", reason, advice)
    if unanswered := [each for each, claim in live.items() if claim.unanswered]:
        kind = "neighbour discovery" if ":" in text else "ARP"
        other = tables.host_name(unanswered[0])
        reason = f"{name} holds the address, but does not answer {other}'s {kind} for it"
        advice = (
            f"check that both are on one LAN that passes {kind}, or run on {name}: {shell.meshctl('drain')}"
        )
        return LanHolder(text, name, "silent", reason, advice)
    return LanHolder(text, name, "held")
