"""The firewall's tables, their elements and their seal."""

import errno
import shutil
import struct
import subprocess
import time

import pytest

from meshd.core.plan.changes.ops import DelElement, PutElement, SetFirewall
from meshd.core.plan.elements import build_element, set_declarations
from meshd.core.plan.firewall import render
from meshd.core.plan.firewall_elements import member_vtep_elements
from meshd.errors import KernelError
from meshd.system.kernel.firewall import nftelements, nfttool, probe_matches
from meshd.system.kernel.firewall.nft import UNKNOWN, NftTableManager, OtherClusterPort
from meshd.system.kernel.namespace import Namespace
from meshd.system.kernel.netlink import frames, netlink
from meshd.system.kernel.netlink.own_events import OwnEvents
from tests.kernel.scripted import Scripted, no_sockets, raising, refusal, several_buffers
from tests.lab.labtools import long_except

WAIT_S = 60.0
TEXT = render(gossip_port=7947, vxlan_port=4789)
OTHER = render(gossip_port=7000, vxlan_port=4789)
FIRST, SECOND, THIRD = (bytes((192, 0, 2, n)) for n in (1, 2, 3))
MEMBERS = member_vtep_elements([FIRST, SECOND])
PORT = build_element("everywhere4", b"\x06", (8080).to_bytes(2, "big"))
LEADS = bytes((10, 1, 0, 2)) + (80).to_bytes(2, "big") + bytes(2)
ELEMENTS = {**MEMBERS, PORT: LEADS}
OTHER_PORT = {
    build_element("everywhere4", b"\x06", b"\x00\x51"): LEADS[:4] + bytes(4)
}  # keeps PORT's rules loaded


@pytest.fixture
def host(netns, monkeypatch):
    several_buffers(monkeypatch)
    if shutil.which("nft") is None:
        pytest.skip("needs nft")
    if netns.run("nft", "add table inet probe; delete table inet probe", check=False).returncode:
        pytest.skip("nf_tables")
    netns.opened = []
    netns.firewall = restarted(netns)
    yield netns
    for firewall in netns.opened:
        firewall.close()


def restarted(host):
    """What a daemon knows that was started just now."""
    host.opened.append(NftTableManager(OwnEvents()))
    return host.opened[-1]


def listed(host, name):
    return host.run(
        "nft", "list", "set" if name.startswith("members") else "map", "inet", "meshd", f"m_{name}"
    ).stdout


def test_the_tables_are_set_replaced_and_deleted(host):
    firewall = host.firewall
    assert host.call(firewall.current) == ("", {})
    for text, elements in ((TEXT, ELEMENTS), (OTHER, MEMBERS), (TEXT, ELEMENTS)):
        host.call(firewall.set, text, elements)
        assert host.call(firewall.current) == (text, elements)
        assert host.call(restarted(host).current, text) == (text, elements)
        table = host.run("nft", "list", "table", "inet", "meshd").stdout
        assert ("tcp . 8080 : 10.1.0.2 . 80" in table) == (text is TEXT)
        assert table.count("seal_") == 1
    host.call(firewall.set, "")
    assert host.call(firewall.current) == ("", {})
    assert host.run("nft", "list", "tables").stdout == ""


RULES_CHANGED = {
    "flushed": "flush table inet meshd",
    "the bridge family's flushed": "flush table bridge meshd",
    "one of two deleted": "delete table bridge meshd",
    "a rule more": "insert rule inet meshd m_input drop",
    "a chain more": "add chain inet meshd extra",
    "a set more": "add set inet meshd extra { type ipv4_addr; }",
    "policy changed": "chain inet meshd m_input { policy drop; }",
    "a seal more": "add chain inet meshd m_seal_0000000000000000_0000000000000000",
}


@pytest.mark.parametrize("change", long_except(RULES_CHANGED, "flushed", "a rule more", "policy changed"))
def test_any_change_of_the_rules_shows_and_is_put_right(host, change):
    host.call(host.firewall.set, TEXT, ELEMENTS)
    host.run("nft", RULES_CHANGED[change])
    assert host.call(host.firewall.current, TEXT)[0] == UNKNOWN
    host.call(host.firewall.set, TEXT, ELEMENTS)
    assert host.call(host.firewall.current) == (TEXT, ELEMENTS)
    again = restarted(host)
    assert host.call(again.current, TEXT) == (TEXT, ELEMENTS)


def test_a_change_that_comes_while_the_tables_are_made_shows_too(host, monkeypatch):
    run = nfttool.run

    def and_somebody_else(own_events, arguments, text=""):
        done = run(own_events, arguments, text)
        if "seal_" in text:
            host.run("nft", "insert rule inet meshd m_input drop")
        return done

    monkeypatch.setattr(nfttool, "run", and_somebody_else)
    host.call(host.firewall.set, TEXT, ELEMENTS)
    assert host.call(host.firewall.current, TEXT)[0] == UNKNOWN


def test_a_table_that_another_process_owns_is_seen_to_be_so_and_taken_back_once_that_ends(host):
    host.call(host.firewall.set, TEXT, ELEMENTS)
    with subprocess.Popen(
        ["ip", "netns", "exec", host.name, "nft", "-i"],
        stdin=subprocess.PIPE,
        stdout=subprocess.DEVNULL,
        text=True,
    ) as theirs:
        try:
            theirs.stdin.write("delete table bridge meshd; add table bridge meshd { flags owner; }\n")
            theirs.stdin.flush()
            deadline = time.monotonic() + WAIT_S
            while "owner" not in host.run("nft", "list", "table", "bridge", "meshd").stdout:
                assert time.monotonic() < deadline
                time.sleep(0.02)
            assert host.call(host.firewall.current, TEXT)[0] == UNKNOWN
            with pytest.raises(KernelError) as refused:
                host.call(host.firewall.set, TEXT, ELEMENTS)
            assert refused.value.errno == errno.EPERM
        finally:
            theirs.stdin.close()
    host.call(host.firewall.set, TEXT, ELEMENTS)
    assert host.call(restarted(host).current, TEXT) == (TEXT, ELEMENTS)


ELEMENTS_CHANGED = {
    "add element inet meshd m_members4 { 192.0.2.3 }": {**ELEMENTS, **member_vtep_elements([THIRD])},
    "delete element inet meshd m_members4 { 192.0.2.1 }": {
        k: v for k, v in ELEMENTS.items() if k.key != FIRST
    },
    "flush map inet meshd m_everywhere4": MEMBERS,
}


@pytest.mark.parametrize("change", ELEMENTS_CHANGED)
def test_a_changed_element_shows_as_just_that(host, change):
    host.call(host.firewall.set, TEXT, ELEMENTS)
    host.run("nft", change)
    assert host.call(host.firewall.current) == (TEXT, ELEMENTS_CHANGED[change])


def test_an_element_that_we_would_never_add_can_be_named(host):
    host.call(host.firewall.set, TEXT, ELEMENTS)
    host.run("nft", "add element inet meshd m_everywhere4 { gre . 80 : 10.1.0.2 . 80 }")
    host.run("nft", b'add element inet meshd m_bridges { "\xfc" }')
    _, found = host.call(host.firewall.current)
    added = sorted(DelElement(each).named[1] for each in found.keys() - ELEMENTS.keys())
    assert added == [
        'element inet meshd m_bridges { "\ufffd" }',
        "element inet meshd m_everywhere4 { 47 . 80 }",
    ]


def test_what_another_cluster_publishes_and_its_vxlan_port_are_told_by_its_table(host):
    host.call(host.firewall.set, TEXT, ELEMENTS)
    other = NftTableManager(OwnEvents(), "meshd-8472")
    host.opened.append(other)
    assert set(host.call(other.ports_of_other_clusters)) == {
        OtherClusterPort("meshd", 17, (4, 6), None, 4789), OtherClusterPort("meshd", 6, (4,), None, 8080),
    }  # fmt: skip
    assert host.call(host.firewall.ports_of_other_clusters) == []
    host.run("nft", "add table inet meshd-8472")
    assert host.call(host.firewall.ports_of_other_clusters) == [
        OtherClusterPort("meshd-8472", 17, (4, 6), None, 8472)
    ]


def test_a_flushed_ruleset_shows_as_no_table(host):
    host.call(host.firewall.set, TEXT, ELEMENTS)
    host.run("nft", "flush", "ruleset")
    assert host.call(host.firewall.current, TEXT) == ("", {})


def test_elements_are_added_changed_and_deleted_without_nft(host, monkeypatch):
    host.call(host.firewall.set, TEXT, MEMBERS | OTHER_PORT)
    monkeypatch.setattr(shutil, "which", lambda *_, **__: None)
    steps = [
        ({PORT: LEADS, **member_vtep_elements([THIRD])}, {}, ["192.0.2.3", "10.1.0.2 . 80"]),
        ({PORT: LEADS[:3] + b"\x09" + LEADS[4:]}, {}, ["192.0.2.3", "10.1.0.9 . 80"]),
        ({}, {PORT: b"", **member_vtep_elements([FIRST])}, ["192.0.2.3"]),
    ]
    want = MEMBERS | OTHER_PORT
    for puts, deletes, seen in steps:
        host.call(host.firewall.change, puts, deletes)
        want = {key: data for key, data in {**want, **puts}.items() if key not in deletes}
        assert host.call(host.firewall.current) == (
            TEXT,
            want,
        )  # known without asking: our commits are counted
        text = listed(host, "members4") + listed(host, "everywhere4")
        assert all(word in text for word in seen)
    monkeypatch.undo()
    assert host.call(restarted(host).current, TEXT) == (TEXT, want)


def test_somebody_elses_commit_has_all_of_it_read_again(host):
    host.call(host.firewall.set, TEXT, MEMBERS)
    host.run("nft", "delete element inet meshd m_members4 { 192.0.2.1 }")
    host.call(host.firewall.change, {PORT: LEADS}, {})
    assert host.call(host.firewall.current) == (TEXT, {PORT: LEADS, **member_vtep_elements([SECOND])})


@pytest.mark.parametrize("damage", ["flush ruleset", "delete element inet meshd m_members4 { 192.0.2.1 }"])
def test_a_change_that_meets_damage_makes_the_tables_anew(host, damage):
    host.call(host.firewall.set, TEXT, MEMBERS)
    host.run("nft", damage)
    host.call(host.firewall.change, {PORT: LEADS}, member_vtep_elements([FIRST]))
    assert host.call(host.firewall.current) == (TEXT, {PORT: LEADS, **member_vtep_elements([SECOND])})


def test_a_change_of_tables_that_are_known_to_be_gone_is_refused(host):
    host.call(host.firewall.set, TEXT, MEMBERS)
    host.run("nft", "flush", "ruleset")
    assert host.call(host.firewall.current) == ("", {})
    with pytest.raises(KernelError, match="tables are gone"):
        host.call(host.firewall.change, {PORT: LEADS}, {})
    host.call(host.firewall.set, TEXT, ELEMENTS)
    assert host.call(restarted(host).current, TEXT) == (TEXT, ELEMENTS)


def messages_of_group(sock):
    """Count the notifications of nf_tables by kind."""
    found = []
    while True:
        try:
            chunk = sock.recv(1 << 16)
        except BlockingIOError:
            return found
        found += [kind & 0xFF for kind, *_ in frames.split_messages(chunk)]


def test_one_more_element_is_the_same_messages_at_10_and_at_10_000(host):
    def listen():
        sock = netlink.open_socket(netlink.NETLINK_NETFILTER, 1 << 26)
        sock.setsockopt(netlink.SOL_NETLINK, netlink.NETLINK_ADD_MEMBERSHIP, 7)
        sock.setblocking(False)
        return sock

    told = []
    for many in (10, 10_000):
        members = member_vtep_elements(struct.pack(">I", 0x0A000000 + n) for n in range(many - 1))
        host.call(host.firewall.set, TEXT, members | OTHER_PORT)
        with host.call(listen) as sock:
            host.call(host.firewall.change, {PORT: LEADS}, {})
            host.call(host.firewall.change, {}, {PORT: b""})
            told.append(messages_of_group(sock))
        assert len(host.call(host.firewall.current)[1]) == many
    assert told == [[12, 15, 14, 15]] * 2  # new element, new generation, deleted element, new generation


def test_a_restarted_daemon_knows_its_own_rules_by_the_text_it_wants(host):
    host.call(host.firewall.set, TEXT, ELEMENTS)
    again = restarted(host)
    assert host.call(again.current)[0] == UNKNOWN
    assert host.call(again.current, OTHER)[0] == UNKNOWN
    assert host.call(again.current, TEXT) == (TEXT, ELEMENTS)


def test_setting_what_is_there_leaves_the_tables_alone(host):
    host.call(host.firewall.set, TEXT, ELEMENTS)
    before = host.json("nft", "-j", "-a", "list", "ruleset")
    again = restarted(host)
    host.call(again.set, TEXT, ELEMENTS)
    assert host.json("nft", "-j", "-a", "list", "ruleset") == before


def test_an_unchanged_ruleset_is_not_read_again(host, monkeypatch):
    host.call(host.firewall.set, TEXT, ELEMENTS)
    monkeypatch.setattr(shutil, "which", lambda *_, **__: None)
    assert host.call(host.firewall.current) == (TEXT, ELEMENTS)


def test_a_text_that_nft_refuses_leaves_the_old_tables(host):
    host.call(host.firewall.set, TEXT, ELEMENTS)
    with pytest.raises(KernelError, match=r"was not changed.*syntax error"):
        host.call(host.firewall.set, "table inet meshd { nonsense }")
    assert host.call(host.firewall.current) == (TEXT, ELEMENTS)


def test_the_fast_path_of_an_earlier_version_is_deleted_with_its_rules(host):
    host.run("nft", "add table inet meshd; add table netdev meshd_fast; add table netdev meshd-8472_fast")
    host.call(host.firewall.set, TEXT, ELEMENTS)
    assert host.run("nft", "list", "tables", "netdev").stdout == "table netdev meshd-8472_fast\n"


def test_other_tables_are_left_alone(host):
    host.run("nft", "add table inet other; add table ip meshd2")
    host.call(host.firewall.set, TEXT, ELEMENTS)
    host.call(host.firewall.set, "")
    assert host.run("nft", "list", "tables").stdout.splitlines() == ["table inet other", "table ip meshd2"]


def test_without_nft_the_error_says_so_and_reading_still_works(host, monkeypatch):
    monkeypatch.setattr(shutil, "which", lambda *_, **__: None)
    with host.call(Namespace) as kernel:
        ((op, error),) = host.call(kernel.apply, [SetFirewall(TEXT)])
        assert (op, error.errno) == (SetFirewall(TEXT), errno.ENOENT)
        assert "nft is not installed" in error.what
        assert host.call(kernel.apply, [SetFirewall("")]) == []


def test_elements_go_through_the_applier_in_one_transaction_a_run(host):
    with host.call(Namespace) as kernel:
        host.call(kernel.apply, [SetFirewall(TEXT, tuple((MEMBERS | OTHER_PORT).items()))])
        third = build_element("members4", THIRD)
        before = host.call(kernel._firewall.socket.generation)
        todo = [PutElement(third, b""), PutElement(PORT, LEADS), DelElement(build_element("members4", FIRST))]
        assert host.call(kernel.apply, todo) == []
        assert host.call(kernel._firewall.socket.generation) - before == 2
        found = host.call(kernel.dump, "0badcafe", TEXT).ours
        assert (
            found.elements == {PORT: LEADS, third: b"", build_element("members4", SECOND): b""} | OTHER_PORT
        )


def test_elements_are_one_send_as_long_as_nobody_else_commits_and_else_are_read_again(host, monkeypatch):
    third, firewall = build_element("members4", THIRD), host.firewall
    host.call(firewall.set, TEXT, MEMBERS)
    sent, send = [], netlink.Netlink.send
    monkeypatch.setattr(netlink.Netlink, "send", lambda *args: sent.append(args) or send(*args))
    host.call(firewall.change, {third: b""}, {})
    host.call(firewall.change, {}, {third: b""})
    assert len(sent) == 2
    assert host.call(firewall.current) == (TEXT, MEMBERS)
    assert len(sent) == 3  # the generation alone
    host.run("nft", "add element inet meshd m_members4 { 192.0.2.77 }")
    host.call(firewall.change, {third: b""}, {})  # the transaction was meant for another ruleset
    assert len(sent) == 5
    stranger = build_element("members4", bytes((192, 0, 2, 77)))
    assert host.call(firewall.current) == (TEXT, {**MEMBERS, third: b"", stranger: b""})


def test_many_elements_are_several_messages_and_all_there(host):
    host.call(host.firewall.set, TEXT, {})
    many = {build_element("macs", f"mh{n:08x}".encode(), n.to_bytes(6, "big")): b"" for n in range(5_000)}
    host.call(host.firewall.change, many, {})
    assert host.call(restarted(host).current, TEXT) == (TEXT, many)
    host.call(host.firewall.change, {}, many)
    assert host.call(restarted(host).current, TEXT) == (TEXT, {})


def test_a_socket_of_ours_is_known_by_its_port(host):
    own_events = OwnEvents()
    firewall = NftTableManager(own_events)
    host.call(firewall.socket.generation)
    assert own_events.is_own_port_id(firewall.socket.link().port_id)
    firewall.close()


def test_no_rule_needs_the_file_of_protocols_names_that_minimal_systems_lack(netns):
    """Debian has it in netbase. nft itself knows tcp, udp, icmp and icmpv6."""
    tables = TEXT
    for match in (
        *probe_matches.match_plain_probes(FIRST, FIRST),
        *probe_matches.match_plain_probes(bytes(16), bytes(16)),
    ):
        tables += f"add rule inet meshd m_input {match}\n"
    load = "mount --bind /dev/null /etc/protocols && exec nft -f -"
    netns.run("unshare", "--mount", "sh", "-c", load, input=tables)


SMALL = "table inet meshd {\n" + "".join(set_declarations("inet")) + "chain c { counter; }\n}\n"
"""The sets without the rules, which is quick to load."""


def test_tables_are_set_and_elements_written_only_where_they_differ(host):
    firewall = host.firewall
    steps = [(SMALL, None), (SMALL, {}), (SMALL, ELEMENTS)]
    assert [host.call(firewall.set, *step) for step in steps] == [True, False, True]
    host.call(firewall.current)[1].clear()  # the caller's own copy
    before = host.call(firewall.socket.generation)
    host.call(firewall.change, ELEMENTS, member_vtep_elements([THIRD]))
    assert (host.call(firewall.socket.generation), firewall.elements) == (before, ELEMENTS)


def test_what_was_read_or_committed_here_is_not_listed_again(host, monkeypatch):
    def known():
        with monkeypatch.context() as patch:
            patch.setattr(netlink.Netlink, "dump", None)
            return host.call(host.firewall.current)

    host.call(restarted(host).set, SMALL, MEMBERS)
    host.call(host.firewall.current, SMALL)[1].clear()
    assert known() == (SMALL, MEMBERS)
    host.call(host.firewall.socket.run, "add table ip other\n")
    host.call(host.firewall.change, MEMBERS, {})
    assert known() == (SMALL, MEMBERS)
    assert ("other", "ip") in host.call(host.firewall.socket.tables)
    host.call(host.firewall.set, "")
    assert known() == ("", {})


def test_a_script_of_ours_hides_no_commit_of_somebody_else(host):
    host.call(host.firewall.set, SMALL, ELEMENTS)
    host.run("nft", "flush map inet meshd m_everywhere4")
    assert host.call(host.firewall.current) == (SMALL, MEMBERS)
    host.run("nft", "flush set inet meshd m_members4")
    host.call(host.firewall.socket.run, "add table ip other\n")
    assert host.call(host.firewall.current) == (SMALL, {})


def test_counters_do_not_break_the_seal_and_tables_without_one_are_unknown(host):
    text = SMALL.replace("counter;", "type filter hook output priority 0; counter;")
    text += "table ip meshd { set ports { type ipv4_addr; }; set more { type ipv4_addr; }; }\n"
    host.run("nft", "-f", "-", input=text)
    assert host.call(host.firewall.current, text) == (UNKNOWN, {})
    host.call(host.firewall.set, text)
    host.run("ping", "-c1", "127.0.0.1")
    assert "packets 2" in host.run("nft", "list chain inet meshd c").stdout
    assert host.call(restarted(host).current, text) == (text, {})


def test_ports_of_other_clusters_are_read_from_all_four_maps_and_from_no_other_table(host, monkeypatch):
    host.run("nft", "-f", "-", input=SMALL.replace("meshd", "meshd-1") + """
        add element inet meshd-1 m_publish4 { 192.0.2.1 . tcp . 80 : 10.0.0.2 . 1 }
        add element inet meshd-1 m_publish6 { :: . udp . 81 : fd00::2 . 1 }
        add element inet meshd-1 m_everywhere6 { sctp . 82 : fd00::2 . 1, sctp . 83 : fd00::2 . 1 }
        delete map inet meshd-1 m_everywhere4
        table bridge meshd-2; table inet meshd_names; table inet meshd-3; table inet not-meshd; table inet other
    """)  # fmt: skip
    assert sorted(
        host.call(host.firewall.ports_of_other_clusters), key=lambda one: (one.table, one.port)
    ) == [
        OtherClusterPort("meshd-1", 17, (4, 6), None, 1),
        OtherClusterPort("meshd-1", 6, (4,), FIRST, 80),
        OtherClusterPort("meshd-1", 17, (6,), bytes(16), 81),
        OtherClusterPort("meshd-1", 132, (6,), None, 82),
        OtherClusterPort("meshd-1", 132, (6,), None, 83),
        OtherClusterPort("meshd-3", 17, (4, 6), None, 3),
    ]
    monkeypatch.setattr(nftelements, "dump_request", raising(refusal(errno.ENOBUFS)))
    with pytest.raises(KernelError, match="ENOBUFS"):
        host.call(host.firewall.ports_of_other_clusters)


def test_a_kernel_without_nfnetlink_has_no_tables_but_a_lack_of_descriptors_is_an_error(monkeypatch):
    firewall = NftTableManager(OwnEvents())
    no_sockets(monkeypatch, errno.EPROTONOSUPPORT)
    firewall.change(MEMBERS, {})
    assert (firewall.socket.generation(), firewall.current(), firewall.ports_of_other_clusters()) == (
        None,
        ("", {}),
        [],
    )
    no_sockets(monkeypatch, errno.EMFILE)
    with pytest.raises(KernelError, match="Too many open files"):
        firewall.current()


def test_a_kernel_without_nf_tables_has_no_tables_but_a_failed_dump_is_an_error(monkeypatch):
    link, firewall = Scripted().opened_by_all(monkeypatch), NftTableManager(OwnEvents())
    for number in (errno.EINVAL, errno.EOPNOTSUPP):
        link.listed = refusal(number)
        assert (firewall.socket.generation(), firewall.current()) == (None, ("", {}))
    link.listed = refusal(errno.ENOBUFS)
    with pytest.raises(KernelError, match="ENOBUFS"):
        firewall.current()


def test_elements_beyond_one_transaction_are_each_written_once(host, monkeypatch):
    puts = member_vtep_elements([THIRD]) | {PORT: bytes(8)}
    host.call(host.firewall.set, SMALL, ELEMENTS)
    for module in ("meshd.config", "meshd.system.kernel.firewall.nftsocket"):
        monkeypatch.setattr(f"{module}.NETLINK_BATCH_BYTES", 10)
    monkeypatch.setattr(nfttool, "run", None)
    host.call(host.firewall.change, puts, MEMBERS)
    assert host.firewall.elements == puts
    monkeypatch.undo()
    assert host.call(host.firewall.current) == (SMALL, puts)


def test_the_seal_holds_where_the_ruleset_is_saved_and_loaded_again(host):
    text = "table inet meshd { chain c { counter; }; }\n"
    host.call(host.firewall.set, text)
    host.run("nft", "-f", "-", input="flush ruleset\n" + host.run("nft", "list", "ruleset").stdout)
    assert host.call(restarted(host).current, text) == (text, {})
    assert host.call(restarted(host).current, SMALL) == (UNKNOWN, {})


def test_tables_that_nft_lists_as_rubbish_are_unknown(host, monkeypatch):
    host.run("nft", "add table inet meshd")
    monkeypatch.setattr(nfttool, "run", lambda *_: "rubbish")
    assert host.call(host.firewall.current, TEXT) == (UNKNOWN, {})


def test_a_changed_rule_shows_though_as_many_are_left_and_in_whichever_family(host):
    text = "table bridge meshd { chain c { accept; }; }\ntable inet meshd { }\n"
    host.call(host.firewall.set, text)
    assert "seal_" in host.run("nft", "list table inet meshd").stdout
    host.run("nft", "flush chain bridge meshd c; add rule bridge meshd c drop")
    assert host.call(host.firewall.current) == (UNKNOWN, {})
    host.call(host.firewall.set, "")
    assert host.call(host.firewall.socket.tables) == []
