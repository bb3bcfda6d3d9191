"""The kernel options that meshd needs, and those that single features need. No I/O.

docs/reference/kernel.md is generated from this list. Options that a listed one depends on are left out.
"""

import errno
import re
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from meshd.alarms import Alarm, AlarmKind
from meshd.errors import KernelError

MISSING = AlarmKind("kernel-option", check="kernel options")


class NftOptionUsage(NamedTuple):
    """How nftables rules use a kernel option."""

    pattern: str  # a regular expression that finds the uses in an nft script
    example: str  # a rule that the kernel refuses if it lacks the option
    family: str = "inet"  # the family of the example's table
    objects: str = ""  # the declarations that the example refers to
    # What replaces each use on a kernel without the option, or None if the table cannot do without. The
    # replacement must never let more packets pass.
    fallback: str | None = None


class Option(NamedTuple):
    """An option of the kernel's build configuration."""

    name: str  # without the prefix CONFIG_
    module: str  # "" if the option is not a module of its own
    needed_for: str
    nft: NftOptionUsage | None = None
    link_kind: str = ""  # the kind of device that the option provides

    @property
    def text(self) -> str:
        """The option's full name, and its module."""
        return f"CONFIG_{self.name}" + (f" (module {self.module})" if self.module else "")


_ALL = "all networks"
_REMOTE_CLIENTS = "clients that reach this host's backends through another host's published port"
_GATE = "published ports on a host with a firewall"
_BARRIER = f"keeping networks closed during an nftables flush, {_GATE}, narrow paths and acceleration"

REQUIRED = (
    Option("NET_NS", "", _ALL),
    Option("BRIDGE", "bridge", _ALL),
    Option("VETH", "veth", _ALL),
    Option("IP_MULTIPLE_TABLES", "", _ALL),
    Option("IPV6_MULTIPLE_TABLES", "", _ALL),
    Option("NF_CT_NETLINK", "nf_conntrack_netlink", _ALL),
    Option("NF_TABLES_INET", "nf_tables", _ALL, NftOptionUsage(r"table inet ", "accept")),
    Option("NF_TABLES_BRIDGE", "", _ALL, NftOptionUsage(r"table bridge ", "accept", "bridge")),
    Option("NFT_CT", "nft_ct", _ALL, NftOptionUsage(r"\bct ", "ct state new")),
    Option("NF_CONNTRACK_LABELS", "", _ALL, NftOptionUsage(r"\bct label\b", "ct label set 1")),
    Option("NFT_NAT", "nft_nat", _ALL, NftOptionUsage(r"\b[sd]nat (ip6? )?to\b", "dnat ip to 192.0.2.1")),
    Option("NFT_MASQ", "nft_masq", _ALL, NftOptionUsage(r"\bmasquerade\b", "masquerade")),
    Option("NFT_FIB_INET", "nft_fib_inet", _ALL, NftOptionUsage(r"\bfib ", "fib daddr type local")),
    Option("NFT_LIMIT", "nft_limit", _ALL, NftOptionUsage(r"\blimit rate\b", "limit rate 1/second")),
)

CLSACT = Option("NET_SCH_INGRESS", "sch_ingress", _BARRIER)
CLS_BPF = Option("NET_CLS_BPF", "cls_bpf", _BARRIER)
MIRRED = Option("NET_ACT_MIRRED", "act_mirred", f"{_GATE}, and large UDP packets on narrow paths")
TIMEOUTS = Option(
    "NF_CONNTRACK_TIMEOUT", "",
    "keeping idle half-closed connections longer than nf_conntrack_tcp_timeout_close_wait",
    NftOptionUsage(
        r'ct timeout \w+ \{[^}]*\}[^}]*\}|ct timeout set "\w+"', 'ct timeout set "m_trial"', fallback="",
        objects="ct timeout m_trial { protocol tcp; l3proto ip; policy = { close_wait: 1 }; }",
    ),
)  # fmt: skip
_LOG = r'\blog( prefix "[^"]*")? group \d+( (snaplen|queue-threshold) \d+)*'
_LOGGED = "noticing narrow paths at once, and keeping the newest connections across an nftables flush"

OPTIONAL = (
    Option("VXLAN", "vxlan", "overlay networks", link_kind="vxlan"),
    Option("MACVLAN", "macvlan", "macvlan networks", link_kind="macvlan"),
    Option("IPVLAN", "ipvlan", "ipvlan networks", link_kind="ipvlan"),
    Option("VLAN_8021Q", "8021q", "macvlan and ipvlan networks on a VLAN (8021q)", link_kind="vlan"),
    Option("WIREGUARD", "wireguard", "encrypted networks with in-kernel WireGuard", link_kind="wireguard"),
    Option(
        "NFT_HASH", "nft_hash", "services and network policy",
        NftOptionUsage(r"\bjhash ", "meta priority set jhash ip saddr mod 2 seed 0x1"),
    ),
    Option(
        "NF_CONNTRACK_ZONES", "", f"DNS names, network policy, and {_REMOTE_CLIENTS}",
        NftOptionUsage(r"\bct (original )?zone\b", "ct original zone set 1"),
    ),
    Option("NFT_DUP_IPV4", "nft_dup_ipv4", f"{_GATE}, and {_REMOTE_CLIENTS}",
           NftOptionUsage(r"\bdup to (ip |127)", "dup to ip saddr", "ip")),
    Option(
        "NFT_DUP_IPV6", "nft_dup_ipv6", f"{_GATE}, and {_REMOTE_CLIENTS}",
        NftOptionUsage(r"\bdup to (ip6 |::)", "dup to ip6 saddr", "ip6")
    ),
    Option("NFT_FWD_NETDEV", "nft_fwd_netdev", _GATE, NftOptionUsage(r"\bfwd to ", 'fwd to "lo"', "netdev")),
    Option("NF_TABLES_ARP", "", "services' LAN addresses", NftOptionUsage(r"table arp ", "accept", "arp")),
    Option("NF_CONNTRACK_MARK", "", "WireGuard clients", NftOptionUsage(r"\bct mark\b", "ct mark set 1")),
    Option(
        "NFT_REJECT", "nft_reject_inet", "refusing calls to a service without backends at once",
        NftOptionUsage(r"(?m)(?<=\s)reject( with [\w -]+)?$", "reject with tcp reset", fallback="drop"),
    ),
    Option("NFT_LOG", "nft_log", _LOGGED, NftOptionUsage(_LOG, "log group 1", fallback="")),
    Option("NETFILTER_NETLINK_LOG", "nfnetlink_log", _LOGGED),
    Option(
        "XFRM", "", "IPsec clients of ports that are published on a private address",
        NftOptionUsage(r"\bmeta ipsec missing\b", "meta ipsec missing", fallback=""),
    ),
    TIMEOUTS,
    CLSACT,
    CLS_BPF,
    MIRRED,
    Option("NET_SCH_TBF", "sch_tbf", "containers' bandwidth limits"),
    Option("BRIDGE_NETFILTER", "br_netfilter", "Kubernetes services and NetworkPolicy"),
    Option("FANOTIFY_ACCESS_PERMISSIONS", "", "former addresses of Docker containers that start together"),
    Option("DEBUG_INFO_BTF", "", "acceleration"),
)  # fmt: skip

OPTIONS = (*REQUIRED, *OPTIONAL)


class MissingOptionError(KernelError):
    """The kernel has refused a change because it lacks options, so a retry cannot succeed."""

    def __init__(self, options: Sequence[Option]) -> None:
        lacks = " and ".join(option.text for option in options)
        features = ", and for ".join(dict.fromkeys(option.needed_for for option in options))
        hint = "boot a kernel that has it"
        if all(option.module for option in options):
            hint = f"load the module, or {hint}"
        super().__init__(f"this kernel lacks {lacks}, needed for {features}", hint, errno=errno.EOPNOTSUPP)

    @property
    def alarm(self) -> Alarm:
        """The alarm that reports this error."""
        return MISSING(self.what, self.hint)


def check_script_supported(script: str, missing: Iterable[Option]) -> None:
    """Raise MissingOptionError if an nft script uses one of the missing options."""
    if used := options_used_by_script(script, missing):
        raise MissingOptionError(used)


def options_used_by_script(script: str, options: Iterable[Option] = OPTIONS) -> list[Option]:
    """Return those of the options that an nft script uses."""
    return [option for option in options if option.nft and re.search(option.nft.pattern, script)]


def apply_option_fallbacks(script: str, missing: Iterable[Option]) -> str:
    """Replace an nft script's uses of the missing options, as far as these have a fallback."""
    for option in missing:
        if option.nft and option.nft.fallback is not None:
            script = re.sub(option.nft.pattern, option.nft.fallback, script)
    return script


def option_probe_script(options: Iterable[Option]) -> str:
    """Return a script for `nft --check` that fails if the kernel lacks one of the options."""
    # Only a base chain needs the family's support, and only a regular chain accepts every statement.
    hooks = {"netdev": 'ingress device "lo"'}
    return "".join(
        f"table {usage.family} meshd_trial{number} {{\n{usage.objects}\n"
        f"chain m_base {{ type filter hook {hooks.get(usage.family, 'input')} priority 0; }}\n"
        f"chain m_example {{\n{usage.example}\n}}\n}}\n"
        for number, option in enumerate(options)
        if (usage := option.nft)
    )
