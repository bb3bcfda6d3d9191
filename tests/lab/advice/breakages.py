"""Ways to break a working path, each with what `meshctl trace` must say about it.

`web` and `near` run on host1, and `db` on host2; `out` is the LAN's gateway. A line of a script starts with the
namespace that it runs in: a host, a container, or `lan`.
"""

import sys
from typing import NamedTuple


class Look(NamedTuple):
    """A command that a remedy prints to inspect something. The last two fields are regular expressions."""

    where: str
    command: str
    shows: str


class Breakage(NamedTuple):
    script: str
    undo: str
    verdict: str  # a regular expression
    trace: str = "web db"
    command: bool = True  # the remedy is a command; otherwise ``undo`` does what its words say
    advice: str = ""  # words that the remedy contains
    looks: tuple[Look, ...] = ()
    fix: str = ""  # a script that follows a remedy given in words, if ``undo`` does not
    on: str = "host1"  # the host that runs the trace
    stopped: str = ""  # a host whose daemon does not run meanwhile

    def says(self, advice, *looks, **more):
        """Return this breakage with a remedy in words. Each of ``looks`` has the fields of a Look."""
        return self._replace(command=False, advice=advice, looks=tuple(Look(*each) for each in looks), **more)


def nft(where, family, hook, rule, verdict, trace="web db", *, command=True, kind="filter", priority=0):
    chain = f"chain c {{{{ type {kind} hook {hook} priority {priority}; {rule}; }}}}"
    script = f"{where}: nft 'table {family} site {{{{ {chain}; }}}}'"
    return Breakage(script, f"{where}: nft delete table {family} site", verdict, trace, command)


def iptables(where, program, table, rule, verdict, trace="web db"):
    return Breakage(
        f"{where}: {program} -t {table} -A {rule}", f"{where}: {program} -t {table} -F", verdict, trace
    )


def added(where, what, verdict, trace="web db", *, command=True):
    """``what`` is an ip or tc command with the word `add`."""
    return Breakage(f"{where}: {what}", f"{where}: {what.replace(' add ', ' del ')}", verdict, trace, command)


def sysctl(where, name, wrong, right, verdict, trace="web db", *, command=True):
    return Breakage(
        *(f"{where}: sysctl -w {name}={value}" for value in (wrong, right)), verdict, trace, command
    )


def link(where, device, wrong, right, verdict, trace="web db", *, command=True):
    return Breakage(
        *(f"{where}: ip link set {device} {each}" for each in (wrong, right)), verdict, trace, command
    )


def qdisc(where, device, kind, verdict, trace="web db", *, command=True):
    undo = f"{where}: tc qdisc del dev {device} root"
    return Breakage(f"{where}: tc qdisc add dev {device} root {kind}", undo, verdict, trace, command)


def restored(where):
    lines = (
        "link set eth0 up", "-4 address flush dev eth0", f"address add {{{where}}}/{{bits}} dev eth0",
        f"address replace {{{where}6}}/{{bits6}} dev eth0 nodad", "route add default via {gateway}",
        "route add default via {gateway6}",
    )  # fmt: skip
    return "\n".join(f"{where}: ip {line}" for line in lines)


OUT, NEAR, PORT = "web 192.0.2.254", "web near", "web db --port 80"
FAR = "web 203.0.113.9"  # an address behind the LAN's gateway
DEFAULT_ROUTE = "web: ip route replace default via {gateway}"
EXIT_NODE = """host1: ip route add default via 192.0.2.254 table 52
host1: ip route add throw 192.0.2.0/24 table 52
host1: ip rule add pref 5270 lookup 52"""
NO_POLICY = "host1: ip route flush table 52\nhost1: ip rule del pref 5270\nhost1: ip rule del pref 5269"
DROP_ALL = 'ingress bpf da bytecode "1,6 0 0 2"'
HOSTS_ROUTE = "host1: ip route replace default via 192.0.2.254"
TRACE_THERE = "meshctl trace [^;]*"
FLUSH_CONNTRACK = f"{sys.executable} -c 'from pyroute2 import Conntrack; Conntrack().flush()'"
STALE_SNAT = "POSTROUTING -s {subnet} -o eth0 -j SNAT --to-source 192.0.2.77"
NAT_BETWEEN = nft("lan", "bridge", "forward", "ip saddr 192.0.2.1 udp dport 4789 ip saddr set 192.0.2.99", "")
NARROW = link("lan", "p2", "mtu 1400", "mtu 1500", "the path from host1 to host2 carries 140. bytes")
DEAD_VPN = Breakage(
    "host1: ip tuntap add tun0 mode tun\nhost1: ip address add 10.8.0.2/24 dev tun0\nhost1: ip link set tun0 up\n"
    "host1: ip route add default dev tun0 table 52\nhost1: ip rule add pref 5270 not fwmark 52 lookup 52\n"
    "host1: ip rule add pref 5260 lookup main suppress_prefixlength 0",
    "host1: ip link del tun0\nhost1: ip rule del pref 5260\n" + NO_POLICY,
    "out of tun0 .*ip rule 5270 selects.*tun0 has no carrier",
    FAR,
)
DUPLICATE = Breakage(
    "lan: ip address add 192.0.2.2/32 dev br0\n"
    # host2's next ARP request would overwrite a reachable entry. The kernel never updates a noarp entry.
    "host1: ip neigh replace 192.0.2.2 lladdr {lan_mac} dev eth0 nud noarp extern_learn",
    "lan: ip address del 192.0.2.2/32 dev br0\nhost1: ip neigh del 192.0.2.2 dev eth0",
    "another machine uses the same address",
)


def diverted(where, device, way, match, verdict):
    """A tc filter that redirects packets, which leaves no drop count."""
    rule = f"{way} protocol ip u32 match ip {match} action mirred egress redirect dev lo"
    script = f"{where}: tc qdisc replace dev {device} clsact\n{where}: tc filter add dev {device} {rule}"
    return Breakage(script, f"{where}: tc qdisc del dev {device} clsact", verdict)


def both(first, second):
    """Two breakages at once, with the verdict of the first."""
    return first._replace(script=f"{first.script}\n{second.script}", undo=f"{first.undo}\n{second.undo}")


IN_CONTAINERS = {
    "route via nobody": added("web", "ip route add {db} via {nobody}", "web routes packets for {db} via {nobody}.*not answer"),
    "blackhole route": added("web", "ip route add blackhole {db}", "web discards .* 'blackhole {db}/32'"),
    "ipv6 route": added("web", "ip -6 route add unreachable {db6}", "web discards .*unreachable", "web {db6}"),
    "routing rule": added("web", "ip rule add pref 7 to {db} prohibit", "web discards .* rule 7"),
    "subnet route": Breakage("web: ip route flush dev eth0", restored("web"), "web has no route to {db}"),
    "subnet via nobody": Breakage("web: ip route replace {subnet} via {nobody}", restored("web"), "web routes .* via {nobody}"),
    "default route": Breakage("web: ip route del default", DEFAULT_ROUTE, "default route is missing", OUT),
    "default gateway": Breakage("web: ip route replace default via {nobody}", DEFAULT_ROUTE, "web routes .* via {nobody}", OUT),
    "own copy of the address": added("web", "ip address add {db}/32 dev lo", "web has the address {db} itself"),
    "neighbour": Breakage(
        "web: ip neigh replace {db} lladdr 02:00:00:00:00:99 dev eth0", "web: ip neigh del {db} dev eth0",
        "web has a wrong permanent neighbour",
    ),
    "gateway's neighbour": Breakage(
        "web: ip neigh replace {gateway} lladdr 02:00:00:00:00:99 dev eth0", "web: ip neigh del {gateway} dev eth0",
        "web has a wrong permanent neighbour", OUT,
    ),
    "output policy": nft("web", "inet", "output", "policy drop", "web drops its own packets to db: policy drop"),
    "input rule": nft("web", "inet", "input", "ip saddr {db} drop", "web drops packets from db to web: 'ip saddr"),
    "legacy output": iptables("web", "iptables-legacy", "filter", "OUTPUT -j DROP", "web drops .*rule 1 of chain OUTPUT"),
    "sender's qdisc": qdisc("web", "eth0", "pfifo limit 0", r"\(tc\) on web's eth0"),
    "ttl": sysctl("web", "net.ipv4.ip_default_ttl", 1, 64, "TTL of 1", OUT),
    "link down": Breakage("db: ip link set eth0 down", restored("db"), "db's interface eth0 is down"),
    "address gone": Breakage("db: ip -4 address flush dev eth0", restored("db"), "eth0 does not have its address"),
    "prefix": Breakage(
        "db: ip -4 address flush dev eth0\ndb: ip address add {db}/32 dev eth0", restored("db"), "{db}/32 instead of"
    ),
    "ipv6 off": Breakage(
        "db: sysctl -w net.ipv6.conf.all.disable_ipv6=1", "db: sysctl -w net.ipv6.conf.all.disable_ipv6=0\n" + restored("db"),
        "IPv6 is disabled on db's interface", "web {db6}",
    ),
    "mac": link("db", "eth0", "address 02:00:00:00:00:98", "address {db_mac}", "has the MAC 02:00:00:00:00:98"),
    "noarp": link("db", "eth0", "arp off", "arp on", "ARP is turned off on db's eth0"),
    "small mtu": link("db", "eth0", "mtu 1300", "mtu 1450", "db's eth0 has MTU 1300"),
    "large mtu": link("web", "eth0", "mtu 9000", "mtu 1450", "web's eth0 has MTU 9000"),
    "near firewall": nft("near", "inet", "input", "meta l4proto icmp drop", "near drops packets from web", NEAR),
    "near port": nft("near", "inet", "input", "tcp dport 80 reject", "near drops .*reject", NEAR + " --port 80"),
    "near ignores pings": sysctl("near", "net.ipv4.icmp_echo_ignore_all", 1, 0, "near ignores pings", NEAR),
    "near ignores arp": Breakage(
        "near: ip neigh flush all\n"  # or else its requests teach web the MAC
        "near: sysctl -w net.ipv4.conf.all.arp_ignore=8\nweb: ip neigh flush all",
        "near: sysctl -w net.ipv4.conf.all.arp_ignore=0", "near answers no ARP", NEAR,
    ),
    "near ignores arp, but its host knows it": Breakage(  # near's request for the gateway's MAC then teaches web
        "host1: ip neigh replace {near} lladdr {near_mac} dev {bridge} nud reachable\nnear: ip neigh flush all\n"
        "near: sysctl -w net.ipv4.conf.all.arp_ignore=8\nweb: ip neigh flush all",
        "near: sysctl -w net.ipv4.conf.all.arp_ignore=0", "near answers no ARP", NEAR,
    ),
    "near route back": added("near", "ip route add blackhole {web}", "near discards packets to {web}", NEAR),
    "near legacy reset": iptables(
        "near", "iptables-legacy", "filter", "INPUT -p tcp -j REJECT --reject-with tcp-reset", "near drops .*chain INPUT",
        NEAR + " --port 80",
    ),
    "near redirect": nft(
        "near", "ip", "prerouting", "tcp dport 80 redirect to :81", "near rewrites .*redirect", NEAR + " --port 80",
        kind="nat", priority=-100,
    ),
    "source address": Breakage(
        "web: ip address add 10.99.0.1/32 dev eth0\nweb: ip route add {db} dev eth0 src 10.99.0.1",
        "web: ip route del {db}\nweb: ip address del 10.99.0.1/32 dev eth0", "choose the source address 10.99.0.1",
    ),
    "overlapping subnet": Breakage(
        "web: ip link add eth1 up type bridge\nweb: ip address add {db_neighbour}/31 dev eth1",
        "web: ip link del eth1\nweb: ip route del {db}", "eth1, whose subnet .* overlaps",
    ),
    "subnet route gone": Breakage(
        "web: ip route del {subnet}\nweb: ip route replace default via {nobody} dev eth0 onlink", restored("web"),
        "the route to {subnet} is missing",
    ),
    "ip6tables": iptables("web", "ip6tables-nft", "filter", "OUTPUT -j DROP", "web drops .*table ip6 filter", "web {db6}"),
    "hop limit": sysctl("web", "net.ipv6.conf.eth0.hop_limit", 1, 64, "hop limit of 1", "web 2001:db8::fe"),
    "far reset": nft(
        "db", "inet", "input", "ip saddr {web} tcp dport 80 reject with tcp reset", "a service listens .* rejects web", PORT,
    ).says("look at the firewall, routes and", ("host2", TRACE_THERE, "db drops .*reject with tcp reset")),
    "far redirect": nft(
        "db", "ip", "prerouting", "tcp dport 80 redirect to :81", "^connections to port 80 of db are refused.* redirect", PORT,
        kind="nat", priority=-100,
    ).says("; if nothing listens", ("host2", TRACE_THERE, "db rewrites .*redirect to :81")),
    "far firewall": nft("db", "inet", "input", "policy drop", "reach db, but db sends no answer: a firewall").says(
        "this command inspects them", ("host2", TRACE_THERE, "db drops .*policy drop")
    ),
    "far port": nft("db", "inet", "input", "tcp dport 80 drop", "firewall in db drops TCP port 80", PORT, command=False),
    "far reject": nft("db", "inet", "input", "tcp dport 80 reject", "rule in db rejects port 80", PORT, command=False),
    "far ignores pings": sysctl("db", "net.ipv4.icmp_echo_ignore_all", 1, 0, "it ignores pings", command=False),
    "far route via nobody": added("db", "ip route add {web} via {nobody}", "db .*wrong route via", command=False),
    "far blackhole": added("db", "ip route add blackhole {web}", "route in db singles out {web}", command=False),
    "far neighbour": Breakage(
        "db: ip neigh replace {web} lladdr 02:00:00:00:00:99 dev eth0", "db: ip neigh del {web} dev eth0",
        "db sends .* to the MAC 02:00:00:00:00:99", command=False,
    ),
    "far port, traced by a third host": nft("db", "inet", "input", "tcp dport 80 drop", "db does not answer its own host", PORT).says(
        "'s output and input chains", on="host3"
    ),
    "far reset, traced to itself": nft(
        "db", "inet", "input", "tcp dport 80 reject with tcp reset", "port 80 of db are refused", "db db --port 80"
    ).says("; if nothing listens", ("host2", TRACE_THERE, "db drops its own packets.*reject with tcp reset")),
    "sender's tc filter": diverted("web", "eth0", "egress", "dst {db}", "unknown: .* do not leave web; suspected: a tc filter").says(
        "look for what diverts the packets", ("web", "tc .*", "Redirect to device lo")
    ),
}  # fmt: skip

ON_HOSTS = {
    "input": nft("host2", "inet", "input", "udp dport 4789 drop", "host2 drops .*'udp dport 4789 drop'"),
    "early prerouting": nft("host2", "ip", "prerouting", "udp dport 4789 drop", "host2 drops .*table ip site", priority=-500),
    "late postrouting": nft("host1", "ip", "postrouting", "udp dport 4789 drop", "host1 drops .*table ip site", priority=900),
    "ingress": nft("host2", "netdev", "ingress device eth0", "udp dport 4789 drop", "host2 drops .*table netdev site"),
    "egress": nft("host1", "netdev", "egress device eth0", "udp dport 4789 drop", "host1 drops .*table netdev site"),
    "bridge forward": nft("host2", "bridge", "forward", "ip daddr {db} drop", "host2 drops .*table bridge site"),
    "bridged arp": Breakage(
        nft("host1", "bridge", "prerouting", "ether type arp drop", "").script + "\nweb: ip neigh flush all",
        "host1: nft delete table bridge site", "host1 drops ARP of web",
    ),
    "large packets": nft("host2", "inet", "input", "udp dport 4789 meta length > 1000 drop", "host2 drops .*length > 1000"),
    "every third": nft("host2", "inet", "input", "udp dport 4789 numgen inc mod 3 0 drop", r"pings \(3.%\) are lost: host2 drops"),
    "dnat": nft("host2", "ip", "prerouting", "udp dport 4789 dnat to :9999", "host2 rewrites .*dnat", PORT, kind="nat", priority=-100),
    "whole peer": nft("host2", "inet", "input", "ip saddr 192.0.2.1 drop", "host2 drops .*ip saddr 192.0.2.1 drop"),
    "iptables": iptables("host2", "iptables-nft", "filter", "INPUT -p udp --dport 4789 -j REJECT", "host2 drops .*chain INPUT"),
    "legacy raw": iptables(
        "host2", "iptables-legacy", "raw", "PREROUTING -p udp --dport 4789 -j DROP", "rule 1 of chain PREROUTING in table raw"
    ),
    "legacy forward": iptables("host1", "iptables-legacy", "filter", "FORWARD -d 192.0.2.254 -j DROP", "chain FORWARD", OUT),
    "route to the peer": added("host1", "ip route add blackhole 192.0.2.2", "host1 discards packets to 192.0.2.2"),
    "peer's route back": added("host2", "ip route add 192.0.2.1 via 192.0.2.77", "host2 routes .* via 192.0.2.77"),
    "rule for the port": added("host1", "ip rule add pref 9 ipproto udp dport 4789 unreachable", "host1 discards .*rule 9"),
    "peer's neighbour": Breakage(
        "host1: ip neigh replace 192.0.2.2 lladdr 02:00:00:00:00:97 dev eth0", "host1: ip neigh del 192.0.2.2 dev eth0",
        "host1 sends packets for 192.0.2.2 to the MAC 02:00:00:00:00:97",
    ),
    "duplicate address": DUPLICATE.says("give the machine with the MAC"),
    "duplicate address of a silent host": DUPLICATE.says(
        "if it lacks that MAC", ("host2", "ip link", "(?s)^(?!.*{lan_mac}).*eth0"), stopped="host2",
        verdict="another machine may use the same address",
    ),
    "ipsec": Breakage(
        "host1: ip xfrm policy add dst 192.0.2.2 proto udp dport 4789 dir out action block", "host1: ip xfrm policy flush",
        r"IPsec \(xfrm\) policy of host1",
    ).says("correct or delete the policy", ("host1", "ip xfrm policy", "(?s)dport 4789.*action block")),
    "port state": Breakage(
        "host2: bridge link set dev {db_port} state 0", "host2: bridge link set dev {db_port} state 3", "state disabled"
    ),
    "gateway's input": nft("host1", "inet", "input", "ip saddr {web} drop", "host1 drops .*saddr {web} drop", "web {gateway}"),
    "gateway ignores arp": Breakage(
        "host1: ip neigh replace {web} lladdr {web_mac} dev {bridge}\n"  # or else its requests teach web the MAC
        "host1: sysctl -w net.ipv4.conf.all.arp_ignore=8\nweb: ip neigh flush all",
        "host1: sysctl -w net.ipv4.conf.all.arp_ignore=0\nhost1: ip neigh del {web} dev {bridge}", "host1 answers no ARP", OUT,
    ),
    "gateway ignores pings": sysctl("host1", "net.ipv4.icmp_echo_ignore_all", 1, 0, "host1 ignores pings", "web {gateway}"),
    "underlay's arp": Breakage(
        nft("host1", "arp", "input", "arp saddr ip 192.0.2.2 drop", "").script + "\nhost1: ip neigh flush to 192.0.2.2",
        "host1: nft delete table arp site", "host1 drops ARP",
    ),
    "masquerade": nft(
        "host1", "ip", "postrouting", "ip saddr {web} masquerade", "host1 rewrites .*masquerade", kind="nat", priority=0
    ),
    "ipv6 forwarding": sysctl("host1", "net.ipv6.conf.all.forwarding", 0, 1, "forwarding is 0", "web 2001:db8::fe"),
    "port's qdisc": qdisc("host2", "{db_port}", "pfifo limit 0", r"\(tc\) on host2's {db_port}"),
    "vxlan's qdisc": qdisc("host1", "{vxlan}", "blackhole", r"\(tc\) on host1's {vxlan}"),
    "port's filter": Breakage(
        "host1: tc qdisc replace dev {web_port} clsact\nhost1: tc filter add dev {web_port} " + DROP_ALL,
        "host1: tc qdisc del dev {web_port} clsact", "host1's {web_port} .*a filter of qdisc clsact",
    ),
    "rate limit": qdisc("host1", "{vxlan}", "tbf rate 1kbit burst 1600 limit 100", r"\(tc\) on host1's {vxlan}"),
    "forwarding": sysctl("host1", "net.ipv4.ip_forward", 0, 1, "net.ipv4.ip_forward is 0", OUT),
    "uplink's forwarding": sysctl("host1", "net.ipv4.conf.eth0.forwarding", 0, 1, "conf/eth0/forwarding is 0", OUT),
    "exit node": Breakage(EXIT_NODE, NO_POLICY, "table 52, which ip rule 5270 selects", OUT),
    "marked packets": Breakage(
        nft("host1", "ip", "prerouting", "ip saddr {web} meta mark set 7", "").script
        + "\nhost1: ip route add default via 192.0.2.77 table 52\nhost1: ip rule add pref 5270 fwmark 7 lookup 52",
        "host1: nft delete table ip site\n" + NO_POLICY, "via 192.0.2.77 .*ip rule 5270", OUT,
    ),
    "answers from outside": nft("host1", "ip", "forward", "ip daddr {web} drop", "host1 drops packets from 192.0.2.254", OUT),
    "rp_filter": Breakage(
        "host2: ip neigh replace 192.0.2.1 lladdr {host1_mac} dev eth0\nhost1: ip link add eth1 up link eth0 type macvlan\n"
        "host1: ip route add 192.0.2.2 dev eth1 src 192.0.2.1\nhost1: sysctl -w net.ipv4.conf.eth0.rp_filter=1",
        "host1: sysctl -w net.ipv4.conf.eth0.rp_filter=0\nhost1: ip link del eth1\nhost2: ip neigh del 192.0.2.1 dev eth0",
        "host1's reverse path filter",
    ),
    "underlay's qdisc": qdisc("host1", "eth0", "pfifo limit 0", r"\(tc\) on host1's eth0"),
    "underlay's mtu": link("host2", "eth0", "mtu 1400", "mtu 1500", "host2's eth0 has MTU 1400"),
    "legacy bridged": iptables("host2", "iptables-legacy", "filter", "FORWARD -s {web} -j DROP", "host2 drops .*chain FORWARD"),
    "notrack": nft("host1", "ip", "prerouting", "ip saddr {web} notrack", "host1 rewrites .*notrack", OUT, priority=-300),
    "legacy ipv6": iptables("host1", "ip6tables-legacy", "filter", "FORWARD -j DROP", "of ip6tables-legacy", "web 2001:db8::fe"),
    "legacy dnat": iptables(
        "host2", "iptables-legacy", "nat", "PREROUTING -p udp --dport 4789 -j DNAT --to-destination :9999",
        r"host2 rewrites .*\(NAT\).* port 9999", PORT,
    ).says("delete the NAT rule", ("host2", "iptables-legacy -t nat -S", "--to-destination :9999")),
    "route's mtu": Breakage(
        "host1: ip route add 192.0.2.2 dev eth0 mtu lock 1200", "host1: ip route del 192.0.2.2", "route .* sets MTU 1200"
    ),
    "tunnel captures the peers": Breakage(
        "host1: ip link add tun0 up type bridge\nhost1: ip route add 192.0.2.0/24 dev tun0 table 52\n"
        "host1: ip link set tun0 arp off\nhost1: ip rule add pref 5270 lookup 52",
        "host1: ip link del tun0\n" + NO_POLICY, "host1 routes packets for 192.0.2.2 out of tun0 .*ip rule 5270",
    ),
    "snat to an old address": iptables(
        "host1", "iptables-nft", "nat", "POSTROUTING -o eth0 -j SNAT --to-source 192.0.2.77", "host1 rewrites .*192.0.2.77", PORT
    ),
    "host's overlapping subnet": Breakage(
        "host1: ip link add cni0 up type bridge\nhost1: ip address add {web_neighbour}/31 dev cni0",
        "host1: ip link del cni0\nhost1: ip route del {web}", "host1 routes .* cni0, whose subnet .* overlaps", OUT,
    ),
    "underlay down": Breakage(
        "host1: ip link set eth0 down", "host1: ip link set eth0 up\nhost1: ip route add default via 192.0.2.254",
        r"host1's eth0 .* is down",
    ),
    "cable": link("lan", "p1", "down", "up", "host1's eth0 has no carrier").says("check the cable"),
    "dead vpn": DEAD_VPN,
    "lower interface": Breakage(
        "host1: ip link add eth1 type veth peer name p9 netns {lan}\nhost1: ip link add wan link eth1 up type macvlan\n"
        "lan: ip address add 198.51.100.254/24 dev p9\nlan: ip link set p9 up\nhost1: ip address add 198.51.100.1/24 dev wan\n"
        "host1: ip route add 203.0.113.9 via 198.51.100.254",
        "host1: ip link del eth1", "on wan .*wan has no carrier", FAR,
    ).says("connect the lower interfaces", fix="host1: ip link set eth1 up"),
    "stale snat": iptables("host1", "iptables-nft", "nat", STALE_SNAT, "host1 does not have that address: .*192.0.2.77", FAR),
    "stale legacy snat": iptables("host1", "iptables-legacy", "nat", STALE_SNAT, "to 192.0.2.77 .*does not have that", FAR).says(
        "delete the NAT rule", ("host1", "iptables-legacy -t nat -S", "--to-source 192.0.2.77")
    ),
    "snat of running gossip": Breakage(  # NAT rules see only a flow's first packet, so the probes pass no rule
        "host1: iptables-nft -t nat -A POSTROUTING -o eth0 -p udp --dport 7947 -j SNAT --to-source 198.51.100.7\n"
        # Otherwise host2 opens a flow too, and host1's answers in that flow keep their address.
        "host1: nft 'table ip site {{ chain c {{ type filter hook prerouting priority raw; udp dport 7947 notrack; }}; }}'\n"
        f"host1: {FLUSH_CONNTRACK}\nhost1: meshctl ping host2; true",
        f"host1: iptables-nft -t nat -F\nhost1: nft delete table ip site\nhost1: {FLUSH_CONNTRACK}", "host1 rewrites UDP 7947", "ping host2",
    ).says("delete the NAT rule", ("host1", "nft list ruleset", "198.51.100.7")),
    "host's default route": Breakage("host1: ip route del default", HOSTS_ROUTE, "host1 has no route to 203.0.113.9", FAR).says(
        "restore the default route"
    ),
    "host's default gateway": Breakage(
        "host1: ip route replace default via 192.0.2.77", HOSTS_ROUTE, "via 192.0.2.77 .*gateway does not answer", FAR
    ).says("correct the default route"),
    "bridge that overlaps the outside": Breakage(
        "host1: ip link add docker9 up type bridge\nhost1: ip address add 203.0.113.1/24 dev docker9",
        "host1: ip link del docker9", "route 203.0.113.0/24 on docker9", FAR,
    ).says("another subnet, or delete it"),
    "forward policy, traced by a third host": Breakage(
        "host1: iptables-legacy -P FORWARD DROP", "host1: iptables-legacy -P FORWARD ACCEPT", "accepts .*iptables-legacy", OUT
    ).says(
        "add the rules that this command prints", ("host1", "meshctl diff", "iptables-legacy -I FORWARD"), on="host3",
        fix="host1: meshctl diff | grep -o 'iptables-legacy -I [^;]*' | sh -e",
        undo="host1: iptables-legacy -P FORWARD ACCEPT\nhost1: iptables-legacy -F",
    ),
    "uplink's tc filter": diverted("host2", "eth0", "ingress", "dport 4789 0xffff", "diverted by a tc filter on host2's eth0").says(
        "; otherwise "
    ),
}  # fmt: skip

BETWEEN_HOSTS = {
    "closed port": nft("lan", "bridge", "forward", "udp dport 4789 drop", "UDP 4789 from host1 to host2 is lost").says(
        "in the firewalls between the two hosts, in both"
    ),
    "closed port beside harmless rules": Breakage(
        nft("lan", "bridge", "forward", "udp dport 4789 drop", "").script
        + "\nhost1: iptables-nft -t raw -A OUTPUT -p udp --dport 4789 -j NOTRACK"
        + "\nhost1: iptables-nft -t nat -A POSTROUTING -o eth0 -j MASQUERADE",
        "lan: nft delete table bridge site\nhost1: iptables-nft -t raw -F\nhost1: iptables-nft -t nat -F",
        "UDP 4789 from host1 to host2 is lost", command=False,
    ),
    "loss": nft(
        "lan", "bridge", "forward", "ip saddr 192.0.2.1 udp dport 4789 numgen inc mod 3 0 drop",
        "are lost: the network from host1 to host2 loses",
    ).says("look for congestion"),
    "size filter": nft(
        "lan", "bridge", "forward", "udp dport 4789 meta length > 1200 drop", "drops tunnel packets by their size"
    ).says("check the MTU and the firewalls"),
    "nat": NAT_BETWEEN.says("turn NAT off", verdict="arrives at host2 from 192.0.2.99 instead of 192.0.2.1"),
    "silent outside": nft(
        "lan", "ip", "input", "meta l4proto icmp drop", "cause is unknown: .* leave host1 by eth0", OUT
    ).says("starting there with", ("host1", "ping .*", "100% packet loss")),
    "refusal outside": nft("lan", "ip", "input", "tcp dport 80 reject with tcp reset", "192.0.2.254 refuses", OUT + " --port 80").says(
        "check the listeners and rules: ", ("lan", "ss -ltn; nft list ruleset", "(?s):80 .*dport 80 reject")
    ),
    "machine that is off": Breakage(
        "lan: ip address del 192.0.2.50/32 dev br0\nhost1: ip neigh flush to 192.0.2.50", "lan: ip address add 192.0.2.50/32 dev br0",
        "192.0.2.50 does not answer ARP", "web 192.0.2.50",
    ).says("start or connect that machine"),
    "partition": nft(
        "lan", "bridge", "forward", "ip saddr 192.0.2.1 ip daddr 192.0.2.2 drop", "only through a third host"
    ).says("repair the network between"),
    "narrow path": NARROW.says("raise the MTU of the path"),
    "narrow path beside a rate limit": both(NARROW, qdisc("host1", "eth0", "tbf rate 1gbit burst 90000 limit 900000", "")).says(
        "check that the burst exceeds", ("host1", "tc -s [^)]*", r"burst (\d{{5}}b|\d\dKb)"), fix=NARROW.undo
    ),
    "closed tcp port": nft(
        "lan", "bridge", "forward", "ip saddr 192.0.2.1 ip daddr 192.0.2.2 tcp dport 7947 drop",
        "cannot connect to TCP 7947 of host2", "ping host2",
    ).says("in the firewalls on and between"),
    "closed gossip port": nft(
        "lan", "bridge", "forward", "ip saddr 192.0.2.1 ip daddr 192.0.2.2 udp dport 7947 drop", "UDP 7947 from host1 to host2 is lost",
        "ping host2",
    ).says("in both directions"),
}  # fmt: skip

BY_OWN_RULES = {
    "nat, traced by the receiver": NAT_BETWEEN.says(
        "turn NAT off", verdict="meshd on host2 drops .*m_stranger", trace="db web", on="host2", stopped="host1"
    ),
    "legacy notrack": iptables("host1", "iptables-legacy", "raw", "PREROUTING -s {web} -j CT --notrack", "not masqueraded", OUT).says(
        "delete that rule", ("host1", "nft list ruleset; .*", "-j CT --notrack")
    ),
    "peer's address on a network": added("host2", "ip route add 192.0.2.1 dev {bridge}", "looks forged", "ping host2").says(
        "that is used twice", ("host2", "ip address; .*", "192.0.2.1 dev {bridge}")
    ),
}  # fmt: skip
"""Faults that make one of meshd's own rules drop the probes. test_lab_advice_trace.py has more."""

BREAKAGES = IN_CONTAINERS | ON_HOSTS | BETWEEN_HOSTS | BY_OWN_RULES

WARNINGS = {
    "queries on the host": nft("host1", "inet", "prerouting", "udp dport 53 drop", "cannot resolve .*host1 drops", priority=-300),
    "answers on the host": nft("host1", "inet", "output", "udp sport 7953 drop", "cannot resolve .*host1 drops the answers"),
    "queries in the container": nft("web", "inet", "output", "udp dport 53 drop", "web cannot resolve .*web drops its own"),
    "ipv6 alone": nft("host2", "bridge", "forward", "ip6 daddr {db6} drop", "over IPv6, host2 drops"),
    "shaping": qdisc("host1", "eth0", "tbf rate 10mbit burst 30000 limit 300000", "tbf on host1's eth0").says(
        "if the path is slow", ("host1", "tc -s .*", "rate 10Mbit")
    ),
}  # fmt: skip
"""Faults that leave the traced path working."""

REMEDIES = {
    "input": "nft insert rule accept",
    "iptables": "iptables -t -I -j ACCEPT",
    "ip6tables": "ip6tables -t -I",
    "legacy output": "iptables-legacy -t -I",
    "legacy ipv6": "ip6tables-legacy -t -I",
    "rp_filter": "sysctl -w rp_filter=2",
    "subnet route": "ip route add dev",
    "subnet route gone": "ip route add dev",
    "default route": "ip route add default via dev",
    "default gateway": "ip route replace default via dev",
    "blackhole route": "ip route del",
    "route via nobody": "ip route del dev",
    "subnet via nobody": "ip route replace dev",
    "overlapping subnet": "ip route replace dev",
    "source address": "ip route replace dev src",
    "route's mtu": "ip route replace dev mtu",
    "routing rule": "ip rule del pref",
    "exit node": "ip rule add pref to lookup main",
    "own copy of the address": "ip address flush to dev",
    "prefix": "ip address del dev && ip address replace dev",
    "neighbour": "ip neigh del dev",
    "peer's neighbour": "ip neigh del dev",
    "underlay down": "ip link set up",
    "link down": "ip link set up",
    "mac": "ip link set address",
    "noarp": "ip link set arp on",
    "small mtu": "ip link set mtu",
    "port state": "ip link set type bridge stp_state 0 && bridge link set dev state 3",
    "sender's qdisc": "tc qdisc del dev",
    "ipv6 off": "sysctl -w net/ipv6/conf/ /disable_ipv6=0",
    "near ignores pings": "sysctl -w =0",
    "ttl": "sysctl -w net.ipv4.ip_default_ttl=64",
    "hop limit": "sysctl -w hop_limit=64",
    "uplink's forwarding": "sysctl -w =1",
}
"""The fixed words of the command that a breakage's test executes."""
