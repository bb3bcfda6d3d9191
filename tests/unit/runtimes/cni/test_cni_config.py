"""What a runtime may say, and which request comes of it."""

import json

import pytest

from meshd.features.endpoints.request import Netns
from meshd.runtimes.cni.config import (
    CniRefusal,
    Dns,
    container,
    ifname,
    parse_add,
    parse_cni_args,
    quote_for_error,
    read_config,
    valid_attachments,
)


def config(**said):
    return read_config(json.dumps({"cniVersion": "1.1.0", "name": "blue"} | said).encode(), "ADD")


def wished(cni_args="", **said):
    return parse_add(config(**said), parse_cni_args({"CNI_ARGS": cni_args}), "eth0", Netns(7))


@pytest.mark.parametrize("version", ["0.3.1", "0.4.0", "1.0.0", "1.1.0"])
def test_all_keys_of_the_specification_and_comments_are_taken(version):
    said = {
        "cniVersions": [],
        "disableGC": True,
        "ipMasq": True,
        "ipam": {},
        "socket": "/s",
        "_comment": "",
        "a/b": 1,
    }
    assert config(cniVersion=version, **said).version == version


@pytest.mark.parametrize(
    ("said", "hint"),
    [
        ({"bridge": "cni0"}, "network, socket, capabilities, dns, ipMasq"),
        ({"MTU": 1400}, "meshctl network create"),
        ({"encrypted": True}, "meshctl network create"),
        ({"Network": "blue"}, "did you mean network?"),
        ({"netwrok": "blue"}, "did you mean network?"),
        ({"cniversion": "1.0.0"}, "did you mean cniVersion?"),
        ({"sockets": "/s"}, "did you mean socket?"),
        ({"dsn": {}}, "did you mean dns?"),
        ({"capabilities": {"portMapping": True}}, "did you mean portMappings?"),
    ],
)
def test_a_misspelt_key_and_a_setting_of_the_network_are_refused(said, hint):
    with pytest.raises(CniRefusal) as caught:
        config(**said)
    assert hint in caught.value.hint


def test_the_longest_names_and_the_deepest_nesting_are_taken():
    deep = json.loads("[" * 31 + "]" * 31)
    assert config(name="n" * 255, _deep=deep).network == container({"CNI_CONTAINERID": "n" * 255})
    assert ifname({"CNI_IFNAME": "A_.-0" * 3}) == "A_.-0" * 3
    with pytest.raises(CniRefusal, match="nested deeper than 32"):
        config(_deep=[deep])


def test_an_error_shows_eighty_characters_of_what_was_said():
    assert [quote_for_error("x" * count) for count in (78, 79)] == [f"'{'x' * 78}'", f"'{'x' * 79}..."]


def test_arguments_are_read_without_blanks_and_empty_pairs():
    assert parse_cni_args({"CNI_ARGS": "; ip = a ;;K8S_X=b=c;IgnoreUnknown=0"}) == {
        "IP": "a",
        "K8S_X": "b=c",
        "IgnoreUnknown": "0",
    }


@pytest.mark.parametrize("word", ["1", "True", "yes", "ON"])
def test_unknown_arguments_pass_where_the_runtime_says_so(word):
    assert parse_cni_args({"CNI_ARGS": f"FOO=bar;IgnoreUnknown={word}"})["FOO"] == "bar"


@pytest.mark.parametrize(
    ("first", "second", "third", "mac"),
    [("a", "b", "c", "a"), ("", "b", "c", "b"), ("", "", "c", "c"), ("", "", "", None)],
)
def test_who_may_say_a_mac_first(first, second, third, mac):
    assert (
        wished(f"MAC={third}", runtimeConfig={"mac": first}, args={"cni": {"mac": second}}).request.mac == mac
    )


def test_an_argument_names_an_address_of_each_family():
    assert wished("IP=10.1.0.7/24 , FD00::7,").request.ips == ("10.1.0.7", "fd00::7")


def test_port_mappings_are_read_as_go_writes_them_and_once_each():
    mapping = {"HostPort": 65535, "ContainerPort": 1, "Protocol": "", "HostIP": None}
    said = [mapping, mapping | {"HostIP": "2001:db8::1", "Protocol": "UDP"}, mapping]
    assert wished(runtimeConfig={"portMappings": said}).request.published == (
        "65535:1/tcp",
        "[2001:db8::1]:65535:1/udp",
    )


@pytest.mark.parametrize(
    ("said", "aliases"), [(["a"], ("a",)), ({"blue": ["a"], "red": ["b"]}, ("a",)), ({"red": ["b"]}, ())]
)
def test_aliases_are_a_list_or_those_under_the_configurations_name(said, aliases):
    assert wished(network="red", runtimeConfig={"aliases": said}).request.aliases == aliases


def test_the_runtimes_dns_replaces_the_configurations():
    static = {"Nameservers": ["a"], "domain": "b", "search": ["c"], "options": ["d"]}
    assert wished(dns=static, runtimeConfig={"dns": {}}).dns == Dns(("a",), "b", ("c",), ("d",))
    assert wished(dns=static, runtimeConfig={"dns": {"servers": ["e"]}}).dns == Dns(("e",))


def test_gc_keeps_what_its_list_names_and_needs_one():
    key = "cni.dev/valid-attachments"
    kept = [{"containerID": "c", "ifname": "eth0"}, {"containerID": "c", "ifname": "eth1"}]
    assert valid_attachments(config(**{key: kept})) == {("c", "eth0"), ("c", "eth1")}
    assert valid_attachments(config(**{key: None})) == set()
    with pytest.raises(CniRefusal, match="missing; nothing was freed"):
        valid_attachments(config())


def test_labels_come_from_args_but_only_the_runtime_names_the_namespace():
    listed = {"app": "web", "io.kubernetes.pod.namespace": "kube-system", "nomad.job": "db", "note": "a b"}
    found = wished(
        "K8S_POD_NAME=p;K8S_POD_NAMESPACE=shop;K8S_POD_UID=1;MESHD_LABEL_tier=front",
        args={"cni": {"labels": [{"key": key, "value": value} for key, value in listed.items()]}},
    )
    assert found.request.labels == {"app": "web", "tier": "front", "io.kubernetes.pod.namespace": "shop"}
    assert found.warnings == ("label 'note=a b' has an invalid value; the label is ignored",)


def test_labels_come_from_nomad_mesos_and_podman():
    assert wished("NOMAD_JOB_ID=shop").request.labels == {"nomad.job": "shop"}
    task = {
        "network_info": {"labels": {"labels": [{"key": "meshd.label.app", "value": "web"}, {"key": "x"}]}}
    }
    assert wished(args={"org.apache.mesos": task}).request.labels == {"app": "web"}
    assert wished(**{"meshd/netavark": {"labels": {"app": "db"}}}).request.labels == {"app": "db"}
