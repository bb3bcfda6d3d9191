"""The SRV records of services."""

from ipaddress import ip_address

import dns.message
import pytest

from meshd.core.state.names import Names
from meshd.core.state.networks.request import NetworkRequest
from meshd.core.state.readiness import RemoteReachability
from meshd.features.dns import message
from meshd.features.dns.zone import QuerySender, Zone
from meshd.features.networks import networks
from meshd.features.services import manage
from meshd.features.services.dnsnames import DnsNames
from meshd.features.services.model.spec import ServiceRequest
from tests.support.attaching import ask
from tests.support.operations import set_draining
from tests.support.world import World, attach


class Site:
    """The service web, with two backends of the same name."""

    async def build(self, subnet="10.1.0.0/24"):
        self.host, other = World(2).hosts
        self.network = await networks.create_network(self.host, NetworkRequest("blue", "overlay", (subnet,)))
        self.backends = [await attach(host, ask(name="web")) for host in (self.host, other)]
        self.ips = [str(ip_address(each.endpoint.ips[0])) for each in self.backends]
        await manage.create(
            self.host.features.services.ctx, ServiceRequest("blue", "web", ("80:8000", "53:5353/udp"))
        )
        return self

    def ask(self, name, kind=message.SRV, on=None):
        """Return the answer's records, or its code if it has none, or None if the query is relayed."""
        host = self.host
        zone = Zone(
            Names(),
            host.endpoints,
            host.networks,
            {},
            RemoteReachability(),
            DnsNames(host.features.services.service_table),
        )
        if (found := zone.answer(name, kind, QuerySender((self.network.id,) if on is None else on))) is None:
            return None
        query = dns.message.make_query(name, kind).to_wire()
        reply = dns.message.from_wire(message.Reply(message.read(query), found, 65535).pack(query))
        return [each for rrset in reply.answer for each in rrset] or reply.rcode()

    def resolve(self, record, kind=message.A):
        (address,) = self.ask(record.target.to_text(omit_final_dot=True), kind)
        return address.address, record.port


@pytest.mark.parametrize(("subnet", "kind"), [("10.1.0.0/24", message.A), ("fd00:1::/64", message.AAAA)])
async def test_each_record_leads_to_one_backend_and_its_own_port(subnet, kind):
    site = await Site().build(subnet)
    for name, ports in (
        ("_80._tcp.web.blue", [8000]), ("_80._tcp.web", [8000]), ("_53._udp.web.blue", [5353]), ("web.blue", [8000, 5353]),
    ):  # fmt: skip
        found = [site.resolve(record, kind) for record in site.ask(f"{name}.mesh.internal")]
        assert sorted(found) == sorted((ip, port) for ip in site.ips for port in ports)


async def test_a_draining_backend_loses_its_record_but_its_name_still_resolves():
    site, name = await Site().build(), "_80._tcp.web.blue.mesh.internal"
    before = site.ask(name)
    await set_draining(site.host, site.backends[0].id, draining=True)
    assert [*map(site.resolve, site.ask(name))] == [(site.ips[1], 8000)]
    assert {site.resolve(record)[0] for record in before} == {*site.ips}


async def test_other_names_have_no_records():
    site = await Site().build()
    for name in ("_81._tcp.web", "_80._udp.web", "_80._tcp.db", "_80._tcp.web.red", "10-1-0-99.web"):
        assert site.ask(f"{name}.mesh.internal") == message.NXDOMAIN
    assert site.ask("_tcp.web.blue.mesh.internal") == message.NOERROR, "it has names below it"
    assert site.ask("_80._tcp.web.blue.mesh.internal", message.A) == message.NOERROR
    assert site.ask("_80._tcp.web.blue.mesh.internal", on=()) == message.NXDOMAIN
    assert site.ask("_80._tcp.web") is None
