"""200 generated sets of NetworkPolicies on real Kubernetes. test_real_kubernetes.py tries the first few."""

from contextlib import ExitStack

import pytest

from tests.real.rigs import conda
from tests.real.rigs.ninepods import NinePods
from tests.real.rigs.realkubernetes import START_S, running

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(conda.INSTALL_TIMEOUT_S + 4 * START_S),
]


@pytest.fixture(scope="module")
def nine(real_lab, image, tmp_path_factory):
    with running(real_lab, image, tmp_path_factory.mktemp("kubernetes")) as cluster, ExitStack() as stack:
        cluster.enforce_policies()
        yield NinePods(cluster, stack)


@pytest.mark.parametrize(("mode", "seeds"), [("iptables", range(100)), ("nftables", range(100, 200))])
def test_every_connection_is_as_predicted(nine, mode, seeds, record_property):
    with nine.cluster.proxy(mode, cluster_cidr=True):
        nine.set_policies()
        nine.settle("without policies", START_S)
        record_property("figure", f"kube-proxy in {mode} mode, {nine.try_generated(seeds)}")
