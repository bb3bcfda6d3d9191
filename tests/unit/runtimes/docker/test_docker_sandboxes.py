"""Which names Docker's resolver knows, and whether the queries that it forwards reach meshd."""

import io
import json
import os
import tarfile
from types import SimpleNamespace

import pytest

from meshd.runtimes.docker.dns import dnswarning
from meshd.runtimes.docker.dns.dnswarning import FailingContainer
from meshd.runtimes.docker.helper import engine, sandboxes
from meshd.runtimes.docker.helper.sandboxes import ContainerDnsInfo, ContainerNameIndex

MESHD, SITE, IP = "169.254.53.53", "192.0.2.53", bytes([10, 1, 0, 2])


def test_a_name_is_known_on_its_network_until_its_last_container_has_left():
    known, asker = ContainerNameIndex(), ContainerDnsInfo("c0", "k0", {"front": []})

    def holders(name):
        return sorted(each.key for _, each in known.holders(asker, name))

    known.put(ContainerDnsInfo("c1", "k1", {"front": ["web"], "back": ["db"]}))
    known.put(ContainerDnsInfo("c2", "k2", {"front": ["web"]}))
    assert (holders("web"), holders("db")) == (["k1", "k2"], [])
    known.put(ContainerDnsInfo("c1", "k1", {"back": ["db"]}))
    assert holders("web") == ["k2"]
    known.put(ContainerDnsInfo("c2"))
    assert holders("web") == []
    assert [*known.by_key] == ["k1"]


@pytest.mark.parametrize(
    ("resolv_conf", "flag", "gateway", "found"),
    [
        (
            b"nameserver 127.0.0.11\n# ExtServers: [host(192.0.2.1) ::1]\n",
            None,
            "",
            ["host(192.0.2.1)", "::1"],
        ),
        (b"nameserver 127.0.0.11\n", [SITE], "10.1.0.1", [SITE]),
        (b"nameserver 127.0.0.11\n", [MESHD], "", None),
        (b"nameserver 127.0.0.11\n", None, "10.1.0.1", None),
    ],
)
async def test_forwarders_come_from_dockers_comment_or_else_from_the_flag(
    monkeypatch, resolv_conf, flag, gateway, found
):
    archive, member = io.BytesIO(), tarfile.TarInfo("resolv.conf")
    member.size = len(resolv_conf)
    with tarfile.open(fileobj=archive, mode="w") as tar:
        tar.addfile(member, io.BytesIO(resolv_conf))

    networks = {"blue": {"EndpointID": "e1", "Gateway": gateway}}
    container = json.dumps({"HostConfig": {"Dns": flag}, "NetworkSettings": {"Networks": networks}})

    async def fetch(_path, what):
        return archive.getvalue() if "/archive" in what else container

    monkeypatch.setattr(engine, "get_bytes", fetch)
    assert await sandboxes.read_upstream_resolvers("socket", "c1") == found


@pytest.mark.parametrize(
    ("forwarders", "own", "asked", "internal", "reached"),
    [
        ([SITE], SITE, False, False, True),
        ([f"host({SITE})"], SITE, True, False, False),
        (["198.51.100.1", MESHD], SITE, False, False, False),
        ([SITE], SITE, False, True, False),
        ([SITE, MESHD], SITE, False, True, True),
        (None, SITE, False, False, True),
        (None, "127.0.0.53", False, False, False),
        (None, SITE, False, True, False),
        (None, SITE, True, True, True),
    ],
)
def test_whether_forwarded_queries_reach_meshd(forwarders, own, asked, internal, reached):
    directory = SimpleNamespace(askers={"10.1.0.2"} if asked else set())
    resolver = SimpleNamespace(directory=directory, own_resolvers=[own], redirected=[SITE])
    assert dnswarning.forwarders_reach_meshd(resolver, forwarders, [IP], internal=internal) == reached


def test_only_a_regular_file_is_read_as_a_containers_resolv_conf(tmp_path):
    (tmp_path / "file").write_bytes(
        b"# nameserver 192.0.2.1\nnameserver\t192.0.2.2 # own\r\nnameserver ::1\n\xff"
    )
    os.mkfifo(tmp_path / "pipe")
    file, *others = (
        sandboxes.read_resolv_conf(ContainerDnsInfo("c", resolv_conf=str(tmp_path / name)))
        for name in ("file", "pipe", "missing", "")
    )
    assert (sandboxes.name_servers(file), others) == (["192.0.2.2", "::1"], [None] * 3)


@pytest.mark.parametrize(
    ("name_servers", "bypass"),
    [
        (["198.51.100.1", "127.0.0.11"], "198.51.100.1"),
        (["2001:db8::53"], "2001:db8::53"),
        *(([first, "198.51.100.1"], "") for first in ("127.0.0.11", "::1", SITE, MESHD, "10.1.0.53")),
        ([], ""),
    ],
)
def test_whether_a_containers_resolv_conf_bypasses_meshd(name_servers, bypass):
    directory = SimpleNamespace(is_on_network=lambda address: address.startswith("10.1."))
    assert (
        dnswarning.bypassing_name_server(
            SimpleNamespace(directory=directory, redirected=[SITE]), name_servers
        )
        == bypass
    )


def test_the_alarm_names_a_few_containers_and_the_remedy_for_them():
    probed, unhelped = (
        FailingContainer("walled", True, ""),
        [FailingContainer(f"c{n}", False, "no way in") for n in range(7)],
    )
    assert dnswarning.dns_failure_alarm([]) is None
    assert dnswarning.dns_failure_alarm([probed]).remedy == "meshctl trace walled walled.mesh.internal"
    found = dnswarning.dns_failure_alarm([probed, *unhelped])
    assert "(c0, c1, c2, c3, c4 and 2 more)" in found.summary
    assert found.summary.endswith("failed: no way in")
    assert found.remedy == "meshctl docker dns"


def test_dockers_settings_are_no_remedy_for_an_internal_container_on_an_old_docker():
    worker = FailingContainer("worker", False, "", is_internal_on_old_docker=True)
    assert "(app)" in dnswarning.dns_failure_alarm([worker, FailingContainer("app", False, "")]).summary
    found = dnswarning.dns_failure_alarm([worker])
    assert "(worker): they are only on internal networks" in found.summary
    assert not found.remedy
