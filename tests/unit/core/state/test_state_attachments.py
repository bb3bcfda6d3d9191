"""The index says what a walk over all attachments would."""

from hypothesis import given
from hypothesis import strategies as st

from meshd.core.state.attachments import AttachmentIndex, namespace_and_ifname
from meshd.model import HOST_NETNS, UNKNOWN_NETNS, Attachment

IDS = [bytes([n]) * 16 for n in range(6)]
BOOTS, COOKIES, OWNERS = ("now", "before"), (7, HOST_NETNS, UNKNOWN_NETNS), ("", "cni/a/b/eth0", "docker/n/e")
plugged = st.builds(
    lambda boot, cookie, path, ifname, device, owner, parent: Attachment(
        boot, cookie, path, ifname, device, device if parent is not None else "mp", owner, parent or ""
    ),
    st.sampled_from(BOOTS),
    st.sampled_from(COOKIES),
    st.sampled_from(("", "docker:/run/netns/a")),
    st.sampled_from(("eth0", "eth1")),
    st.sampled_from(("mh1", "mh2", "mu3")),
    st.sampled_from(OWNERS),
    st.sampled_from((None, "", "eth0", "eth1")),
)
steps = st.tuples(st.sampled_from(IDS), plugged | st.sampled_from(("del", "pop")))


def place(attachment):
    return namespace_and_ifname(attachment.netns_cookie, attachment.ifname, attachment.owner)


@given(st.lists(steps, max_size=60))
def test_attachment_index_matches_a_full_scan_after_random_changes(steps):
    found, plain = AttachmentIndex(), {}
    for id_, what in steps:
        if isinstance(what, Attachment):
            found[id_] = plain[id_] = what
        elif what == "del" and id_ in plain:
            del found[id_], plain[id_]
        else:
            assert found.pop(id_, None) == plain.pop(id_, None)
        assert found == plain
    for boot in BOOTS:
        assert found.endpoints_in_namespace(boot, 7) == {
            i for i, a in plain.items() if (a.boot_id, a.netns_cookie) == (boot, 7)
        }
        for at in {namespace_and_ifname(c, i, o) for c in COOKIES for i in ("eth0", "eth1") for o in OWNERS}:
            there = [id_ for id_, a in plain.items() if (a.boot_id, place(a)) == (boot, at)]
            assert sorted(found.at(boot, at)) == sorted(there)
    for one in plain.values():
        if one.netns_cookie != HOST_NETNS and (one.netns_cookie != UNKNOWN_NETNS or one.netns_path):
            namespace = (one.boot_id, one.netns_cookie, one.netns_path * (one.netns_cookie == UNKNOWN_NETNS))
            there = [
                id_ for id_, a in plain.items()
                if (a.boot_id, a.netns_cookie, a.netns_path * (a.netns_cookie == UNKNOWN_NETNS)) == namespace
            ]  # fmt: skip
            assert sorted(found.in_same_namespace(one)) == sorted(there)
        else:
            assert not found.in_same_namespace(one)
    for owner in OWNERS[1:]:
        assert sorted(found.by_runtime_owner(owner)) == sorted(
            i for i, a in plain.items() if a.owner == owner
        )
    for parent in ("", "eth0", "eth1"):
        there = [id_ for id_, a in plain.items() if a.parent == parent and a.host_if == a.peer_if]
        assert sorted(found.on_parent(parent)) == sorted(there)
    own = [id_ for id_, a in plain.items() if a.netns_cookie == HOST_NETNS]
    assert sorted(found.host_access()) == sorted(own)
    for device in ("mh1", "mh2", "mu3"):
        assert found.has_device(device) == any(a.host_if == device for a in plain.values())
    assert bool(found._index) == bool(plain), "what has emptied is not kept"


def test_attachment_is_keyed_by_interface_name_or_in_unknown_namespaces_by_owner():
    assert [namespace_and_ifname(cookie, "eth0", "cni/a")[1] for cookie in COOKIES] == [
        "eth0",
        "eth0",
        "cni/a",
    ]


def test_deleting_an_attachment_removes_its_device_from_the_index():
    found = AttachmentIndex()
    found[IDS[0]] = Attachment("now", 7, "", "eth0", "mh1", "mp1")
    assert found.has_device("mh1")
    del found[IDS[0]]
    assert not found.has_device("mh1")
