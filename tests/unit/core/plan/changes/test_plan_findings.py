"""What ``meshctl diff`` says of each kind of object."""

import pytest

from meshd.core.plan.changes.findings import list_kernel_differences
from meshd.core.plan.changes.kinds import FIREWALL
from meshd.core.plan.elements import build_element, pack_map_data
from meshd.core.plan.objects import (
    Addr,
    FdbKey,
    FdbTarget,
    Finding,
    KernelDump,
    KernelObjects,
    Link,
    NeighKey,
    Route,
)
from tests.plan_world import ip4

IP, MAC = ip4("10.1.0.2"), b"\2\0\0\0\0\1"
ABSENT, STALE = "not in the kernel", "it belongs to no known network or endpoint"


def tables(text, port=0):
    leads = pack_map_data("everywhere4", IP, bytes([0, port]))
    return KernelObjects(
        firewall=text, elements={build_element("everywhere4", b"\6", b"\0\7"): leads} if port else {}
    )


def row(**target):
    return KernelObjects(fdb={FdbKey("mv1", MAC, "master"): FdbTarget(**target)})


def bridges(*names):
    return KernelObjects({name: Link(name, "bridge", str(mark), 0) for mark, name in enumerate(names)})


@pytest.mark.parametrize(
    ("want", "have", "missing", "stale"),
    [
        (tables("a", 80), KernelObjects(), [ABSENT], []),
        (tables("a", 80), tables("b", 81), ["differs from the desired rules"], []),
        (KernelObjects(), tables("a", 80), [], [STALE]),
        (tables("a", 80), tables("a"), [ABSENT], []),
        (tables("a"), tables("a", 80), [], [STALE]),
        (tables("a", 80), tables("a", 81), ["is tcp . 7 : 10.1.0.2 . 81, should be tcp . 7 : 10.1.0.2 . 80"], []),
        (row(), row(local=True), ["is permanent, should be extern_learn"], []),
        (KernelObjects(), KernelObjects(neigh={NeighKey("mo1", IP): MAC}), [], [f"{STALE}: lladdr 02:00:00:00:00:01"]),
        (KernelObjects(), KernelObjects(links={"mo1": Link("mo1", "bridge", "", 0)}), [], [STALE]),
        (KernelObjects(routes={Route("ms1", IP, IP): None}), KernelObjects(routes={Route("ms2", IP, IP): None}), [ABSENT], [STALE]),
        (bridges("mo1", "mo2"), bridges("a", "b"), ["is named a", "is named b"], []),
        (tables("a"), KernelObjects(firewall="a", elements={build_element("vnis", vni): b"" for vni in (b"1", b"2")}), [], [STALE] * 2),
    ],
)  # fmt: skip
def test_each_kernel_difference_is_reported_once_with_its_reason(want, have, missing, stale):
    found = list_kernel_differences(want, KernelDump(have))
    assert [[one.why for one in found[sort]] for sort in ("missing", "stale")] == [missing, stale]


@pytest.mark.parametrize(("refusal", "why"), [("busy", f"{STALE}; busy"), (STALE, STALE)])
def test_kernel_error_is_appended_to_a_finding_unless_it_repeats_the_reason(refusal, why):
    found = list_kernel_differences(
        KernelObjects(), KernelDump(tables("a")), {FIREWALL: refusal}, "meshd-8472"
    )
    assert found["stale"] == [Finding("nft", "tables inet meshd-8472 and bridge meshd-8472", why)]


def test_a_missing_device_or_address_names_its_device():
    want = bridges("mo1")
    want.addrs[Addr("mo2", IP, 24)] = None
    missing = list_kernel_differences(want, KernelDump(KernelObjects()))["missing"]
    assert [(each.object, each.device) for each in missing] == [("link", "mo1"), ("addr", "mo2")]
