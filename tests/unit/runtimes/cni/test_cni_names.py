"""The names that endpoints get from each runtime."""

import hashlib

import pytest

from meshd.runtimes.cni.names import derive_name_and_aliases, is_valid_endpoint_name


@pytest.mark.parametrize(
    ("pod", "start"), [("p" * 64, "p" * 54 + "-"), ("a b", "a-b-"), ("_.-web", "web-"), ("ää", "")]
)
def test_a_name_that_does_not_fit_ends_in_its_hash(pod, start):
    digest = hashlib.blake2b(pod.encode(), digest_size=4).hexdigest()
    assert derive_name_and_aliases({"K8S_POD_NAME": pod}, "c1") == (start + digest, ())


@pytest.mark.parametrize(
    ("id_", "kept"),
    [("x" * 63, True), ("x" * 64, False), ("a" * 11, True), ("a" * 12, False), ("a" * 12 + "x", True)],
)
def test_a_containers_id_is_its_name_unless_it_is_long_or_random(id_, kept):
    assert derive_name_and_aliases({}, id_) == (id_ if kept else None, ())


def test_only_a_pod_of_kubernetes_has_its_namespace_in_its_name():
    podman = {"K8S_POD_NAME": "db-0", "K8S_POD_NAMESPACE": "shop"}
    assert derive_name_and_aliases(podman, "c1") == ("db-0", ())
    assert derive_name_and_aliases(podman | {"K8S_POD_UID": "1"}, "c1") == ("db-0.shop.pod", ())


@pytest.mark.parametrize(
    ("more", "names"),
    [
        ({}, ("web.shop", ("shop",))),
        ({"NOMAD_GROUP_NAME": "shop"}, ("shop", ("shop.shop",))),
        ({"NOMAD_NAMESPACE": "test"}, ("web.shop.test", ("shop.test",))),
        ({"K8S_POD_NAME": "own"}, ("own", ("web.shop", "shop"))),
    ],
)
def test_a_nomad_allocation_is_named_after_its_group_and_job(more, names):
    args = {"NOMAD_JOB_ID": "shop", "NOMAD_GROUP_NAME": "web", "NOMAD_NAMESPACE": "default"}
    assert derive_name_and_aliases(args | more, "c1") == names


def test_a_dispatched_nomad_job_gets_valid_names():
    name, aliases = derive_name_and_aliases(
        {"NOMAD_JOB_ID": "report/dispatch-1", "NOMAD_GROUP_NAME": "a b"}, "c1"
    )
    assert all(map(is_valid_endpoint_name, (name, *aliases)))
