"""Reads a namespace's network configuration with iproute2, as lines that can be compared over time.

The lines omit nftables, the entries that the kernel learns, and the values that differ when a device is recreated.
"""

import json
import subprocess

from meshctl.errors import Failed
from meshctl.lab import wires
from meshctl.lab.host import wait_for

LINK_SETTINGS = {
    "mtu", "master", "ifalias", "stp_state", "mcast_snooping", "id", "local", "port", "ttl", "mode", "learning", "flood",
    "mcast_flood", "bcast_flood", "neigh_suppress", "hairpin", "isolated", "locked",
}  # fmt: skip
LISTINGS = r"""
ip -o address | grep -v ' fe80:' | awk '{print "address", $4, "dev", $2}'
for v in 4 6; do
  ip -$v rule | sed "s/^/rule$v /"
  ip -o -$v route show table all | grep -Ev '^(multicast|anycast|broadcast|(local )?fe80:)' | sed 's/^/route /'
done
ip nexthop | sed 's/^/nexthop /'
{ ip neighbour show nud all | grep -E 'extern_learn|PERMANENT'; ip neighbour show proxy; } | sed 's/^/neighbour /'
bridge fdb | grep -E 'extern_learn|static| dst ' | sed 's/^/fdb /'
for dev in $(tc qdisc | awk '$2 == "clsact" {print $5}'); do
  for hook in ingress egress; do
    tc filter show dev $dev $hook | awk -v at="$dev $hook" '/ handle / {print "filter dev", at, "pref", $5}'
  done
done
cd /proc/sys/net
grep . ipv4/conf/m[os]*[0-9a-f]/{rp_filter,arp_ignore,arp_announce,accept_local,src_valid_mark,route_localnet,send_redirects} \
  ipv?/conf/{all,mo*}/forwarding ipv6/conf/m*/disable_ipv6 | grep -v resolved
"""


def read(ns):
    def run(*command):
        argv = [*wires.netns_prefix(ns), *command]
        return subprocess.run(argv, capture_output=True, text=True, check=False).stdout

    lines = {" ".join(line.split()) for line in run("bash", "-c", LISTINGS).splitlines()}
    for link in json.loads(run("ip", "-json", "-details", "link")):
        info, name = link.get("linkinfo", {}), link["ifname"]
        port = {key: value for key, value in info.get("info_slave_data", {}).items() if key != "id"}
        for part, settings in (("link", link), ("kind", info.get("info_data", {})), ("port", port)):
            lines |= {f"{part} {name} {key} {settings[key]}" for key in LINK_SETTINGS & settings.keys()}
        lines.add(f"link {name} {'up' if 'UP' in link['flags'] else 'down'}")
    return lines


def changes(ns, before):
    """Return the lines that were lost (-) or gained (+)."""
    return sorted(f"{'-' if line in before else '+'} {line}" for line in read(ns) ^ before)


def wait_restored(ns, before, seconds):
    try:
        wait_for("the former kernel state", seconds, lambda: not changes(ns, before))
    except Failed as error:
        raise AssertionError("\n".join(changes(ns, before))) from error
