"""Endpoint names of Kubernetes pods."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.core.state import pods

NAMESPACES = st.text("ab-", min_size=1, max_size=63)
PODS = st.text("ab-.", min_size=1, max_size=253)


def test_pod_endpoint_name_contains_the_pod_name_and_namespace():
    assert pods.pod_endpoint_name("db-0", "shop") == "db-0.shop.pod"
    assert pods.namespace_of("wiki.example.org.bank.pod") == "bank"


@pytest.mark.parametrize("name", ["web", "web.blue", "web.pod", "pod", ".shop.pod", "web..pod"])
def test_non_pod_endpoint_has_no_kubernetes_namespace(name):
    assert pods.namespace_of(name) == ""


@pytest.mark.parametrize(
    ("name", "namespace", "expected"),
    [
        ("db-0", "shop", ("db-0.shop.pod", "db-0")),
        ("db-0", "", ("db-0",)),
        ("db-0", "kube-system", ("db-0",)),
        ("db-0.bank.pod", "shop", ("db-0.bank.pod",)),
        ("wiki.example.org", "bank", ("wiki.example.org",)),
    ],
)
def test_short_pod_name_resolves_only_in_the_clients_namespace(name, namespace, expected):
    assert pods.candidate_endpoint_names(name, namespace) == expected


@given(PODS, NAMESPACES)
def test_pod_name_of_any_length_resolves_in_full_and_truncated_form(pod, namespace):
    name = pods.pod_endpoint_name(pod, namespace)
    assert len(name) <= pods.NAME_MAX_CHARS
    assert (
        pods.candidate_endpoint_names(f"{pod}.{namespace}.pod", "")
        == pods.candidate_endpoint_names(name, "")
        == (name,)
    )


def test_long_pod_names_stay_distinct_after_truncation():
    names = {pods.pod_endpoint_name("p" * 80 + pod, "n" * 60 + space) for pod in "ab" for space in "ab"}
    assert len(names) == 4
    neighbour = pods.pod_endpoint_name("client", "n" * 60 + "a")
    found = pods.candidate_endpoint_names("p" * 80 + "b", pods.namespace_of(neighbour))
    assert found[0] == pods.pod_endpoint_name("p" * 80 + "b", "n" * 60 + "a")
