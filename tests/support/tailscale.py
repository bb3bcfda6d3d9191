"""A stand-in for Tailscale, which neither Debian nor conda-forge packages.

The firewall and routing rules are written from the source of version 1.103 (util/linuxfw and wgengine/router), for
its default iptables mode. A veth takes the place of the tunnel device.
"""

from meshctl.lab import wires

DEVICE = "tailscale0"
MASK, FORWARDED, BYPASS = 0xFF0000, 0x40000, 0x80000
PEER = 254

_RULES = f"""
$iptables -N ts-input
$iptables -N ts-forward
$iptables -t nat -N ts-postrouting
$iptables -I INPUT -j ts-input
$iptables -I FORWARD -j ts-forward
$iptables -t nat -I POSTROUTING -j ts-postrouting
$iptables -A ts-input -i lo -s $own -j ACCEPT
$iptables -A ts-input -i {DEVICE} -j ACCEPT
[ $version = 6 ] || $iptables -A ts-input ! -i {DEVICE} -s 100.64.0.0/10 -j DROP
$iptables -A ts-forward -i {DEVICE} -j MARK --set-mark {FORWARDED}/{MASK}
$iptables -A ts-forward -m mark --mark {FORWARDED}/{MASK} -j ACCEPT
[ $version = 6 ] || $iptables -A ts-forward -o {DEVICE} -s 100.64.0.0/10 -j DROP
$iptables -A ts-forward -o {DEVICE} -j ACCEPT
$iptables -t nat -A ts-postrouting -m mark --mark {FORWARDED}/{MASK} -j MASQUERADE
$iptables -t mangle -I PREROUTING -m conntrack --ctstate ESTABLISHED,RELATED -m connmark ! --mark 0/{MASK} \\
  -j CONNMARK --restore-mark --mask {MASK}
$iptables -t mangle -I OUTPUT -m conntrack --ctstate NEW -m mark ! --mark 0/{MASK} \\
  -j CONNMARK --save-mark --mask {MASK}
ip -$version rule add pref 5210 fwmark {BYPASS}/{MASK} lookup main
ip -$version rule add pref 5230 fwmark {BYPASS}/{MASK} lookup default
ip -$version rule add pref 5250 fwmark {BYPASS}/{MASK} unreachable
ip -$version rule add pref 5270 lookup 52
ip address add $own dev {DEVICE} nodad
ip route add $peer dev {DEVICE} table 52
"""


def addresses(number):
    """Return the IPv4 and IPv6 address of a machine on the tailnet."""
    return f"100.64.0.{number}", f"fd7a:115c:a1e0::{number:x}"


def setup_scripts(number):
    """Yield the shell scripts that add a machine's rules, addresses and routes, one for each IP version."""
    for family, iptables in enumerate(("iptables-nft", "ip6tables-nft")):
        ends = f"own={addresses(number)[family]} peer={addresses(PEER)[family]}"
        yield f"iptables={iptables} version={(4, 6)[family]} {ends}{_RULES}"


def connect(lab, router):
    """Put a lab's hosts and one more machine on a tailnet, and return that machine's namespace.

    The machine uses the host ``router`` as its subnet router and exit node.
    """
    peer, (v4, v6) = lab.container("tailnet"), addresses(PEER)
    wires.batch(peer, [
        "link add br0 up type bridge mcast_snooping 0",
        f"address add {v4}/24 dev br0",
        f"address add {v6}/64 dev br0 nodad",
        *(f"route add default via {ip}" for ip in addresses(router.number)),
    ])  # fmt: skip
    for host in lab.hosts:
        wires.batch(
            peer, [f"link add {host.name} up master br0 type veth peer name {DEVICE} netns {host.ns}"]
        )
        wires.set_sysctls(
            host.ns, {"ipv4/conf/all/src_valid_mark": "1", f"ipv6/conf/{DEVICE}/accept_dad": "0"}
        )
        wires.batch(host.ns, [f"link set {DEVICE} up"])
        for script in setup_scripts(host.number):
            done = host.run("sh", "-ec", script)
            assert done.returncode == 0, done.stderr
    return peer
