"""All ways to request a network agree on whether an existing one fits, and the help lists every option."""

import json
import re
from pathlib import Path

import pytest
import trio
from click.testing import CliRunner

from meshctl.commands import network, podman
from meshctl.compose.model import networks
from meshctl.compose.model.placement import Placement
from meshctl.compose.model.project import Project
from meshctl.errors import Failed
from meshd.core.state.networks.request import OPTIONS
from meshd.errors import MeshdError
from tests.support.applying import apply
from tests.support.composehosts import MemoryClient
from tests.support.lan import FakeLan
from tests.support.publichosts import PUBLIC, move_to
from tests.support.world import World
from tests.unit.runtimes.docker.dockerd import Engine

SUBNET = "10.1.0.0/24"
GUIDE = Path(__file__).parents[4] / "docs/guides/networks.md"
FLAGS = ("driver", "mtu", "parent", "broadcast")  # settings that the runtimes pass as options


def split(settings):
    """Return the request's own fields, and its options."""
    fields = {key: value for key, value in settings.items() if key in (*FLAGS, "internal")}
    if settings.get("driver") == "macvlan":
        fields["ip_range"] = [SUBNET]
    return fields | {"subnets": [SUBNET]}, {key: settings[key] for key in settings.keys() - fields.keys()}


def runtime_options(settings):
    return {key: str(value) for key, value in settings.items() if key != "internal"}


async def by_create(host, settings, **more):
    fields, options = split(settings)
    body = {"name": "blue", "options": options, **fields, **more}
    await trio.to_thread.run_sync(lambda: MemoryClient(host).post("networks", body=body))


async def by_apply(host, settings):
    fields, options = split(settings)
    fields |= {f"options.{key}": value for key, value in options.items()}
    lines = (f"{key} = {json.dumps(value)}" for key, value in fields.items())
    await apply(host, "\n".join(["version = 1", "[network.blue]", *lines]))


async def by_docker(host, settings):
    options = runtime_options(settings)
    flags = {"com.docker.network.internal": "internal" in settings}
    if answer := await Engine(host).create(ipam={}, pool=SUBNET, options=options, **flags):
        raise Failed(answer["Err"])


async def by_podman(host, settings, **more):
    wanted = {"name": "blue", "options": runtime_options(settings), "internal": "internal" in settings}
    await trio.to_thread.run_sync(podman.create_network, MemoryClient(host), wanted | more)


async def by_compose(host, settings, fixed=None, **more):
    config = {"name": "blue", "driver_opts": runtime_options(settings), "internal": "internal" in settings}
    services = {"web": {"networks": {"blue": fixed}}}
    project = Project("shop", Path(), services, {"blue": config | more}, {}, frozenset())
    await trio.to_thread.run_sync(
        networks.plan, MemoryClient(host), project, Placement("host1", False, (), {})
    )


ENTRY_POINTS = {
    "create": by_create,
    "apply": by_apply,
    "docker": by_docker,
    "podman": by_podman,
    "compose": by_compose,
}
ALL = " ".join(ENTRY_POINTS)
NOT_COMPOSE = "create apply docker podman"  # a Compose file can set only `mtu` and `encrypted`
BRIDGE = {"driver": "bridge"}
LAN = {"driver": "macvlan", "parent": "eth0"}

# The network's settings, the requested ones, and the entry points that accept the network.
CASES = [
    ({}, {}, ALL),
    ({}, {"default-route": "yes"}, NOT_COMPOSE),
    ({"default-route": "on"}, {}, ALL),
    ({}, {"default-route": "no"}, ""),
    ({"default-route": "no"}, {}, "docker podman compose"),
    (LAN, LAN | {"check-subnet": "true"}, NOT_COMPOSE),
    (LAN, LAN | {"check-subnet": "no"}, ""),
    (LAN, LAN | {"parent": "eth1"}, ""),
    (BRIDGE, BRIDGE | {"isolate-ports": "0"}, NOT_COMPOSE),
    (BRIDGE, {}, "podman"),
    ({}, BRIDGE, ""),
    ({"allow": "forwarding,dhcp-server"}, {"allow": "dhcp-server, forwarding"}, NOT_COMPOSE),
    ({"allow": "forwarding,dhcp-server"}, {"allow": "forwarding"}, ""),
    ({"routed": "ipv4"}, {"routed": "ipv4,ipv4"}, NOT_COMPOSE),
    ({"vip": "10.1.0.9,10.1.0.8"}, {"vip": "10.1.0.8/31"}, NOT_COMPOSE),
    ({"encrypted": "yes"}, {"encrypted": ""}, ALL),
    ({"encrypted": "yes"}, {}, ALL),
    ({"encrypted": "no"}, {}, ALL),
    ({"encrypted": "no"}, {"encrypted": "false"}, ALL),
    ({"encrypted": "yes"}, {"encrypted": "false"}, ""),
    (BRIDGE, BRIDGE | {"encrypted": "no"}, NOT_COMPOSE),
    ({}, {"kubernetes": "yes"}, ""),
    ({"kubernetes": "yes"}, {"kubernetes": "no"}, "docker"),
    ({"mtu": 1400}, {}, ALL),
    ({"mtu": 1400}, {"mtu": 1400}, ALL),
    ({"mtu": 1400}, {"mtu": 1300}, ""),
    ({"broadcast": True}, {"broadcast": False}, ""),
    ({}, {"internal": True}, ""),
    ({"internal": True}, {}, "docker podman"),
    # These requests could not create a network.
    ({}, {"isolate-ports": "no"}, "podman"),
    ({}, {"vip": "no", "broadcast": False}, "podman"),
    ({"encrypted": "yes"}, {"encrypted": "aes"}, "docker compose"),
    ({}, {"colour": "red"}, ""),
]


@pytest.fixture
async def host(monkeypatch):
    monkeypatch.setattr(networks, "inspect", lambda *_: {})
    (made,) = World(1).hosts
    made.kernel.lan = FakeLan(made)
    return made


@pytest.mark.parametrize(("existing", "requested", "accepting"), CASES, ids=str)
async def test_entry_points_accept_only_a_network_that_fits(host, existing, requested, accepting):
    await by_create(host, existing)
    (before,) = host.networks.values()
    refusals = {}
    for name, request in ENTRY_POINTS.items():
        try:
            await request(host, requested)
        except (Failed, MeshdError) as error:
            refusals[name] = error.what
    assert [name for name in ENTRY_POINTS if name not in refusals] == accepting.split(), refusals
    assert [*host.networks.values()] == [before]


@pytest.mark.parametrize("entry_point", [by_create, by_docker, by_podman])
async def test_request_for_encryption_does_not_fit_a_plain_network_and_names_the_update(host, entry_point):
    await by_create(host, {})
    with pytest.raises((Failed, MeshdError)) as caught:
        await entry_point(host, {"encrypted": "true"})
    assert "meshctl network update blue --encrypted" in caught.value.what + caught.value.hint


@pytest.mark.parametrize(("settings", "clear_text"), [({}, ""), ({"encrypted": "false"}, "chosen")], ids=str)
@pytest.mark.parametrize("entry_point", [by_create, by_apply, by_docker, by_podman])
async def test_entry_points_encrypt_on_a_public_host_unless_told_not_to(
    host, entry_point, settings, clear_text
):
    move_to(host, PUBLIC)
    for _ in range(2):
        await entry_point(host, settings)
    (network,) = host.networks.values()
    assert (network.options, network.clear_text) == ({} if clear_text else {"encrypted": "yes"}, clear_text)


@pytest.mark.parametrize("entry_point", [by_create, by_apply, by_docker, by_podman])
async def test_entry_points_record_the_choice_of_clear_text_on_an_existing_network(host, entry_point):
    await by_create(host, {})
    await entry_point(host, {"encrypted": "no"})
    assert [each.clear_text for each in host.networks.values()] == ["chosen"]


def ipam(**pool):
    return {"ipam": {"config": [{"subnet": SUBNET} | pool]}}


@pytest.mark.parametrize(
    ("entry_point", "addresses", "error"),
    [
        (by_podman, {"subnets": [{"subnet": "10.9.0.0/24"}]}, "subnet is 10.1.0.0/24, not 10.9.0.0/24"),
        (by_podman, {"ipv6_enabled": True}, "ipv6 is no, not yes"),
        (by_compose, ipam(gateway="10.1.0.9"), "gateway is 10.1.0.1, not 10.1.0.9"),
        (by_compose, ipam(aux_addresses={"a": "10.1.0.9"}), "exclude is none, not 10.1.0.9"),
        (
            by_compose,
            ipam() | {"fixed": {"ipv4_address": "10.1.0.9"}},
            "automatic addresses includes 10.1.0.9",
        ),
    ],
)
async def test_runtimes_refuse_a_network_with_other_addresses(host, entry_point, addresses, error):
    await by_create(host, {})
    with pytest.raises(Failed, match=error):
        await entry_point(host, {}, **addresses)


async def test_compose_accepts_a_network_with_further_exclusions_and_ipv6(host):
    await by_create(host, {}, exclude=["10.1.0.8", "10.1.0.9"], ipv6=True)
    await by_compose(host, {}, **ipam(aux_addresses={"a": "10.1.0.9"}))


def test_every_option_has_a_case():
    assert OPTIONS.keys() <= {key for _, requested, _ in CASES for key in requested}


def test_help_lists_exactly_the_declared_options():
    text = next(each.help for each in network.create.params if each.name == "options")
    assert re.split(", | or ", re.search(r": (.*) \(", text)[1]) == sorted(OPTIONS)


def test_manual_lists_exactly_the_declared_options():
    section = GUIDE.read_text().partition("## Driver options")[2].partition("\n## ")[0]
    first_column = "".join(re.findall(r"^\|(.*?)\|", section, re.MULTILINE))
    assert {*re.findall(r"`([\w-]+)=", first_column)} == OPTIONS.keys()


@pytest.mark.parametrize("key", [key for key, option in OPTIONS.items() if option.parse_list])
def test_repeated_list_option_is_refused(key):
    result = CliRunner().invoke(network.create, ["blue", "--opt", f"{key}=a", "--opt", f"{key}=b"])
    assert f"write {key}=a,b" in result.output
