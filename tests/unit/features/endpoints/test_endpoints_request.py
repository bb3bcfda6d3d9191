"""What an attach may ask for."""

import msgspec
import pytest

from meshd.errors import BadRequest
from meshd.features.endpoints.request import AttachRequest, check


@pytest.mark.parametrize("ifname", ["", "a" * 16, "a/b", "a b", "a:b", "eth0\n", "ä", "a%d"])
def test_an_interface_name_that_the_kernel_refuses_does_not_decode(ifname):
    with pytest.raises(msgspec.ValidationError, match="ifname"):
        msgspec.convert(
            {"network": "n", "netns": {"cookie": 1, "boot_id": "b"}, "ifname": ifname}, AttachRequest
        )


@pytest.mark.parametrize("name", ["", "-a", ".a", "a/b", "a" * 64, "a b", "a\n"])
def test_a_name_that_dns_could_not_carry_does_not_decode(name):
    with pytest.raises(msgspec.ValidationError, match="name"):
        msgspec.convert({"network": "n", "netns": {"cookie": 1, "boot_id": "b"}, "name": name}, AttachRequest)


def decoded(**said):
    return msgspec.convert({"network": "n", "netns": {"cookie": 1}} | said, AttachRequest)


@pytest.mark.parametrize(
    ("key", "last", "beyond"),
    [
        ("network", "n", ""),
        ("network", "n" * 255, "n" * 256),
        ("ifname", "A_.-0" * 3, "a" * 16),
        ("name", "0A_.-" + "a" * 58, "a" * 64),
        ("aliases", ["a"] * 64, ["a"] * 65),
        ("aliases", ["a"], ["-a"]),
        ("ips", ["a"] * 2, ["a"] * 3),
        ("ips", ["a" * 64], ["a" * 65]),
        ("mac", "a" * 17, "a" * 18),
        ("published", ["a" * 255], ["a" * 256]),
        ("allow", ["a"] * 16, ["a"] * 17),
        ("netns", {"cookie": 1}, {"cookie": 0}),
        ("netns", {"cookie": 2**63 - 1}, {"cookie": 2**63}),
        ("netns", {"cookie": 1, "pid": 0}, {"cookie": 1, "pid": -1}),
        ("netns", {"cookie": 1, "pid": 2**22}, {"cookie": 1, "pid": 2**22 + 1}),
        ("netns", {"cookie": 1, "path": ""}, {"cookie": 1, "path": "ns"}),
        ("netns", {"cookie": 1, "path": "/a"}, {"cookie": 1, "path": "/a\0"}),
        ("netns", {"cookie": 1, "path": "/" * 4096}, {"cookie": 1, "path": "/" * 4097}),
        ("netns", {"cookie": 1}, {"cookie": 1, "inode": 1}),
    ],
    ids=lambda value: str(value)[:12],
)
def test_each_field_has_its_bound(key, last, beyond):
    decoded(**{key: last})
    with pytest.raises(msgspec.ValidationError, match=key):
        decoded(**{key: beyond})


def test_an_unknown_field_is_refused():
    with pytest.raises(msgspec.ValidationError, match="alias"):
        decoded(alias=["web"])


@pytest.mark.parametrize("ifname", [".", "..", "lo", "all", "default"])
async def test_the_kernels_own_interface_names_are_refused(ifname):
    with pytest.raises(BadRequest, match="cannot be an endpoint's interface"):
        await check(decoded(ifname=ifname))


@pytest.mark.parametrize("ifname", ["eth", "meshd-client", "meshd-guest", "mox0123abcd", "ms0123abcd"])
async def test_a_container_cannot_pass_for_another_kind_of_endpoint_by_its_interface_name(ifname):
    with pytest.raises(BadRequest, match=f"{ifname} is reserved for"):
        await check(decoded(ifname=ifname))
    assert (await check(decoded(ifname=f"{ifname}0"))).request.ifname == f"{ifname}0"


@pytest.mark.parametrize("mac", ["00:00:00:00:00:01", "FE:AB:cd:00:00:00"])
async def test_any_unicast_mac_is_taken_in_either_case(mac):
    assert (await check(decoded(mac=mac))).mac.hex(":") == mac.lower()
