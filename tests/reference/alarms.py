"""docs/reference/alarms.md: every alarm. Generation fails unless the descriptions below cover exactly the alarms that the
daemon's source declares, and each alarm has a test of its advice."""

import re
from pathlib import Path

from tests.offered import daemon
from tests.reference.markdown import code, document, table

INTRODUCTION = """
An alarm is a problem that a host's daemon reports until it ends. `meshctl status` prints each active alarm with its advice, and
`meshctl doctor --all` does so for all hosts. Follow that advice, which is specific to your case.

In scripts and alerts, use an alarm's code, because the text may change. The code is the label `kind` of the [metric](metrics.md)
`meshd_alarm`. Most alarms are also announced as they begin, with the code in the field `alarm` of an [event](events.md) and in the field `kind` of the daemon's log.

The last column has the name of the check under which `doctor` lists the alarm. That is a warning, unless the column says `fail`.
"""

ALARMS = {
    "This host": {
        "cloned": "Another daemon runs with this host's identity, because one disk is a copy of the other. This host allocates no addresses meanwhile.",
        "cloned-image": "The state on this disk came from another machine, so this host has taken a new identity.",
        "conntrack-full": "The kernel's conntrack table is full, so new connections are dropped.",
        "exposed-secrets": "Other users can open the keyring or the identity file.",
        "forgotten": "A peer says that this host was forgotten. It allocates no addresses, and stops once all peers confirm that.",
        "kernel-option": "The kernel lacks an [option](kernel.md) that a feature needs.",
        "metrics": "The port for Prometheus metrics cannot be used.",
        "neighbours": "The kernel's neighbour tables are too small for the cluster's hosts and endpoints.",
        "nft-version": "The program `nft` is missing or unusable, so meshd cannot load firewall rules.",
        "restart-needed": "A reload found changed settings that take effect only after a restart.",
    },
    "Stored state": {
        "adopted": "Lost records were rebuilt from the kernel's state, and their networks or endpoints have no names yet.",
        "adopting": "This host is rebuilding lost records of running containers, and adds no endpoints meanwhile.",
        "change-replaced": "A change made on this host lost to a concurrent change on another host.",
        "cut-off": "Containers have lost their network, because their endpoint or network was removed, or another endpoint has their address.",
        "disk": "The state cannot be written to disk.",
        "rolled-back": "This host's state is older than what its peers know, as after a restore. It allocates no addresses until it has synced.",
        "state-restored": "The state on disk was replaced by the copy that meshd keeps until a reboot. Nothing was lost.",
        "unknown-networks": "Containers run on networks or subnets that no host has a record of. Their traffic continues.",
    },
    "Membership": {
        "alone": "This host reaches none of the other members.",
        "invitation": "The cluster does not admit this host, or no seed has answered its request to join.",
        "namesakes": "Several hosts have the same name.",
        "nat-refused": "This host is behind NAT and cannot join, because a member's version is too old for that.",
        "old-version": "A member's version is too old to be safe, so this host refuses new policy, service changes and address transfers.",
        "operators": "Hosts trust different operator keys, so `expel` is refused.",
        "replaced-hosts": "A new host has taken the place of a failed one, which still owns addresses.",
        "seeds": "A seed's name does not resolve to an address that this host can use.",
        "takeover-waits": "A forgotten host's addresses cannot be used yet, because their takeover waits for other hosts.",
        "unanswered-seeds": "This host has not met a peer yet, and none of its seeds answers.",
    },
    "Hosts' addresses": {
        "address-families": "This host cannot reach the hosts whose addresses are in the other IP family.",
        "not-listening": "meshd cannot listen on one of this host's addresses, so some hosts cannot reach it.",
        "shared-address": "Several hosts have the same address.",
        "translated-address": "NAT changes the addresses of packets between hosts.",
        "two-networks": "A peer's address is on another of this host's networks than its own, so overlay traffic uses both.",
        "underlay": "Peers cannot reach this host, because its address is missing or its interface is down.",
    },
    "Paths between hosts": {
        "broken-path": "No container traffic passes from one host to another, although their daemons reach each other.",
        "checksum-offload": "Overlay packets leave an interface with wrong checksums, so TCP and UDP traffic is dropped.",
        "cut-link": "This host reaches a peer only through other hosts, which relay no container traffic. It is a failure if they share a network.",
        "mtu-mismatch": "A path or an interface carries smaller packets than a network needs.",
        "no-path": "This host has neither a direct nor a relayed path to a peer.",
        "no-tcp": "Gossip with a peer works over UDP, but TCP connections fail, so large updates and queries are lost.",
        "plain-overlay": "An overlay without encryption does not reach a host, because only encrypted networks cross NAT and relays.",
        "send-errors": "The kernel refuses to send gossip to a member or a seed.",
        "tcp-only": "A peer answers over TCP, but not over UDP.",
    },
    "Encryption": {
        "clear-text": "An overlay's traffic crosses the internet in clear text.",
        "encryption-barrier": "A barrier that keeps encrypted networks from sending clear text is missing, or cannot be checked.",
        "encryption-unconfirmed": "Not all hosts have confirmed that they encrypt a network.",
        "public-host-excluded": "An overlay is not encrypted, so it carries no traffic to or from a host with a public address.",
        "tunnel-blocked": "Gossip reaches a peer, but WireGuard does not.",
        "tunnel-down": "WireGuard cannot be set up on this host, or cannot connect two hosts behind NAT.",
    },
    "Networks and endpoints": {
        "broken-endpoint": "A container's interface is broken or no longer has its configuration.",
        "container-routes": "A network has moved to another subnet, but running containers have outdated routes.",
        "no-bridge": "The default network `bridge` cannot be created on this host.",
        "not-forwarding": "IP forwarding is off, so endpoints cannot reach external hosts.",
        "parent-gone": "The parent interface of macvlan or ipvlan endpoints has disappeared, and their devices with it.",
        "quarantine": "Old or cloned state made a host give the same addresses to two hosts. These addresses are no longer allocated.",
        "rival-lan-networks": "Two LAN networks allocate the same addresses.",
        "rival-networks": "Two networks share a VNI or a subnet, so no host can use both.",
        "router-advertisements": "An interface ignores router advertisements because this host forwards IPv6, so its learned routes and addresses expire.",
        "subnet-diverted": "A routing rule, such as a VPN's, keeps this host's packets from a network's subnet.",
        "subnet-overlap": "A route of this host overlaps a network's subnet.",
        "twin-networks": "Two networks have the same name, and cannot be merged.",
        "withdrawn-networks": "A network or subnet was withdrawn, because the host that created it was expelled or is not admitted.",
    },
    "LAN bridges": {
        "bridge-port": "An interface is missing from its bridge, and meshd cannot put it back.",
        "bridge-revert": "An unconfirmed change of a bridge's ports was not fully rolled back.",
        "bridge-unconfirmed": "An interface will be removed from its bridge unless you confirm the change.",
    },
    "Other programs": {
        "client-port-blocked": "This host's firewall blocks the UDP port of a WireGuard client.",
        "flowtable": "Another firewall offloads containers' connections to a flowtable, where they hang.",
        "forward-chain": "Another firewall drops containers' traffic, for example because it restricts outgoing traffic.",
        "kernel-fight": "Another program keeps changing meshd's kernel configuration.",
        "networkd": "systemd-networkd manages one of meshd's devices, which can disconnect containers.",
        "port-blocked": "Another firewall blocks a published port.",
        "relay-blocked": "Another firewall blocks the packets that this host relays.",
        "shadowed-sockets": "A published port takes the traffic of another program's socket.",
    },
    "Names": {
        "dead-resolvers": "This host's resolvers fail, so containers cannot resolve outside names.",
        "names": "meshd's name server does not get containers' queries, so they cannot find each other by name.",
    },
    "Services": {
        "feeds-port": "The port for the feeds cannot be used.",
        "https-conflict": "Two services claim the same HTTPS host name.",
        "lan-address": "A service's LAN address does not work.",
        "lost-backends": "Some of a service's backends are down or unstable.",
        "no-backends": "A service has no ready backend.",
        "port-host-unknown": "A published port names a host that is not a member, as after a rename.",
        "reply-route": "meshd cannot add routing rules in a backend, whose replies may then leave through another network.",
        "service-address-changed": "A service changed its address, because two hosts created it while they could not reach each other.",
        "service-label": "A container's label that declares a service is not applied.",
        "service-port-taken": "Two services, or a service and a container, publish the same port, and only one gets its traffic.",
    },
    "Policy": {
        "policy-barrier": "The kernel refuses meshd's tc filters, so a flush of the nftables ruleset would open endpoints.",
        "policy-flows-full": "Isolated endpoints have more flows than this host can track, so some are forgotten early or dropped.",
        "policy-forwarding": "An endpoint that may forward packets can evade its network's policy.",
        "policy-internal-domain": "Calls are denied because a `domain:` rule's name has an internal address.",
        "policy-lost": "A network's policy records are lost. Running endpoints keep their rules, but new ones are not isolated.",
        "policy-refused": "This host's kernel refuses the policy's rules.",
    },
    "Docker and Compose": {
        "address-changed": "Containers could not keep their addresses across a restart.",
        "compose-networks": "Docker has created a separate network for one Compose project on several hosts, and they are not connected.",
        "compose-projects": "Several Compose projects claim the same name on a network.",
        "compose-second-copy": "A service runs on a host that does not have its data.",
        "compose-volumes": "A Compose service with a volume runs on several hosts, so its callers may get different data.",
        "container-crashed": "A container on any host has crashed, or keeps crashing.",
        "docker-dns": "Containers' DNS queries do not reach meshd.",
        "docker-down": "Docker is not running on a host, so that host's containers are down.",
        "docker-hung": "Docker accepts connections, but does not answer.",
        "docker-labels": "A container has a label that meshd cannot use.",
        "docker-names": "meshd cannot get containers' names and labels from Docker.",
        "docker-sync": "Docker's networks do not match the cluster's.",
        "no-docker": "The socket of meshd's Docker plugin cannot be served.",
    },
    "Kubernetes": {
        "networkpolicy-faulty": "NetworkPolicy is not enforced as written on this node.",
        "networkpolicy-missing": "Other nodes enforce NetworkPolicy but this one does not, so it starts no pods.",
        "networkpolicy-stale": "This node gets no updates from the API server, so new pods cannot start.",
    },
    "Virtual machines": {
        "guest-copy": "A guest has a copy with the same MAC, and other hosts reach only one of the two.",
        "guest-cut-off": "A guest's tap cannot be connected to its network.",
        "guest-dhcp": "Guests get no answer to their DHCP requests.",
        "guest-migration": "A migration has left a guest without its network.",
        "guest-mtu": "A guest sends packets that are too large for its network.",
        "guest-source": "A guest sends only from a wrong MAC or address, so meshd drops its packets.",
    },
    "WireGuard clients": {
        "client-down": "This host cannot serve a client.",
        "client-in-retired-subnet": "A client's address is in a retired subnet, so it may not reach the containers that have moved.",
        "client-restored": "A client comes from a backup of this host's state, and may have been removed since.",
    },
}
"""Section -> code -> its meaning."""


def page() -> str:
    kinds = daemon.alarm_kinds()
    described = {each for section in ALARMS.values() for each in section}
    if wrong := described ^ kinds.keys():
        raise LookupError(f"ALARMS in tests/reference/alarms.py differs from the source: {sorted(wrong)}")
    if untested := described - _codes_with_a_test_of_their_advice():
        raise LookupError(f"no test has the mark `remedy` for these alarms: {sorted(untested)}")
    blocks = []
    for title, section in ALARMS.items():
        rows = [
            (code(each), meaning, kinds[each].check + (", `fail`" if kinds[each].fatal else ""))
            for each, meaning in section.items()
        ]
        blocks += [f"## {title}", table(("Code", "Meaning", "In `doctor`"), rows)]
    return document("Alarms reference", "tests/reference/alarms.py", INTRODUCTION, *blocks)


def _codes_with_a_test_of_their_advice() -> set[str]:
    return {
        each
        for path in Path(__file__).parents[1].rglob("test_*.py")
        for arguments in re.findall(r"[@.]remedy\(([^)]*)\)", path.read_text())
        for each in re.findall(r'"([^"]+)"', arguments)
    }
