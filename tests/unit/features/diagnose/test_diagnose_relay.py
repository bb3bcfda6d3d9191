"""A third host passes a trace's queries on to a host that cannot be reached directly."""

from meshd.features.diagnose.evidence.evidence import LOOK
from meshd.features.diagnose.evidence.evidence_request import EvidenceRequest
from meshd.features.diagnose.facts import End, HostEvidence
from meshd.features.diagnose.trace import relay
from tests.unit.features.diagnose.asking import Tcp, connected


async def test_a_query_reaches_a_blocked_host_through_a_third(monkeypatch, autojump_clock):
    here, there, third = connected(3)
    tcp, here.peers.streams.silent = Tcp(monkeypatch), {there.me}
    deliver = here.peers.streams.query

    async def query(host, address, sent):
        tcp.outcome = None if host == third.me else ConnectionRefusedError()  # only the third host connects
        return await deliver(host, address, sent)

    here.peers.streams.query = query
    hosts, end = relay.Hosts(here, [there.me.hex()]), End("host2", "", host=there.me.hex())
    found = await hosts.ask(LOOK, EvidenceRequest((end, end), ""), required=True)
    assert (found, hosts.through) == (
        {there.me.hex(): HostEvidence(accelerates=False)},
        {there.me.hex(): third.me},
    )
