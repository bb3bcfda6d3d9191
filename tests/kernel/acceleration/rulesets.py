"""Generates other programs' firewalls for the first host of an overlay (overlay.py).

The conditions are close to the real packets' values, on either side. None depends on chance or on a source
port, so equal packets get equal verdicts. Each effect has a counter that shows whether a packet reached it.
"""

import random
from typing import NamedTuple

from meshd.core.plan import names
from tests.kernel.acceleration.firewalled import BRIDGE, CLOSED_PORT, WITNESS
from tests.kernel.acceleration.overlay import NIC, PORT, VXLAN_PORT
from tests.kernel.onehost import NETWORK, end

VETH, VXLAN = names.veth(end(1)), names.vxlan(NETWORK)
DEVICES = (BRIDGE, NIC, "lo", VETH, VXLAN)
NAMES = (*DEVICES, BRIDGE, NIC, "docker0", "mo*", "m*", "mh*", "mv*", "ni*", "br-*", "mo00000000")
PREFIXES = {
    4: (
        *("10.77.0.11", "10.77.0.13", "10.77.0.0/24", "10.77.0.8/30", "10.77.0.12/30", "10.64.0.0/12"),
        *("10.77.1.0/24", "10.99.0.0/16", "172.16.0.0/12", "0.0.0.0/1", "128.0.0.0/1", "10.77.0.0/29"),
        *("192.0.2.1", "192.0.2.2", "192.0.2.5", "192.0.2.0/24", "192.0.2.4/30", "192.0.3.0/24"),
    ),
    6: (
        "fd77::11",
        "fd77::13",
        "fd77::/64",
        "fd77::12/127",
        "fd77::/124",
        "fc00::/7",
        "fe80::/10",
        "fd78::/64",
    ),
}
RANGES = {
    4: (
        *("10.77.0.0-10.77.0.11", "10.77.0.12-10.77.3.0", "10.76.0.0-10.77.0.255", "10.77.1.0-192.0.2.0"),
        *("192.0.2.2-192.0.2.9", "10.99.0.0-192.0.2.1", "192.0.2.3-255.255.255.255", "0.0.0.0-10.76.9.9"),
    ),
    6: ("fd77::-fd77::11", "fd77::12-fd78::9", "fd76::1-fd77::ffff:ffff:ffff:ffff", "fd77:1::-fe00::3"),
}
PORTS = (VXLAN_PORT, VXLAN_PORT, VXLAN_PORT - 1, VXLAN_PORT + 1, PORT, CLOSED_PORT, 22)
PORT_RANGES = (
    (1, VXLAN_PORT - 1),
    (4000, VXLAN_PORT),
    (VXLAN_PORT, 5000),
    (VXLAN_PORT + 1, 9000),
    (0, 65535),
)
STATES = ("new", "established", "related", "invalid", "untracked")
IP_HOOKS = ("prerouting", "input", "forward", "forward", "output", "postrouting")
IPTABLES_HOOKS = {
    "filter": ("input", "forward", "output"),
    "mangle": IP_HOOKS,
    "raw": ("prerouting", "output"),
    "nat": ("prerouting", "output", "postrouting"),
}

_NAMED = """
set late4 { type ipv4_addr; flags interval; elements = { 203.0.113.0/24 }; }
set late6 { type ipv6_addr; flags interval; elements = { 2001:db8::/32 }; }
set seen { type inet_proto; flags dynamic; }
map late_verdicts { type inet_proto : verdict; }
counter tally {}
quota plenty { 1000 mbytes }
"""
_LATE_ELEMENTS = {
    "late4": "10.77.0.0/24, 192.0.2.0/24",
    "late6": "fd77::/64",
    "late_verdicts": "tcp : drop, udp : drop",
}


class Firewall(NamedTuple):
    nft: str
    iptables: dict[str, str]  # the input of each restore command
    later: str  # an nft script that changes only set elements, after the proof

    def __str__(self):
        return "\n".join(
            [self.nft, *(f"# {name}\n{text}" for name, text in self.iptables.items()), self.later]
        )


def generate(seed):
    """Return the firewall of a seed."""
    rng = random.Random(seed)
    nft, iptables, later = [], {}, []
    if rng.random() < 0.35:
        version = rng.choice((4, 4, 6))
        iptables["iptables-nft-restore" if version == 4 else "ip6tables-nft-restore"] = _Iptables(
            rng, version
        ).text()
    if not iptables or rng.random() < 0.1:
        table = _Nftables(rng)
        nft.append(table.text())
        later += [
            f"add element {table.family} other {name} {{ {elements} }}"
            for name, elements in _LATE_ELEMENTS.items()
            if f"@{name}" in nft[0]
        ]
    if rng.random() < 0.04:
        nft.append(_marking_pair(rng))
    return Firewall("\n".join(nft), iptables, "\n".join(later))


def _marking_pair(rng):
    """Return a table that marks VXLAN packets, and tests the mark on the frames that they carry."""
    return f"""table ip marking {{
    chain outer {{ type filter hook input priority 5; udp dport {VXLAN_PORT} meta mark set 0x40000; }}
    chain inner {{ type filter hook forward priority 5; meta mark {rng.choice(("0x40000", "!= 0"))} drop; }}
}}"""


class _Table:
    """A base chain, and up to two chains that it can call.

    An allowlist has few effects, but drops what it has not accepted. So its proof depends on its control flow.
    """

    def __init__(self, rng):
        self.rng = rng
        self.called = [f"sub{number}" for number in range(rng.choice((0, 0, 1, 1, 2)))]
        self.is_allowlist = rng.random() < 0.4

    def pick(self, *choices):
        return self.rng.choice(choices)

    def some(self, choices, most=3):
        return self.rng.sample(sorted(set(choices), key=str), self.rng.randint(1, most))

    def rules(self, chain):
        """Yield each rule's number of conditions, its kind of action, and the chain that it may call."""
        later = self.called[self.called.index(chain) + 1 :] if chain in self.called else self.called
        weights = {"effect": 8, "accept": 3, "map": 1, "return": 1, "count": 1}
        if self.is_allowlist:
            weights |= {"effect": 1, "accept": 8, "map": 2}
        if later:
            weights |= {"jump": 4, "goto": 4}
        for kind in self.rng.choices([*weights], weights.values(), k=self.pick(1, 1, 2, 2, 3, 4)):
            conditions = self.pick(1, 1, 1, 1, 2, 3) if kind == "effect" else self.pick(0, 1, 1, 1, 2)
            yield conditions, kind, later and self.pick(*later)


class _Nftables(_Table):
    def __init__(self, rng):
        super().__init__(rng)
        self.family = self.pick("ip", "ip", "ip6", "inet", "inet", "inet", "inet", "bridge", "netdev")
        self.hook = self.pick(*IP_HOOKS)
        if self.family == "netdev":
            self.hook = self.pick("ingress", "egress")
        elif self.family == "inet" and rng.random() < 0.08:
            self.hook = "ingress"
        self.at_ip_hook = self.family != "bridge" and self.hook in IP_HOOKS
        self.type = "nat" if self.at_ip_hook and self.hook != "forward" and rng.random() < 0.15 else "filter"

    def text(self):
        device = "" if self.hook in IP_HOOKS else f'device "{self.pick(*DEVICES)}"'
        priority = self.pick(-100, 100) if self.type == "nat" else self.pick(-310, -150, -1, 10, 300)
        policy = "drop" if self.type == "filter" and self.is_allowlist else "accept"
        head = f"type {self.type} hook {self.hook} {device} priority {priority}; policy {policy};"
        chains = [self._chain("base", head), *(self._chain(name, "") for name in self.called)]
        body = "\n".join(chains)
        dormant = "flags dormant;" if self.rng.random() < 0.02 else ""
        return f"table {self.family} other {{ {dormant}{_NAMED}{body}\n}}"

    def _chain(self, name, head):
        rules = "".join(f"    {self._rule(*each)}\n" for each in self.rules(name))
        return f"chain {name} {{ {head}\n{rules}}}"

    def _rule(self, conditions, kind, callee):
        self.version = {"ip": 4, "ip6": 6}.get(self.family) or self.pick(4, 4, 6)
        self.ip = "ip" if self.version == 4 else "ip6"
        self.protocol = self.pick("tcp", "udp", "udp")
        makers = [
            self._address,
            self._address,
            self._device,
            self._device,
            self._port,
            self._protocol,
            self._other,
        ]
        makers += [self._state] * 2 * self.at_ip_hook
        chosen = self.rng.sample(makers, conditions)
        if self._port in chosen:  # nft refuses some pairs of protocols
            chosen = [make for make in chosen if make != self._protocol]
        tests = " ".join(make() for make in chosen)
        if kind == "effect":
            effect = self._effect()
            if "dscp" in effect:  # nft puts a test of the IP version before it
                return f'{tests} {effect} counter comment "{WITNESS}"'
            return f'{tests} counter {effect} comment "{WITNESS}"'
        if kind == "map":
            return f"{tests} {self._verdict_map(callee)}"
        actions = {
            "jump": f"jump {callee}",
            "goto": f"goto {callee}",
            "count": self.pick("counter", "counter name tally"),
        }
        return f"{tests} {actions.get(kind, kind)}"

    def _is(self):
        return self.pick("", "", "!= ")

    def _set(self, choices):
        return "{ " + ", ".join(map(str, self.some(choices))) + " }"

    def _address(self):
        field = f"{self.ip} {self.pick('saddr', 'daddr')}"
        prefixes, ranges = PREFIXES[self.version], RANGES[self.version]
        singles = [each for each in prefixes if "/" not in each]
        return self.pick(
            f"{field} {self._is()}{self.pick(*prefixes)}",
            f"{field} {self._is()}{self.pick(*prefixes)}",
            f"{field} {self._is()}{self.pick(*ranges)}",
            f"{field} {self._is()}{self._set(prefixes + ranges)}",
            f"{field} {self._is()}{self._set(prefixes + ranges)}",
            f"{field} {self.pick('<', '<=', '>', '>=')} {self.pick(*singles)}",
            f"{field} {self._is()}@late{self.version}",
            f"{field} . meta l4proto {self._is()}{{ {self.pick(*singles)} . udp, {self.pick(*singles)} . tcp }}",
            f"{field} . th dport {self._is()}{{ {self.pick(*prefixes)} . 1-7000, {self.pick(*ranges)} . 7001-9000 }}",
        )

    def _device(self):
        way = self.pick("iif", "oif")
        quoted = [f'"{name}"' for name in NAMES]
        return self.pick(
            f"{way}name {self._is()}{self.pick(*quoted)}",
            f"{way}name {self._is()}{self.pick(*quoted)}",
            f"{way}name {self._is()}{self._set(each for each in quoted if '*' not in each)}",
            f'{way} {self._is()}"{self.pick(*DEVICES)}"',
        )

    def _port(self):
        ranges = [f"{first}-{last}" for first, last in PORT_RANGES]
        return f"{self.protocol} " + self.pick(
            f"dport {self._is()}{self.pick(*PORTS, *ranges)}",
            f"dport {self._is()}{self._set((*PORTS, *ranges))}",
            f"dport {self.pick('<', '<=', '>', '>=')} {self.pick(*PORTS)}",
            f"sport {self.pick('<', '>=')} 1024",
        )

    def _protocol(self):
        header = "ip protocol" if self.version == 4 else "ip6 nexthdr"
        return self.pick(
            f"meta l4proto {self.protocol}",
            f"meta l4proto {self._is()}{{ tcp, udp }}",
            f"meta l4proto {self._is()}{{ tcp, udp }}",
            f"{header} {self.protocol}",
            f"meta protocol {self.ip}",
            f"meta nfproto ipv{self.version}" if self.family == "inet" else "",
        )

    def _state(self):
        return self.pick(
            f"ct state {','.join(self.some(STATES, 4))}",
            f"ct state {self._is()}{self.pick(*STATES)}",
            f"ct state {self._is()}{self._set(STATES)}",
        )

    def _other(self):
        choices = [
            f"meta mark {self._is()}0",
            "meta mark & 0xff0000 == 0x40000",
            f"meta length {self.pick('<', '>')} 1000",
            f"{'ip ttl' if self.version == 4 else 'ip6 hoplimit'} {self._is()}64",
            f"meta pkttype {self._is()}broadcast",
        ]
        if self.at_ip_hook:
            kind = (
                f"fib {self.pick('saddr', 'daddr')} type {self._is()}{self.pick('local', 'local', 'unicast')}"
            )
            choices += [
                kind,
                kind,
                "ct mark >= 0",
                "ct mark & 0 == 0",
                f"ct direction {self.pick('original', 'reply')}",
            ]
        return self.pick(*choices)

    def _effect(self):
        choices = ["drop"] * 4 + [
            "log group 1",
            "meta mark set 7",
            "meta priority set 1:1",
            f"{self.ip} dscp set 9",
        ]
        choices += [
            "limit rate 100000/second burst 1000 packets accept",
            "quota name plenty",
            "quota over 1 bytes drop",
        ]
        choices.append("update @seen { meta l4proto }")
        if self.at_ip_hook:
            choices += ["ct mark set 3", "notrack", "ct zone set 4"]
        if self.at_ip_hook and self.hook != "postrouting":
            choices.append("reject")
        if self.type == "nat" and self.hook in ("prerouting", "output"):
            choices += [f"dnat {self.ip} to {'10.77.0.12' if self.version == 4 else 'fd77::12'}"] * 9
        elif self.type == "nat":
            choices += [f"snat {self.ip} to {'10.77.0.9' if self.version == 4 else 'fd77::9'}"] * 9
        return self.pick(*choices)

    def _verdict_map(self, callee):
        verdicts = [
            "accept",
            "accept",
            "accept",
            "drop",
            "return",
            "continue",
            *([f"jump {callee}", f"goto {callee}"] if callee else []),
        ]
        field, keys = self.pick(
            ("meta l4proto", ("tcp", "udp", "sctp", "*")),
            (self.pick("iifname", "oifname"), [f'"{name}"' for name in DEVICES]),
            ("ip saddr", ("10.77.0.0/25", "10.77.0.128-10.77.1.9", "192.0.2.0/31", "192.0.2.2-192.0.2.9")),
            ("th dport", ("1-4788", VXLAN_PORT, "4790-9000")),
            ("ip daddr", ("10.77.0.11", "10.77.0.13", "192.0.2.1", "192.0.2.5")),
            ("meta l4proto", ()),
        )
        if not keys or (field.startswith("ip ") and self.version == 6):
            return "meta l4proto vmap @late_verdicts"
        return f"{field} vmap {{ {', '.join(f'{key} : {self.pick(*verdicts)}' for key in self.some(keys))} }}"


class _Iptables(_Table):
    def __init__(self, rng, version):
        super().__init__(rng)
        self.version = version
        self.table = self.pick("filter", "filter", "filter", "mangle", "raw", "nat")
        self.hook = self.pick(*IPTABLES_HOOKS[self.table]).upper()

    def text(self):
        policy = "DROP" if self.table != "nat" and self.is_allowlist else "ACCEPT"
        lines = [f"*{self.table}", f":{self.hook} {policy}", *(f":{name} -" for name in self.called)]
        for chain in (self.hook, *self.called):
            lines += [f"-A {chain} {self._rule(chain, *each)}" for each in self.rules(chain)]
        return "\n".join([*lines, "COMMIT\n"])

    def _not(self):
        return self.pick("", "", "! ")

    def _rule(self, chain, conditions, kind, callee):
        makers = [
            self._address,
            self._port,
            self._state,
            self._address_type,
            self._other,
            lambda: self._device(chain),
        ]
        makers += [self._port, self._port, self._state]
        tests = " ".join(make() for make in dict.fromkeys(self.rng.sample(makers, conditions)))
        if kind == "effect":
            return f"{tests} -m comment --comment {WITNESS} {self._effect()}"
        actions = {
            "accept": "-j ACCEPT",
            "return": "-j RETURN",
            "jump": f"-j {callee}",
            "goto": f"-g {callee}",
        }
        return f"{tests} {actions.get(kind, '')}"

    def _address(self):
        return f"{self._not()}{self.pick('-s', '-d')} {self.pick(*PREFIXES[self.version])}"

    def _device(self, chain):
        ways = {"PREROUTING": ["-i"], "INPUT": ["-i"], "OUTPUT": ["-o"], "POSTROUTING": ["-o"]}.get(
            chain, ["-i", "-o"]
        )
        return f"{self._not()}{self.pick(*ways)} {self.pick(*NAMES).replace('*', '+')}"

    def _port(self):
        ports = (*PORTS, *(f"{first}:{last}" for first, last in PORT_RANGES[:-1]))
        return self.pick(
            f"{self._not()}-p {self.pick('tcp', 'udp')}",
            f"-p tcp {self._not()}--syn",
            f"-p udp {self._not()}--dport {self.pick(*ports)}",
            f"-p udp {self._not()}--sport 1:1023 {self._not()}--dport {self.pick(*ports)}",
            f"-p udp -m multiport {self._not()}--dports {','.join(map(str, self.some(ports)))}",
            f"-p udp -m multiport {self._not()}--dports {','.join(map(str, self.some(ports)))}",
            f"-p udp -m multiport {self._not()}--sports 22,{VXLAN_PORT}",
        )

    def _state(self):
        states = ",".join(self.some(STATES, 4)).upper()
        return self.pick(
            f"-m conntrack {self._not()}--ctstate {states}",
            f"-m state {self._not()}--state {states}",
            f"-m conntrack {self._not()}--ctstate {states},DNAT",
            f"-m conntrack --ctstate {states} --ctdir {self.pick('ORIGINAL', 'REPLY')}",
        )

    def _address_type(self):
        kind = self.pick("LOCAL", "LOCAL", "UNICAST", "MULTICAST")
        return f"-m addrtype {self._not()}--{self.pick('src', 'dst')}-type {kind}"

    def _other(self):
        return self.pick(
            f"-m mark {self._not()}--mark 0/0xff0000",
            f"-m connmark {self._not()}--mark 0",
            f"-m length {self._not()}--length 0:1000",
            f"-m iprange {self._not()}--src-range {self.pick(*RANGES[self.version])}",
            f"-m physdev {self._not()}--physdev-is-in"
            if self.hook == "FORWARD"
            else "-m comment --comment any",
            f"-m rt {self._not()}--rt-type 0"
            if self.version == 6
            else f"-m ttl --ttl-eq {self.pick(63, 64)}",
        )

    def _effect(self):
        choices = [
            "-j NFLOG",
            "-j MARK --set-mark 7",
            "-m limit --limit 10000/s --limit-burst 1000 -j ACCEPT",
        ]
        choices.append("-m recent --set")
        choices += {
            "filter": ["-j DROP"] * 3 + ["-j REJECT", "-j NFQUEUE --queue-bypass"],
            "mangle": ["-j DROP", "-j DSCP --set-dscp 9", "-j CONNMARK --set-mark 3"],
            "raw": ["-j DROP", "-j CT --notrack", "-j CT --zone 4"],
            "nat": ["-j MASQUERADE" if self.hook == "POSTROUTING" else "-j REDIRECT"] * 4,
        }[self.table]
        return self.pick(*choices)


def load(rig, firewall):
    """Replace the firewall of a Firewalled. Return the complaint of the program that refused it, or ""."""
    if complaint := rig.replace_tables(firewall.nft):
        return complaint
    for command, text in firewall.iptables.items():
        if (done := rig.netns.run(command, input=text, check=False)).returncode:
            return done.stderr
    return ""
