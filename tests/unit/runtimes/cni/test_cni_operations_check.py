"""CHECK and STATUS, and which version has which operation."""

import pytest

from meshd.core.plan import names
from meshd.core.plan.changes.ops import PutLink, SetFirewall
from meshd.core.plan.objects import Link
from meshd.core.state.networks.request import NetworkRequest
from meshd.errors import KernelError
from meshd.features.networks import networks
from meshd.runtimes.cni.config import VERSIONS
from tests.support.cni import attached, host, runtime, world
from tests.unit.interleave import before
from tests.unit.runtimes.cni.cni_calls import address_dump, default_dump, link_answer

__all__ = ["host", "runtime", "world"]


# --- CHECK ------------------------------------------------------------------------------------------------------
async def test_a_container_that_is_deleted_while_it_is_checked_is_unknown(host, runtime, monkeypatch):
    told = await runtime.call("ADD")

    async def settled():
        monkeypatch.undo()
        await runtime.call("DEL")

    monkeypatch.setattr(host.reconciler, "settled", settled)
    assert (await runtime.code("CHECK", {"prevResult": told}))[0] == 3


async def test_check_finds_nothing_wrong_right_after_an_add(host, runtime):
    told, _ = await attached(host, runtime)
    assert await runtime.call("CHECK", {"prevResult": told}) is None


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ("no link", "there is no interface eth0"),
        ("mac", "has MAC 02:61:61:61:61:61, not"),
        ("down", "eth0 is down"),
        ("address", "eth0 does not have fd00:1::2/64"),
        ("route", "the default route via 10.1.0.1 is missing"),
        ("cookie", "another namespace"),
        ("host end", "is gone"),
        ("refused", "operation not supported"),
        ("prevResult", "prevResult does not list 10.1.0.2/24"),
    ],
)
async def test_check_says_what_is_wrong(host, runtime, change, says):
    told, endpoint = await attached(host, runtime)
    (attachment,) = host.attachments.values()
    match change:
        case "no link":
            runtime.link = b""
        case "mac":
            runtime.link = link_answer(b"\2aaaaa")
        case "down":
            runtime.link = link_answer(endpoint.mac, up=False)
        case "address":
            runtime.addresses = address_dump((endpoint.ips[0], 24))
        case "route":
            runtime.routes = default_dump((bytes((10, 1, 0, 99)), 4, 0))
        case "cookie":
            runtime.cookie = 99
        case "host end":
            host.kernel.links.clear()
        case "refused":
            op = PutLink(Link(attachment.host_if, "veth", "x", 1450))
            host.reconciler.refused = {op: KernelError("device", errno=95, words="operation not supported")}
        case "prevResult":
            told["ips"][0]["address"] = "10.1.0.99/24"
    code, said = await runtime.code("CHECK", {"prevResult": told})
    assert code == 103
    assert says in said


async def test_a_later_plugin_may_have_taken_the_default_route_away(host, runtime):
    told, _ = await attached(host, runtime)
    told["routes"] = []
    runtime.routes = b""
    assert await runtime.code("CHECK", {"prevResult": told}) == (0, "")


async def test_check_names_all_that_is_wrong_at_once(host, runtime):
    told, _ = await attached(host, runtime)
    (link,) = host.kernel.links
    runtime.cookie, runtime.addresses, runtime.routes, told["ips"] = 99, b"", b"", []
    host.kernel.links.clear()
    host.reconciler.refused = not_supported(link) | {SetFirewall(""): KernelError("nftables")}
    _, said = await runtime.code("CHECK", {"prevResult": told})
    assert {*said.removesuffix(" (reattach the container)").split("; ")} == {
        "it is attached in another namespace",
        *(
            f"{lacks} {ip}"
            for lacks in ("prevResult does not list", "eth0 does not have")
            for ip in ("10.1.0.2/24", "fd00:1::2/64")
        ),
        *(f"the default route via {via} is missing" for via in ("10.1.0.1", "fd00:1::1")),
        f"the host-side interface {link} is gone",
        f"device {link}: no",
        "nftables",
    }


async def test_check_of_what_is_not_attached(host, runtime):
    await runtime.call("ADD", ifname="eth1")
    assert (await runtime.code("CHECK", {"prevResult": {}}))[0] == 3
    await runtime.call("ADD")
    assert (await runtime.code("CHECK"))[0] == 7  # no prevResult
    code, said = await runtime.code("CHECK", {"name": "green", "prevResult": {"ips": []}})
    assert code == 3
    assert "it is attached through blue" in said


# --- versions, STATUS -------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("command", "since"),
    [("ADD", "0.1.0"), ("DEL", "0.1.0"), ("CHECK", "0.4.0"), ("GC", "1.1.0"), ("STATUS", "1.1.0")],
)
async def test_an_operation_that_a_version_does_not_have_is_incompatible(runtime, command, since):
    for version in VERSIONS:
        config = {"cniVersion": version, "cni.dev/valid-attachments": []}
        has = VERSIONS.index(version) >= VERSIONS.index(since)
        assert ((await runtime.code(command, config))[0] == 1) is not has, version


def not_supported(device):
    return {PutLink(Link(device, "bridge", "x", 1450)): KernelError(f"device {device}", errno=95, words="no")}


async def test_status_speaks_of_the_network_that_is_asked_about(host, runtime):
    assert await runtime.code("STATUS", container="", ifname="") == (0, "")
    assert (await runtime.code("STATUS", {"network": "nowhere"}))[0] == 50
    blue = networks.find_by_name_or_id(host, "blue")
    host.reconciler.refused = not_supported("mo1234567")
    assert (await runtime.code("STATUS"))[0] == 0
    host.reconciler.refused = not_supported(names.vxlan(blue.id))
    assert (await runtime.code("STATUS"))[0] == 51
    host.reconciler.refused = {SetFirewall(""): KernelError("nftables", errno=95, words="no")}
    assert (await runtime.code("STATUS"))[0] == 51


async def test_what_only_keeps_new_containers_away_does_not_have_kubelet_evict_those_that_run(host, runtime):
    await networks.create_network(host, NetworkRequest("tiny", "overlay", ("10.3.0.0/30",)))
    tiny = {"name": "tiny"}
    await runtime.call("ADD", tiny)
    runtime.cookie = 8
    assert (await runtime.code("ADD", tiny, container="c2"))[0] == 11
    assert (await runtime.code("STATUS", tiny))[0] == 0
    host.alarms.suspend_allocation("its state was lost")
    assert (await runtime.code("STATUS"))[0] == 0
    host.alarms.resume_allocation()
    await host.features.hosts.own_record.drain(True)
    assert (await runtime.code("ADD", container="c2"))[0] == 11
    assert (await runtime.code("STATUS"))[0] == 0


async def test_status_waits_for_the_kernel_only_where_that_has_refused_something(host, runtime):
    await runtime.call("STATUS")
    assert host.reconciler.settles == 0
    host.reconciler.refused = {SetFirewall(""): KernelError("nftables")}
    before(host.reconciler, "settled", host.reconciler.refused.clear)
    assert await runtime.code("STATUS") == (0, "")


# --- what CHECK compares ----------------------------------------------------------------------------------------
async def test_check_compares_a_mac_only_where_the_result_has_one(host, runtime):
    told, endpoint = await attached(host, runtime)
    del told["interfaces"][1]["mac"]
    await runtime.call("CHECK", {"prevResult": told})
    told["interfaces"][1]["mac"], runtime.link = "02:00:00:00:00:01", b""
    wrong = f"there is no interface eth0; prevResult says MAC 02:00:00:00:00:01, not {endpoint.mac.hex(':')}"
    assert await runtime.code("CHECK", {"prevResult": told}) == (103, f"{wrong} (reattach the container)")


async def test_check_takes_a_default_route_without_a_gateway_but_no_other_prefix_length(host, runtime):
    told, endpoint = await attached(host, runtime)
    told["routes"], runtime.routes = [{"dst": "::/0"}], default_dump((b"", 4, 0))
    runtime.addresses = address_dump((endpoint.ips[0], 16), (endpoint.ips[1], 64))
    assert await runtime.code("CHECK", {"prevResult": told}) == (
        103,
        "eth0 does not have 10.1.0.2/24 (reattach the container)",
    )


@pytest.mark.parametrize("other", [{"container": "c2"}, {"ifname": "eth1"}])
async def test_check_points_to_no_other_interfaces_configuration(runtime, other):
    await runtime.call("ADD")
    assert (await runtime.code("CHECK", **other))[1].endswith("(meshctl endpoint ls lists all endpoints)")
