"""Whatever state a NIC's driver gives a received packet, its container gets the same as without acceleration.

Each test also checks that the packets really had that state when they reached the NIC's program."""

from contextlib import ExitStack

import pytest

from tests.kernel.acceleration import crafted
from tests.kernel.acceleration.comparison import (
    CLOSED_PORT,
    DATA,
    FIRST_SOURCE_PORT,
    REPEATS,
    TUNNEL_BYTES,
    Case,
    Wrapper,
    compare_received,
    compare_streams,
    underlay_cases,
)
from tests.kernel.acceleration.crafted import ETH_BYTES, Tap
from tests.kernel.acceleration.driver import ONE_SUM_VERIFIED, STRIP_TAG, TWO_SUMS_VERIFIED, Checksum
from tests.kernel.acceleration.overlay import NIC, PORT

pytestmark = [pytest.mark.long, pytest.mark.parametrize("version", [4, 6])]
on_veths = pytest.mark.parametrize("overlay", ["offloads"], indirect=True)

OUTER_SUM_AT = ETH_BYTES + 20 + 6
PRIORITY_TAG = 5 << 13  # VLAN 0


def damaged(frame):
    return frame.patched(len(frame.data) - 2, b"??")


def compare_sums(overlay, driver, version, variants, accepted, mark=0):
    """Compare each variant of a packet with UDP and with TCP inside. Return the checksum states that occurred.

    ``variants`` maps a name to a function that builds a frame from a builder of inner packets, and to whether
    the programs may decapsulate that frame. The container must accept exactly the names in ``accepted``.
    All variants share a flow, and the first must be intact: it is the sample that lets the others skip the bridge."""
    wrapper = Wrapper(overlay, version, FIRST_SOURCE_PORT)
    builders = {"UDP": wrapper.udp, "TCP": lambda **state: wrapper.tcp(CLOSED_PORT, 100, **state)}
    cases = {
        # The programs leave it to the container to drop a damaged payload, so a capture there may differ.
        (name, protocol): Case(
            [build(wrapper.wrap, inner)], fast, protocol == "UDP" and name in accepted, name in accepted
        )
        for name, (build, fast) in variants.items()
        for protocol, inner in builders.items()
    }
    with Tap(overlay.first.netns, NIC, mark) as sender, driver.watching(overlay.second) as packets:
        seen = compare_received(overlay, sender, version, cases)
    resets = {name: seen[name, "TCP"].resets for name in variants}
    assert resets == {name: REPEATS * (name in accepted) for name in variants}
    return {(each.ip_summed, each.csum_level) for each in packets}


COMPLETE_SUMS = {
    "both good": (lambda wrap, inner: wrap(inner()), True),
    "outer bad": (lambda wrap, inner: wrap(inner()).patched(OUTER_SUM_AT, b"??"), False),
    "inner bad": (lambda wrap, inner: wrap(damaged(inner())), False),
    "both bad": (lambda wrap, inner: damaged(wrap(inner())), True),
    "outer absent": (lambda wrap, inner: wrap(inner()).patched(OUTER_SUM_AT, bytes(2)), False),
    "outer absent, inner bad": (
        lambda wrap, inner: damaged(wrap(inner())).patched(OUTER_SUM_AT, bytes(2)),
        False,
    ),
}
INTACT = {"both good", "outer absent"}


@pytest.mark.parametrize(
    ("overlay", "state"),
    [("offloads", Checksum.NONE), ("checksum-complete", Checksum.COMPLETE)],
    indirect=["overlay"],
)
def test_sums_that_the_nic_has_not_verified(overlay, driver, version, state):
    assert compare_sums(overlay, driver, version, COMPLETE_SUMS, INTACT) == {(state, 0)}


@on_veths
@pytest.mark.parametrize(
    ("mark", "level", "also_accepted"),
    [
        pytest.param(ONE_SUM_VERIFIED, 0, {"outer bad"}, marks=pytest.mark.ci, id="outer"),
        pytest.param(TWO_SUMS_VERIFIED, 1, {"outer bad", "inner bad", "outer absent, inner bad"}, id="both"),
    ],
)
def test_sums_that_the_nic_has_verified(overlay, driver, version, mark, level, also_accepted):
    """The kernel believes the NIC. The next test has the remaining variant."""
    variants = {name: each for name, each in COMPLETE_SUMS.items() if name != "both bad"}
    with driver.imitating(overlay.first):
        states = compare_sums(overlay, driver, version, variants, INTACT | also_accepted, mark)
    assert states == {(Checksum.UNNECESSARY, level)}


@on_veths
@pytest.mark.parametrize("mark", [ONE_SUM_VERIFIED, TWO_SUMS_VERIFIED])
def test_a_damaged_payload_is_dropped_even_if_the_nic_vouches_for_it(overlay, driver, version, mark):
    """Only a faulty NIC does that. The programs are stricter here than the VXLAN device, which believes it."""
    wrapper = Wrapper(overlay, version)
    intact = wrapper.wrap()
    overlay.restart("on")
    with (
        Tap(overlay.first.netns, NIC, mark) as sender,
        driver.imitating(overlay.first),
        overlay.server.socket(version, port=PORT) as listener,
    ):
        for _ in range(REPEATS):
            sender.send(intact)
            overlay.settle()
        with overlay.counting(overlay.second) as counted, driver.watching(overlay.second) as packets:
            sender.send(damaged(intact))
            overlay.settle()
        assert crafted.waiting(listener) == [DATA[:100]] * REPEATS
    assert counted["decapsulated"] == 1
    assert [each.ip_summed for each in packets] == [Checksum.UNNECESSARY]


def with_inner_sum_pending(wrap, inner):
    frame = inner(offloaded=True)
    return crafted.behind_tunnel(frame, wrap(crafted.completed(frame)).data[:TUNNEL_BYTES])


@on_veths
def test_sums_that_the_sender_has_left_undone(overlay, driver, version):
    """A virtual NIC receives such packets from a machine on the same hypervisor."""
    variants = {
        "inner pending": (with_inner_sum_pending, True),
        "inner pending, outer bad": (
            lambda wrap, inner: with_inner_sum_pending(wrap, inner).patched(OUTER_SUM_AT, b"??"),
            False,
        ),
        "outer pending": (lambda wrap, inner: wrap(inner(), offloaded=True), False),
        "outer pending, inner bad": (lambda wrap, inner: wrap(damaged(inner()), offloaded=True), False),
    }
    accepted = {"inner pending", "inner pending, outer bad", "outer pending"}
    assert compare_sums(overlay, driver, version, variants, accepted) == {(Checksum.PARTIAL, 0)}


@on_veths
@pytest.mark.parametrize("linear_bytes", [14, 42, 64, 75, 108])
def test_headers_outside_the_linear_part(overlay, driver, version, linear_bytes):
    """The linear part ends after the outer Ethernet or UDP header, or before or within the container's headers."""
    cases = underlay_cases(overlay, version)
    if linear_bytes != ETH_BYTES:
        cases = {
            name: cases[name] for name in ("a plain packet", "a damaged payload", "a damaged inner header")
        }
    with ExitStack() as stack, driver.watching(overlay.second) as packets:
        sender = crafted.PagedSender(stack, overlay.first.netns, NIC, linear_bytes)
        compare_received(overlay, sender, version, cases)
    own_mac = overlay.second.mac(NIC)
    assert {each.linear_bytes for each in packets if each.head[:6] == own_mac} == {linear_bytes}


@on_veths
@pytest.mark.parametrize("stripped", [False, True])
def test_tagged_packets_stay_with_the_kernel(overlay, driver, version, stripped):
    wrapper = Wrapper(overlay, version)
    cases = {
        "a priority tag": Case([crafted.tagged(wrapper.wrap(), PRIORITY_TAG)], False, True),
        "a tag of zeros": Case([crafted.tagged(wrapper.wrap(), 0)], False, True),
        "an unknown VLAN": Case([crafted.tagged(wrapper.wrap(), 5)], False, False),
        "two tags": Case([crafted.tagged(crafted.tagged(wrapper.wrap(), 5), PRIORITY_TAG)], False, False),
    }
    with (
        Tap(overlay.first.netns, NIC, STRIP_TAG * stripped) as sender,
        driver.imitating(overlay.first),
        driver.watching(
            overlay.first
        ) as packets,  # the receiver's kernel strips all tags before a socket's filter
    ):
        compare_received(overlay, sender, version, cases)
    assert {(each.vlan_present, each.head[12:14]) for each in packets} == (
        {(True, b"\x08\0"), (True, b"\x81\0")} if stripped else {(False, b"\x81\0")}
    )


@pytest.mark.parametrize("overlay", ["gro"], indirect=True)
def test_segments_that_gro_has_merged(overlay, driver, version):
    with driver.watching(overlay.second) as packets:
        compare_streams(overlay, version)
    own_mac = overlay.second.mac(NIC)
    assert {each.gso_segs > 1 for each in packets if each.head[:6] == own_mac} == {False, True}
