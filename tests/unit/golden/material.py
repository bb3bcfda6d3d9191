"""One example of everything that meshd writes to a disk or to the network, with fixed values: what the golden vectors
in the folders beside this file hold.

An example that a folder holds never changes again: a host of that version wrote it, and must be understood for as long
as such hosts may run. What is new is added under a name of its own, and `python -m tests.unit.golden.make` writes the
vector for it.
"""

import itertools

from meshd.core.wire.key_exchange import KeyRequest, VersionedKey
from meshd.core.wire.keys import Keyring, RingKey
from meshd.core.wire.seal import Sealer
from meshd.messages import (
    Ack,
    Announce,
    BlockAnswer,
    BlockAsk,
    Buckets,
    Challenge,
    DirectAck,
    DirectOffer,
    DirectProbe,
    Done,
    Held,
    Hold,
    IndirectAck,
    Message,
    MtuAck,
    MtuProbe,
    Nack,
    News,
    PathAnswer,
    PathAsk,
    Ping,
    PingReq,
    Query,
    Reply,
    Response,
    Restarting,
    RowsAsk,
    RowsTold,
    Stamp,
    Stamps,
    StreamPing,
    StreamPong,
    SubnetAsk,
    Suspect,
    SyncOpen,
    View,
    Want,
)
from meshd.model import (
    NO_PARENT,
    Admission,
    AppliedObject,
    Attachment,
    Bridge,
    BridgePort,
    Client,
    ClientRemoval,
    Confirmed,
    ContainerRef,
    Crash,
    Crashes,
    DataLocation,
    DnsRecord,
    DockerNetwork,
    Endpoint,
    Forgotten,
    FormerAddress,
    Grant,
    GuestAddress,
    HostFacts,
    Invitation,
    Isolation,
    Item,
    Key,
    Kind,
    LanClaim,
    LanClaims,
    LostAddress,
    MemberFacts,
    Network,
    Noticed,
    Rank,
    RecordedMount,
    Released,
    Removed,
    Replaced,
    RingKeyFacts,
    Roll,
    Route,
    Rule,
    RuleHistory,
    Service,
    Subnet,
    Takeover,
    Unchecked,
    Version,
    WaitingGuest,
    Withheld,
)

A, B, NET, END, SESSION = (bytes([n]) * 16 for n in (0xA0, 0xB0, 0xC0, 0xD0, 0xE0))
DIGEST = bytes(range(16))
V4, V6, MAC = bytes((10, 128, 0, 5)), bytes.fromhex("fd00000000000000000000000000a005"), b"\x02\0\0\0\0\5"

FACTS = MemberFacts("host1", bytes((192, 0, 2, 1)), 7947, SESSION, "0.1.0")
NETWORK = Network(
    "blue", "overlay", (Subnet("10.128.0.0/20", "10.128.0.1"), Subnet("fd00::/64", "fd00::1")), 4097, 1450, True, A,
    1_790_000_000_000, ("10.128.1.0/24",), ("10.128.1.9",), {"default-route": "no"}, {"team": "x"}, False, True, True,
)  # fmt: skip
ENDPOINT = Endpoint(
    NET, A, "web", 5, (V4, V6), MAC, "eth0", ("www",), ("192.0.2.1:8080:80/tcp",), 1_790_000_000_001
)
GRANT = Grant(NET, 2048, 1024, B, A, b"\xf0" * 16)
ROLL = Roll(END, SESSION, A, B + b"\xaa" * 24, b"\xab" * 12, b"\xa4" * 64)
CONTAINER = ContainerRef("docker", "c0ffee" * 10, "web", True, True)
SEEN = ((7, 9, A), (7, 8, B), (7, 2, b""))
RULE = Rule(NET, "app=web", "db", ("5432/tcp", "53/udp"), b"\xa9" * 96)
ISOLATION = Isolation(NET, "app=db", True, True, ((B, 2),), b"\xa9" * 96)

ITEMS: dict[str, Item] = {
    "member": Item(Kind.MEMBER, A, Version(1_790_000_000_000, Rank.ALIVE, SESSION), FACTS),
    "member-left": Item(Kind.MEMBER, B, Version(1_790_000_000_000, Rank.LEFT, SESSION), FACTS),
    "host": Item(
        Kind.HOST, A, Version(0, 1_790_000_000_002, A),
        HostFacts("host1", bytes((192, 0, 2, 1)), 4789, 1500, 17, ("192.0.2.0/24",)),
    ),
    "host-card": Item(
        Kind.HOST, B, Version(0, 1_790_000_000_002, B),
        HostFacts("host2", bytes((192, 0, 2, 2)), 4789, 1500, 17, ("192.0.2.0/24",), True, "eth1"),
    ),
    "host-hardware": Item(
        Kind.HOST, SESSION, Version(0, 1_790_000_000_002, SESSION),
        HostFacts("host3", bytes((192, 0, 2, 3)), 4789, 1500, 17, (), False, "eth1", MAC),
    ),
    "member-key": Item(
        Kind.MEMBER, SESSION, Version(1_790_000_000_000, Rank.ALIVE, SESSION),
        MemberFacts("host3", bytes((192, 0, 2, 3)), 7947, SESSION, "0.2.0", b"\xa1" * 32),
    ),
    "host-keys": Item(
        Kind.HOST, NET, Version(0, 1_790_000_000_002, NET),
        HostFacts("host4", bytes((192, 0, 2, 4)), 4789, 1500, 17, (), False, "eth1", MAC, b"\xa2" * 32, b"\xa3" * 32),
    ),
    "host-tunnel": Item(
        Kind.HOST, END, Version(0, 1_790_000_000_002, END),
        HostFacts("host5", bytes((192, 0, 2, 5)), 4789, 1500, 17, (), False, "eth1", MAC, b"", b"\xa3" * 32, 17947),
    ),
    "host-addresses": Item(
        Kind.HOST, b"\xad" * 16, Version(0, 1_790_000_000_002, b"\xad" * 16),
        HostFacts("host6", bytes((10, 0, 0, 6)), 4789, 1500, addresses=(bytes((192, 0, 2, 6)),)),
    ),
    "host-nic-addresses": Item(
        Kind.HOST, b"\xae" * 16, Version(0, 1_790_000_000_002, b"\xae" * 16),
        HostFacts("host7", bytes((10, 0, 0, 7)), 4789, 1500, nic_addresses=(bytes((10, 1, 0, 7)),)),
    ),
    "host-lost-address": Item(
        Kind.HOST, b"\xaf" * 16, Version(0, 1_790_000_000_002, b"\xaf" * 16),
        HostFacts("host8", bytes((10, 0, 0, 100)), 4789, 1500, lost_address=bytes((10, 0, 0, 8))),
    ),
    "host-avoids-clear-text": Item(
        Kind.HOST, b"\xb1" * 16, Version(0, 1_790_000_000_003, b"\xb1" * 16),
        HostFacts("host9", bytes((10, 0, 0, 101)), 4789, 1500, avoids_clear_text=True),
    ),
    "host-enforces-pod-policy": Item(
        Kind.HOST, b"\xb5" * 16, Version(0, 1_790_000_000_004, b"\xb5" * 16),
        HostFacts("host10", bytes((10, 0, 0, 102)), 4789, 1500, enforces_pod_policy=True),
    ),
    "network-encrypted-in-use": Item(
        Kind.NETWORK, b"\xb2" * 16, Version(0, 4_294_443_008, A),
        Network("vault", "overlay", (), options={"encrypted": "yes"}, clear_text="ending", oversized=True),
    ),
    "network-retired": Item(
        Kind.NETWORK, b"\xb7" * 16, Version(0, 9, A),
        Network("moved", "overlay", (Subnet("10.1.0.0/24", "10.1.0.1"),), retired=(Subnet("10.1.0.0/24", "10.1.0.1"),)),
    ),
    "service-moved": Item(
        Kind.SERVICE, b"\xb8" * 16, Version(7, 1, A), Service(NET, "shop", 9, (V4,), A, former_index=7, former_ips=(V6,), former_creator=B, former_grant=A)
    ),
    "network": Item(Kind.NETWORK, NET, Version(0, 3, A), NETWORK),
    "network-removed": Item(Kind.NETWORK, B, Version(0, 4, A), Removed("green"), dead=True),
    "network-merged": Item(Kind.NETWORK, b"m" * 16, Version(0, 5, A), Removed("green", into=A), dead=True),
    "endpoint": Item(Kind.ENDPOINT, END, Version(1_790_000_000_001, 1, A), ENDPOINT, origin=A, seq=18),
    "endpoint-released": Item(
        Kind.ENDPOINT, B, Version(1_790_000_000_001, 2, A), Released(NET, 6), dead=True, origin=A, seq=19
    ),
    "endpoint-apart": Item(
        Kind.ENDPOINT, SESSION, Version(1_790_000_000_001, 1, A),
        Endpoint(NET, A, "db", 5, (V4, V6), MAC, "eth0", (), (), 1_790_000_000_001, (5, 1 << 62 | 7)), origin=A, seq=20,
    ),
    "endpoint-next-hops": Item(
        Kind.ENDPOINT, SESSION, Version(1_790_000_000_001, 1, A),
        Endpoint(NET, A, "db", 5, (V4, V6), MAC, "eth0", next_hops=("192.0.2.1/24", "2001:db8::1/64")), origin=A, seq=20,
    ),
    "endpoint-apart-released": Item(
        Kind.ENDPOINT, NET, Version(1_790_000_000_001, 2, A), Released(NET, 1 << 62 | 7), dead=True, origin=A, seq=21
    ),
    "deed": Item(Kind.GRANT, b"\xf1" * 16, Version(0, 0, bytes(16)), GRANT),
    "deed-genesis": Item(
        Kind.GRANT, b"\xf0" * 16, Version(0, 0, bytes(16)), Grant(NET, 0, 4096, A, A, NO_PARENT, (B, SESSION))
    ),
    "record": Item(Kind.RECORD, b"\x2a" * 16, Version(0, 0, A), DnsRecord(name="printer.lan", ip=bytes((192, 0, 2, 9)))),
    "service": Item(
        Kind.SERVICE, b"\x2c" * 16, Version(1 << 32 | 7, 2, B),
        Service(NET, "web", 5, (V4, V6), A, b"\xf1" * 16, 1_790_000_000_004, ("80:8000/tcp",), ("app=web",), ("8080:80/tcp",), "http:/ready", True),
    ),
    "service-https": Item(
        Kind.SERVICE, b"\x2e" * 16, Version(7, 0, A), Service(NET, "shop", 6, (V4,), A, ports=("80:80/tcp",), https=("shop.example.com",))
    ),
    "service-declared": Item(
        Kind.SERVICE, b"\x3a" * 16, Version(7, 0, A), Service(NET, "cart", 7, (V4,), A, ports=("80:80/tcp",), label="cart 80:80/tcp", owner="shop/web")
    ),
    "service-spread": Item(
        Kind.SERVICE, b"\x7c" * 16, Version(7, 0, A), Service(NET, "rtp", 9, (V4,), A, ports=("90-99:90-99/udp",), published=("192.0.2.0/24:90-99:90-99/udp",), spread=True)
    ),
    "service-lan": Item(
        Kind.SERVICE, b"\x9a" * 16, Version(7, 0, A), Service(NET, "door", 9, (V4,), A, published=("80:80/tcp",), lan_addresses=("192.0.2.50", "2001:db8::50"))
    ),
    "service-everywhere": Item(
        Kind.SERVICE, b"\x9b" * 16, Version(7, 0, A), Service(NET, "front", 9, (V4,), A, published=("80:80/tcp",), everywhere=("80:80/tcp",))
    ),
    "withheld": Item(Kind.WITHHELD, A, Version(0, 1, A), Withheld(b"marks1marks2")),
    "lan-claims": Item(
        Kind.LAN_CLAIMS, A, Version(0, 9, A), LanClaims((LanClaim(V4, b"holder", 2, True, False, True, False, 7, B), LanClaim(V6, answer=b"answer", unanswered=True, trouble="why")))
    ),
    "data-location": Item(Kind.DATA_LOCATION, b"\x9d" * 16, Version(5, 1, A), DataLocation("shop", "db", B, "host2", b"\2" * 6, (RecordedMount("/data", "./db", "/opt/shop/db", 3, 4, True, "a", True),), "/opt/shop", b"p" * 96)),
    "applied": Item(Kind.APPLIED, b"\xa7" * 16, Version(0, 7, A), AppliedObject("shop", "service", "web", ("/srv/mesh.toml", ""), B)),
    "guest-address": Item(Kind.GUEST_ADDRESS, b"\xa9" * 16, Version(5, 0, A), GuestAddress(NET, (V4,), "52:54:00:00:00:01 vm1")),
    "applied-removed": Item(Kind.APPLIED, b"\xa8" * 16, Version(0, 8, A), AppliedObject("", "dns", "nas", ()), dead=True),
    "data-location-removed": Item(Kind.DATA_LOCATION, b"\x9e" * 16, Version(6, 0, A), DataLocation("shop", "db", B, "host2", b"", ()), dead=True),
    "crashes": Item(Kind.CRASHES, A, Version(0, 9, A), Crashes((Crash("d" * 64, "db", "exit code 1", 5), Crash("a" * 64, "api", "exit code 2", 0, 20, True, "shop/api")), ("shop/web",))),
    "client-removal": Item(Kind.CLIENT_REMOVAL, b"\x7d" * 16, Version(0, 0, A), ClientRemoval(NET)),
    "service-seen": Item(Kind.SERVICE, b"\x8a" * 16, Version(7, 9, A), Service(NET, "till", 8, (V4,), A, seen=SEEN)),
    "record-seen": Item(Kind.RECORD, b"\x8b" * 16, Version(7, 9, A), DnsRecord("nas.lan", V4, seen=SEEN)),
    "rule-seen": Item(Kind.RULE, b"\x8c" * 16, Version(7, 9, A), Rule(NET, "*", "db", seen=SEEN)),
    "rule-history": Item(Kind.RULE_HISTORY, b"\x8c" * 16, Version(7, 9, A), RuleHistory(SEEN)),
    "isolation-seen": Item(Kind.ISOLATION, b"\x8d" * 16, Version(7, 9, A), Isolation(NET, "*", seen=SEEN)),
    "network-seen": Item(Kind.NETWORK, b"\x8e" * 16, Version(7, 9, A), Network("red", "overlay", (), seen=SEEN)),
    "network-removed-seen": Item(Kind.NETWORK, b"\x8f" * 16, Version(7, 9, A), Removed("red", seen=SEEN), dead=True),
    "service-manual": Item(Kind.SERVICE, b"\x3b" * 16, Version(7, 0, A), Service(NET, "till", 8, (V4,), A, ports=("80:80/tcp",), manual=True)),
    "endpoint-check-details": Item(
        Kind.ENDPOINT, b"\x6c" * 16, Version(1, 1, A), Endpoint(NET, A, "busy", 9, (V4,), MAC, "eth", check_details=("web slow failing",), link="down"), origin=A, seq=24
    ),
    "endpoint-pod": Item(
        Kind.ENDPOINT, b"\x7d" * 16, Version(1, 1, A), Endpoint(NET, A, "db-0.shop.pod", 9, (V4,), MAC, "eth0", pod_uid="6f1c2a9e"), origin=A, seq=25
    ),
    "endpoint-admits-clients": Item(
        Kind.ENDPOINT, b"\xc9" * 16, Version(1, 1, A), Endpoint(NET, A, "host1", 9, (V4,), MAC, "mox", admits_clients=True), origin=A, seq=27
    ),
    "endpoint-volume": Item(
        Kind.ENDPOINT, b"\xb7" * 16, Version(1, 1, A), Endpoint(NET, A, "shop-db-1", 9, (V4,), MAC, "eth", volume="/data"), origin=A, seq=26
    ),
    "endpoint-declares": Item(
        Kind.ENDPOINT, b"\x3c" * 16, Version(1, 1, A), Endpoint(NET, A, "cart", 9, (V4,), MAC, "eth", declares="cart 80:80/tcp"), origin=A, seq=23
    ),
    "service-removed": Item(
        Kind.SERVICE, b"\x2d" * 16, Version(7, 1 << 62, B), Service(NET, "db", 5, (V4,), A, b"\xf1" * 16), dead=True
    ),
    "record-removed": Item(Kind.RECORD, b"\x2b" * 16, Version(0, 1, A), DnsRecord(name="nas.lan", ip=bytes((192, 0, 2, 8))), dead=True),
    "rule": Item(Kind.RULE, END, Version(0, 0, A), RULE),
    "rule-removed": Item(Kind.RULE, B, Version(0, 1, A), RULE, dead=True),
    "isolation-rejecting": Item(Kind.ISOLATION, END, Version(0, 1, A), Isolation(NET, "*", reject=True)),
    "isolation": Item(Kind.ISOLATION, END, Version(0, 0, A), Isolation(NET, "*")),
    "isolation-removed": Item(Kind.ISOLATION, B, Version(0, 1, A), ISOLATION, dead=True),
    "forgotten": Item(Kind.FORGOTTEN, B, Version(0, 1_790_000_000_003, A), Forgotten("host2", "host1", 1_790_000_000_003)),
    "expelled": Item(
        Kind.FORGOTTEN, A, Version(0, 1_790_000_000_003, B), Forgotten("host1", "host2", 1_790_000_000_003, 1, b"\xa4" * 64)
    ),
    "ring-key": Item(
        Kind.RING_KEY, bytes(16), Version(1, 1_790_000_000_003, B),
        RingKeyFacts(0x3F2A, b"\xa5" * 8, b"\xa6" * 8, A, b"\xa4" * 64),
    ),
    "roll": Item(Kind.ROLL, NET, Version(0, 0, B), ROLL),
    "admission": Item(
        Kind.ADMISSION, A, Version(3, 5, B), Admission(b"\xa1" * 32, b"\xa8" * 32, B,
        1_790_000_000_005, "1a2b3c4d", b"\xa9" * 104)
    ),
    "member-signer": Item(
        Kind.MEMBER, END, Version(1_790_000_000_000, Rank.ALIVE, SESSION),
        MemberFacts("host5", bytes((192, 0, 2, 5)), 7947, SESSION, "0.2.0", b"\xa1" * 32, b"\xa8" * 32),
    ),
    "member-features": Item(
        Kind.MEMBER, NET, Version(1_790_000_000_000, Rank.ALIVE, SESSION),
        MemberFacts("host6", bytes((192, 0, 2, 6)), 7947, SESSION, "0.2.0", features=("health", "services")),
    ),
    "member-hidden": Item(
        Kind.MEMBER, b"\xe8" * 16, Version(1_790_000_000_000, Rank.ALIVE, SESSION),
        MemberFacts("host7", bytes((192, 168, 1, 2)), 7947, SESSION, hidden=True, no_relay=True, relays=(A,)),
    ),
    "member-no-direct": Item(
        Kind.MEMBER, b"\xd9" * 16, Version(1_790_000_000_000, Rank.ALIVE, SESSION),
        MemberFacts("host8", bytes((192, 168, 1, 3)), 7947, SESSION, hidden=True, no_direct=True),
    ),
    "endpoint-labels": Item(
        Kind.ENDPOINT, b"\xe7" * 16, Version(1_790_000_000_001, 1, A),
        Endpoint(NET, A, "db", 5, (V4,), MAC, "eth0", labels=("app=db", "tier="), labels_pending=True,
        health="healthy", passing=("db",), failing=("admin",), draining=True), origin=A, seq=22,
    ),
    "expelled-with-roll": Item(
        Kind.FORGOTTEN, END, Version(2, 1, B), Forgotten("host5", "host2", 1, 2, b"\xa4" * 64,
        NET, b"\xa9" * 96)
    ),
    "deed-opening": Item(
        Kind.GRANT, b"\xf2" * 16, Version(0, 0, bytes(16)),
        Grant(NET, 1 << 40, 256, A, A, b"\xf0" * 16, (), (Subnet("10.200.0.0/24", "10.200.0.1", 1 << 40),)),
    ),
}  # fmt: skip

AT_LEAST = ("member", "host", "network", "endpoint", "deed")
"""What every folder's journal and snapshot hold, and the digest among the vectors covers."""

IN_NEWS = (
    "member", "member-left", "host", "network", "network-removed", "endpoint", "endpoint-released", "deed",
    "deed-genesis", "deed-opening",
)  # fmt: skip

LOCAL_ITEMS: dict[str, Item] = {
    "invitation": Item(
        Kind.INVITATION, NET, Version(0, 1, A), Invitation(0x3F2B, b"\xa7" * 32, True, 1_790_000_000_004, (B,))
    ),
    "invitation-revoked": Item(
        Kind.INVITATION, B, Version(0, 2, A), Invitation(0x3F2B, b"\xa7" * 32, False, 2, (),
        b"\xa5" * 8, 1, True)
    ),
    "local-service": Item(Kind.LOCAL_SERVICE, END, Version(7, 0, A), Service(NET, "db", 5, (V4,), A, ports=("53:53/udp",))),
    "local-rule": Item(Kind.LOCAL_RULE, END, Version(0, 0, A), RULE),
    "local-rule-removed": Item(Kind.LOCAL_RULE, B, Version(0, 1, A), RULE, dead=True),
    "local-isolation": Item(Kind.LOCAL_ISOLATION, END, Version(0, 0, A), Isolation(NET, "*")),
    "local-isolation-removed": Item(Kind.LOCAL_ISOLATION, B, Version(0, 1, A), ISOLATION, dead=True),
    "lost-address": Item(Kind.LOST_ADDRESS, B, Version(0, 0, A), LostAddress(NET, "web", 5, (V4,), 9, True)),
    "waiting-guest": Item(
        Kind.WAITING_GUEST, B, Version(0, 0, A),
        WaitingGuest("boot", "vnet0", 7, NET, "vm1", ("db",), (V4,), bytes(range(6)), ("22:22/tcp",), ("role=db",), 9, ("forwarding",), True, 3),
    ),
    "waiting-guest-of-machine": Item(
        Kind.WAITING_GUEST, A, Version(0, 0, A),
        WaitingGuest("boot", "vnet1", 8, NET, "vm1", (), (V4,), bytes(range(6)), (), (), 9, (), False, 3, "machine"),
    ),
    "replaced": Item(Kind.REPLACED, B, Version(0, 0, A), Replaced(b"a record")),
    "local-client": Item(Kind.LOCAL_CLIENT, b"\x7c" * 16, Version(0, 1, A), Client(NET, A, "laptop", b"k" * 32, 17950, (V4,), ("role=admin",))),
    "noticed": Item(Kind.NOTICED, B, Version(0, 7, A), Noticed(7)),
    "route": Item(Kind.ROUTE, B, Version(0, 1, A), Route("relayed", bytes(16), 7947, END, V4)),
    "route-worked": Item(Kind.ROUTE, END, Version(0, 1, A), Route("relayed", bytes(16), 7947, B, worked=V4)),
    "unchecked": Item(Kind.UNCHECKED, A, Version(0, 1, A), Unchecked((B,))),
    "former-address": Item(
        Kind.FORMER_ADDRESS, B, Version(3, 0, A), FormerAddress(NET, 5, (V4,), CONTAINER, "eth", 3)
    ),
    "former-address-recreatable": Item(
        Kind.FORMER_ADDRESS, b"\xb8" * 16, Version(4, 0, A), FormerAddress(NET, 5, (V4,), CONTAINER, "eth", 4, True)
    ),
    "former-address-described": Item(
        Kind.FORMER_ADDRESS, b"\xb9" * 16, Version(5, 0, A),
        FormerAddress(NET, 5, (V4,), CONTAINER, "eth", 5, True, "wiki-db-1", ("db",), ("role=db",), 9, True, True),
    ),
    "attachment-container": Item(
        Kind.ATTACHMENT, A, Version(1, 0, A), Attachment("boot", 7, "", "eth0", "mh1", "mp1", container=CONTAINER)
    ),
    "attachment-search": Item(Kind.ATTACHMENT, b"\xa9" * 16, Version(1, 0, A), Attachment("boot", 7, "", "eth0", "mh3", "mp3", search_domains=("lab.example",))),
    "attachment-on-link": Item(Kind.ATTACHMENT, b"\xb9" * 16, Version(1, 0, A), Attachment("boot", 7, "", "eth1", "mh4", "mp4", on_link=("10.1.0.0/24",))),
    "attachment-pod": Item(Kind.ATTACHMENT, b"\x7d" * 16, Version(1, 0, A), Attachment("boot", 7, "", "eth0", "mh2", "mp2", pod_labels=("app",))),
    "takeover": Item(Kind.TAKEOVER, b"\xf1" * 16, Version(0, 0, A), Takeover(B)),
    "local-network": Item(Kind.LOCAL_NETWORK, NET, Version(0, 1, A), NETWORK),
    "local-network-removed": Item(Kind.LOCAL_NETWORK, B, Version(0, 2, A), Removed("red"), dead=True),
    "local-endpoint": Item(Kind.LOCAL_ENDPOINT, END, Version(1, 1, A), ENDPOINT),
    "local-endpoint-released": Item(Kind.LOCAL_ENDPOINT, B, Version(1, 2, A), Released(NET, 7), dead=True),
    "local-bridge": Item(
        Kind.LOCAL_BRIDGE, NET, Version(0, 1, A),
        Bridge("br0", MAC, 1_790_000_000_000, (BridgePort("eth1", MAC, "boot", 3, 4, 60_000, 50_000, b"\1\2", b"\3"),)),
    ),
    "docker-network": Item(
        Kind.DOCKER_NETWORK, NET, Version(0, 0, A),
        DockerNetwork("c0ffee" * 10, b"", "c0ffeec0ffee", (Subnet("10.9.0.0/24", "10.9.0.1"),), "{}", (5,), False),
    ),
    "docker-network-aux": Item(
        Kind.DOCKER_NETWORK, B, Version(0, 0, A),
        DockerNetwork("facade" * 10, NET, "blue", (Subnet("10.128.0.0/20", "10.128.0.1"),), "", (5,), True, (V4,)),
    ),
    "docker-network-internal": Item(
        Kind.DOCKER_NETWORK, END, Version(0, 0, A), DockerNetwork("decade" * 10, NET, "blue", (), internal=True),
    ),
    "docker-network-named": Item(
        Kind.DOCKER_NETWORK, A, Version(0, 0, A), DockerNetwork("beaded" * 10, b"", "blue", (), docker_name="shop"),
    ),
    "confirmed": Item(Kind.CONFIRMED, b"\xf1" * 16, Version(0, 0, A), Confirmed(NET)),
    "attachment": Item(
        Kind.ATTACHMENT, END, Version(1, 1, A),
        Attachment("boot", 77, "/run/netns/web", "eth0", "mhd0d0d0d0", "mpd0d0d0d0", "{}"),
    ),
}  # fmt: skip

FORGOTTEN = Key(Kind.ATTACHMENT, B)
"""What a journal says of a local item that is no more."""

MESSAGES: dict[str, Message] = {
    "query": Query("doctor", b"{}"),
    "reply": Reply(b"[]", "why not", True),
    "ping": Ping(7, DIGEST, View(1_790_000_000_000, 1)),
    "ack": Ack(7, DIGEST, View(1_790_000_000_000, 2)),
    "ping-req": PingReq(8, B),
    "nack": Nack(8),
    "indirect-ack": IndirectAck(8),
    "suspect": Suspect(B, 1_790_000_000_000, A, FACTS),
    "restarting": Restarting(A, 1_790_000_000_000, 60_000),
    "news": News(tuple(ITEMS[name] for name in IN_NEWS)),
    "announce": Announce((Stamp(Kind.NETWORK, NET, Version(0, 3, A)),)),
    "buckets": Buckets(2, 0, bytes(range(16))),
    "stamps": Stamps(2, (1,), (Stamp(Kind.HOST, A, Version(0, 5, A)),)),
    "want": Want(((Kind.HOST, A), (Kind.NETWORK, NET))),
    "block-ask": BlockAsk(9, NET, 64, True, 128),
    "block-answer": BlockAnswer(9, (ITEMS["deed"],), "no space"),
    "sync-open": SyncOpen(64, DIGEST),
    "stream-ping": StreamPing(10),
    "stream-pong": StreamPong(10),
    "done": Done(),
    "mtu-probe": MtuProbe(11, bytes(256)),
    "mtu-ack": MtuAck(11),
    "subnet-ask": SubnetAsk(12, NET, ("10.200.0.0/24", "fd01::/64"), ("10.200.0.1",)),
    "hold": Hold((b"\xf1" * 16, b"\xf2" * 16)),
    "held": Held((b"\xf1" * 16,)),
    "rows-ask": RowsAsk(b"\xd0" * 16, 7),
    "rows-told": RowsTold(b"\xd0" * 16, 7),
    "path-ask": PathAsk(b"nonce", b"\xb0" * 16, last=True),
    "challenge": Challenge(7, V4),
    "response": Response(7, V4),
    "response-direct": Response(7, direct=True),
    "response-distances": Response(7, distances=((b"r" * 16, 311),)),
    "direct-offer": DirectOffer((V4, 17947), (V4, 40000), 1492, fragments=True),
    "direct-probe": DirectProbe(7, bytes(3)),
    "direct-ack": DirectAck(7),
    "path-answer": PathAnswer(b"nonce", arrived=True),
}

KEY = RingKey(0x3F2A, bytes(range(32)))
PLAINTEXT = b"what is sealed in the golden datagrams"


NONCE, QUESTION = b"\xa8" * 12, KeyRequest(b"\xa9" * 16, Version(1, 1_790_000_000_003, B), b"\xaa" * 32)
GIVEN = VersionedKey(Version(1, 1_790_000_000_004, A), KEY, B, b"\xa4" * 64)


def sealer(host: bytes, session: bytes) -> Sealer:
    """Make a host's end whose randomness is known; it knows the other's session."""
    drawn = itertools.count()
    made = Sealer(
        host,
        session,
        Keyring((KEY,)),
        lambda n: bytes([next(drawn) % 256]) * n,
        lambda: 1_790_000_000_000,
        lambda _: 0,
    )
    other = (B, B[::-1]) if host == A else (A, SESSION)
    made.set_session(*other)
    return made
