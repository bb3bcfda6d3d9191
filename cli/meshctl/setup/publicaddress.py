"""Adds public addresses and DNS names to a token, for hosts that join from another site.

They become seeds of the joining host only. No member's record changes, so the hosts of a cloud or a home keep
reaching each other at their private addresses.
"""

import ipaddress
import socket
from collections.abc import Sequence

from meshctl.errors import WrongUsage, os_error_text
from meshctl.params import IP, ParsedParamType
from meshctl.report import warn
from meshctl.setup.files import format_seed_address
from meshctl.setup.token import DNS_NAME, SEEDS_MAX, Token, address_and_port, split_port

FOR_OTHER_SITES = "meshctl token --address PUBLIC_ADDRESS"
ADDRESSES_MAX = SEEDS_MAX - 6  # the daemon lists up to six seeds itself


def _parse_address_and_port(text: str) -> tuple[str, int | None]:
    """Split ADDRESS[:PORT], where ADDRESS may be a DNS name. Raises ValueError."""
    host, port = split_port(text) if text.count(":") == 1 or "]:" in text else (text, None)
    if DNS_NAME.fullmatch(host):
        return host, port
    ip = ipaddress.ip_address(IP.parse(host.removeprefix("[").removesuffix("]")))
    if ip.is_unspecified or ip.is_multicast or ip.is_link_local or ip.is_loopback or "%" in host:
        raise ValueError(f"{host} is not an address that other hosts can reach")
    return str(ip), port


ADDRESS = ParsedParamType("address[:port]", _parse_address_and_port)


def add_addresses_to_token(
    token: Token, addresses: Sequence[tuple[str, int | None]], own_port: int | None
) -> Token:
    """Add the values of --address to a token. Raises WrongUsage.

    The members' own addresses stay, so the token still works at their site.
    """
    if len(addresses) > ADDRESSES_MAX:
        raise WrongUsage(f"--address: a token has room for {ADDRESSES_MAX}", "one or two are enough to join")
    versions = {address_and_port(each)[0].version for each in token.seeds}
    seeds, names = [], []
    for host, port in addresses:
        if DNS_NAME.fullmatch(host):
            names.append(format_seed_address(host, port or own_port))
        elif ipaddress.ip_address(host).version in versions:
            seeds.append(format_seed_address(host, port or own_port))
        else:
            raise WrongUsage(
                f"--address {host}: this host gossips only over IPv{min(versions)}; no token was created",
                "give an address of that IP version, or set [gossip] second_bind and restart meshd",
            )
    return token._replace(
        seeds=tuple(dict.fromkeys([*seeds, *token.seeds])), names=tuple(dict.fromkeys([*names, *token.names]))
    )


def resolved_seeds(token: Token) -> tuple[str, ...]:
    """Return a token's seeds and the current addresses of its names. Warns of a name that has none."""
    seeds = [*token.seeds]
    for name, port in map(split_port, token.names):
        try:
            found = socket.getaddrinfo(name, None, type=socket.SOCK_DGRAM)
        except OSError as error:
            warn(f"cannot resolve {name}: {os_error_text(error)}")
        else:
            seeds += [format_seed_address(str(sockaddr[0]), port) for *_, sockaddr in found]
    return tuple(dict.fromkeys(seeds))
