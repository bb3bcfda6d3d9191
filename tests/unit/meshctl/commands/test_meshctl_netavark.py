"""What podman says in netavark's words, and what meshd is asked and answers. With podman: tests/lab/runtimes."""

import json
import sys

import pytest

from meshcni import plugin
from meshctl import __version__
from meshctl.client import Client
from meshctl.commands import netavark, podman
from meshctl.errors import Failed
from meshd.runtimes.cni.config import NETAVARK

BLUE = {
    "name": "blue", "driver": "overlay", "subnets": ["10.1.0.0/24"], "gateways": ["10.1.0.1"], "internal": False,
    "mtu": 1450, "vni": 7, "host_access": False, "broadcast": True, "options": {"allow": "forwarding,dhcp-server"},
}  # fmt: skip
GONE = (404, {"error": "no network", "hint": "", "code": "not-found"})


def test_a_range_of_ports_of_two_protocols_is_told_one_by_one():
    mapping = {
        "host_port": 8000,
        "container_port": 80,
        "range": 2,
        "protocol": "tcp,udp",
        "host_ip": "192.0.2.1",
    }
    assert [
        (*one.values(),)
        for one in netavark.to_cni_port_mappings([mapping, {"host_port": 53, "container_port": 53}])
    ] == [
        (8000, 80, "tcp", "192.0.2.1"),
        (8001, 81, "tcp", "192.0.2.1"),
        (8000, 80, "udp", "192.0.2.1"),
        (8001, 81, "udp", "192.0.2.1"),
        (53, 53, "tcp", ""),
    ]


def test_a_network_that_is_there_is_joined_and_another_is_made_with_what_podman_said(daemon):
    client = Client(str(daemon.path))
    daemon.answers["GET /v1/networks/blue"] = (200, BLUE)
    there = podman.create_network(
        client, {"name": "podman1", "options": {"network": "blue"}, "dns_enabled": True}
    )
    assert there["options"] == {"network": "blue"}
    assert (there["subnets"], there["dns_enabled"], there["internal"]) == ([], False, False)
    assert daemon.asked() == ["GET /v1/networks/blue"]
    daemon.answers |= {"GET /v1/networks/blue": GONE, "POST /v1/networks": (201, BLUE)}
    subnet = {"subnet": "10.1.0.0/24", "gateway": "10.1.0.9"}
    podman.create_network(
        client, {"name": "blue", "subnets": [subnet], "options": {"driver": "overlay", "arp": "no"}}
    )
    made = daemon.requests[-1].body
    assert (made["subnets"], made["gateways"]) == (["10.1.0.0/24"], ["10.1.0.9"])
    assert (made["driver"], made["options"]) == ("overlay", {"arp": "no"})


@pytest.mark.parametrize(
    ("said", "error"),
    [
        ({"options": {"mtu": "large"}}, "option mtu cannot be 'large'"),
        ({"options": {"broadcast": "maybe"}}, "option broadcast cannot be 'maybe'"),
        ({"options": {"metric": "9" * 10}}, "option metric cannot be"),
        (
            {"subnets": [{"subnet": "10.1.0.0/24", "lease_range": {"end_ip": "10.1.0.9"}}]},
            "does not support --ip-range",
        ),
        ({"ipam_options": {"driver": "dhcp"}}, "does not support --ipam-driver dhcp"),
        ({"network_interface": "br0"}, "does not support --interface-name"),
        ({"network_dns_servers": ["192.0.2.53"]}, "does not support --dns"),
        ({"routes": [{"destination": "10.9.0.0/16", "gateway": "10.2.0.9"}]}, "is not in any subnet"),
        ({"routes": [{"destination": "fd09::/48", "gateway": "10.1.0.9"}]}, "is not in any subnet"),
        (
            {"routes": [{"destination": "10.9.0.0/16", "route_type": "blackhole"}]},
            "only routes via a gateway",
        ),
    ],
)
def test_a_flag_that_cannot_be_honoured_is_refused(daemon, said, error):
    daemon.answers["GET /v1/networks/blue"] = (200, BLUE)
    with pytest.raises(Failed, match=error):
        podman.create_network(Client(str(daemon.path)), {"name": "blue", **said})
    assert "POST /v1/networks" not in daemon.asked()


def test_podman_stores_only_its_own_options_and_routes(daemon):
    daemon.answers |= {"GET /v1/networks/blue": (200, BLUE), "POST /v1/networks/compare/blue": (200, [])}
    options = {"encrypted": "false", "mtu": "1450"}
    routes = [{"destination": "10.9.0.0/16", "gateway": "10.1.0.9"}]
    wanted = {"name": "blue", "options": options | {"metric": "50"}, "routes": routes}
    record = podman.create_network(Client(str(daemon.path)), wanted)
    assert (record["options"], record["routes"]) == ({"network": "blue", "metric": "50"}, routes)


def test_an_unknown_option_is_answered_with_podmans_own_spelling(daemon):
    refusal = {
        "error": "unknown option 'x'",
        "hint": "known: vip; --mtu is a flag",
        "choices": ["vip"],
        "code": "bad-request",
    }
    daemon.answers |= {"GET /v1/networks/blue": GONE, "POST /v1/networks": (400, refusal)}
    with pytest.raises(Failed) as caught:
        podman.create_network(Client(str(daemon.path)), {"name": "blue", "options": {"x": "1"}})
    assert caught.value.hint.startswith("known: vip, driver, parent, mode, mtu")


def test_a_container_is_attached_by_cni_and_podman_told_what_it_has_inside(monkeypatch):
    asked = {
        "container_id": "c1",
        "container_name": "web",
        "network": {"name": "podman1", "options": {"network": "blue"}},
        "network_options": {"interface_name": "eth0", "static_ips": ["10.1.0.9"], "aliases": None},
    }
    monkeypatch.setattr(plugin.posix, "environ", {})
    monkeypatch.setitem(plugin.COMMANDS, "ADD", lambda config, raw: raw)
    config = json.loads(netavark.run_cni_operation("ADD", asked, "/run/netns/c1", "/run/x/api.sock"))
    assert (config["name"], config["network"], config["socket"]) == ("podman1", "blue", "/run/x/cni.sock")
    assert config["runtimeConfig"]["ips"] == ["10.1.0.9"]
    assert plugin.posix.environ[b"CNI_ARGS"] == b"IgnoreUnknown=1;K8S_POD_NAME=web"
    result = {
        "interfaces": [
            {"name": "eth0", "mac": "out"},
            {"name": "eth0", "mac": "in", "sandbox": "/run/netns/c1"},
        ],
        "ips": [{"address": "10.1.0.9/24", "gateway": "10.1.0.1"}, {"address": "fd00::9/64"}],
        "dns": {"nameservers": ["192.0.2.53"]},
    }
    assert netavark.status(result, asked) == {
        "dns_search_domains": [],
        "dns_server_ips": ["192.0.2.53"],
        "interfaces": {
            "eth0": {
                "mac_address": "in",
                "subnets": [{"ipnet": "10.1.0.9/24", "gateway": "10.1.0.1"}, {"ipnet": "fd00::9/64"}],
            }
        },
    }


@pytest.fixture
def ask(meshctl, monkeypatch):
    """Call the plugin as netavark does; return its status and its answer."""
    monkeypatch.setattr(plugin.posix, "environ", {})

    def run(document, *words):
        result = meshctl("netavark", "plugin", *words, input=json.dumps(document) if document else "")
        return result.exit_code, json.loads(result.stdout or "null")

    return run


PLAIN = {"container_id": "c1", "network": {"name": "blue"}, "network_options": {"interface_name": "eth1"}}


def test_info_needs_no_input_and_no_daemon(ask):
    assert ask(None, "info") == (0, {"version": __version__, "api_version": "1.0.0"})


@pytest.mark.parametrize(
    ("said", "made"),
    [
        ({"internal": True}, {"internal": True}),
        ({"ipv6_enabled": True}, {"ipv6": True}),
        ({"options": {"com.docker.network.driver.mtu": "1300"}}, {"mtu": 1300}),
        ({"options": {"mtu": "1300", "host-access": "true"}}, {"mtu": 1300, "host_access": True}),
        ({"subnets": [{"subnet": "10.1.0.0/24"}]}, {"subnets": ["10.1.0.0/24"]}),
        (
            {"name": "x", "options": {"network": "blue", "parent": "eth0", "mode": "l2"}},
            {"parent": "eth0", "mode": "l2"},
        ),
    ],
)
def test_podmans_record_keeps_its_own_fields_and_leaves_addresses_to_meshd(daemon, ask, said, made):
    daemon.answers["POST /v1/networks"] = (201, BLUE | {"internal": True})
    wanted = {"name": "blue", "id": "p1", **said}
    ours = {
        "options": {"network": "blue"},
        "subnets": [],
        "ipam_options": {"driver": "none"},
        "dns_enabled": False,
    }
    assert ask(wanted, "create") == (0, wanted | ours | {"internal": True})
    plain = {"name": "blue", "subnets": [], "gateways": [], "internal": False, "ipv6": False, "options": {}}
    assert daemon.requests[-1].body == plain | made


def test_no_network_is_made_where_the_daemon_cannot_tell_whether_it_is_there(daemon, ask):
    daemon.answers["GET /v1/networks/blue"] = (503, {"error": "starting"})
    assert ask({"name": "blue"}, "create") == (1, {"error": "starting"})


def test_setup_is_an_add_and_teardown_a_del_with_all_that_podman_said(ask, monkeypatch, tmp_path):
    calls = []

    def operation(config, raw):
        assert json.loads(raw) == config
        calls.append((dict(plugin.posix.environ), config))
        links = [{"name": name, "mac": f"of {name}", "sandbox": "/ns"} for name in ("eth0", "eth1")]
        return json.dumps({"interfaces": links, "ips": [], "dns": {"search": ["blue"]}}).encode()

    monkeypatch.setattr(plugin, "COMMANDS", {"ADD": operation, "DEL": operation})
    more = {
        "network_options": {
            "interface_name": "eth1",
            "static_mac": "02:01",
            "aliases": ["www"],
            "options": {"allow": "forwarding+dhcp-server", "metric": "7"},
        },
        "port_mappings": [{"host_port": 8080, "container_port": 80}],
    }
    inside = {"eth1": {"mac_address": "of eth1", "subnets": []}}
    assert ask(PLAIN | more, "setup", "/ns") == (
        0,
        {"dns_search_domains": ["blue"], "dns_server_ips": [], "interfaces": inside},
    )
    assert ask(PLAIN, "teardown", "/ns") == (0, None)
    variables = {
        b"CNI_CONTAINERID": b"c1",
        b"CNI_NETNS": b"/ns",
        b"CNI_IFNAME": b"eth1",
        b"CNI_ARGS": b"IgnoreUnknown=1;K8S_POD_NAME=",
    }
    assert [told for told, _ in calls] == [
        variables | {b"CNI_COMMAND": command} for command in (b"ADD", b"DEL")
    ]
    config = {
        "cniVersion": "1.0.0",
        "name": "blue",
        "type": "meshd",
        "network": "blue",
        "socket": f"{tmp_path}/cni.sock",
    }
    port = {"hostPort": 8080, "containerPort": 80, "protocol": "tcp", "hostIP": ""}
    assert [told.pop(NETAVARK) for _, told in calls] == [{"metric": 7, "routes": []}, {}]
    assert calls[0][1].pop("allow") == ["forwarding", "dhcp-server"]
    assert [told for _, told in calls] == [
        config | {"runtimeConfig": {"portMappings": [port], "ips": [], "mac": "02:01", "aliases": ["www"]}},
        config | {"runtimeConfig": {"portMappings": [], "ips": [], "mac": "", "aliases": []}},
    ]


def test_an_unknown_option_of_a_container_fails_its_setup_but_not_its_teardown(ask, monkeypatch):
    monkeypatch.setitem(plugin.COMMANDS, "DEL", lambda *_: b"")
    asked = PLAIN | {"network_options": {"interface_name": "eth0", "options": {"host_interface_name": "x"}}}
    assert "blue:host_interface_name=: meshd has no such option" in ask(asked, "setup", "/ns")[1]["error"]
    assert ask(asked, "teardown", "/ns") == (0, None)


def test_a_result_may_name_no_name_server():
    result = {"interfaces": [{"name": "eth1", "mac": "02:01", "sandbox": "/ns"}], "ips": []}
    assert netavark.status(result, PLAIN)["dns_server_ips"] == []


@pytest.mark.parametrize(
    ("error", "said"),
    [
        (Failed("no", "do so"), "no (do so)"),
        (plugin.CniError(7, "no", "do so"), "no (do so)"),
        (plugin.CniError(7, "no"), "no"),
        (OSError(28, "No space"), "no space"),
    ],
)
def test_an_error_is_one_line_of_json_with_its_hint(ask, monkeypatch, error, said):
    def fail(*_):
        raise error

    monkeypatch.setitem(plugin.COMMANDS, "DEL", fail)
    assert ask(PLAIN, "teardown") == (1, {"error": said})


@pytest.mark.parametrize("document", [None, {"a": 1}, [1]])
def test_a_request_of_another_form_is_an_error_in_json_too(ask, document):
    status, answer = ask(document, "setup")
    assert status == 1
    assert answer["error"].startswith("the request does not follow netavark's plugin API: ")


@pytest.mark.parametrize(
    ("program", "command"), [("my ctl", "'{}/my ctl'"), ("__main__.py", "/python -m meshctl")]
)
def test_the_plugin_starts_the_meshctl_that_installed_it(meshctl, monkeypatch, tmp_path, program, command):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "argv", [program, "netavark", "install"])
    monkeypatch.setattr(sys, "executable", "/python")
    meshctl("netavark", "install", "--dir", str(tmp_path))
    assert (
        tmp_path / "meshd"
    ).read_text() == f'#!/bin/sh\nexec {command.format(tmp_path)} netavark plugin "$@"\n'


def test_a_network_is_made_with_the_subnets_and_gateways_of_both_families(daemon, ask):
    gateways = {"10.1.0.0/24": "10.1.0.9", "fd00::/64": "fd00::9"}
    daemon.answers["POST /v1/networks"] = (201, BLUE | {"subnets": [*gateways]})
    subnets = [{"subnet": cidr, "gateway": gateway} for cidr, gateway in gateways.items()]
    assert ask({"name": "blue", "subnets": subnets}, "create")[0] == 0
    made = daemon.requests[-1].body
    assert dict(zip(made["subnets"], made["gateways"], strict=True)) == gateways


def test_a_network_that_is_joined_by_its_id_is_recorded_by_its_name(daemon, ask):
    daemon.answers["GET /v1/networks/b1b1"] = (200, BLUE)
    assert ask({"name": "x", "options": {"network": "b1b1"}}, "create")[1]["options"] == {"network": "blue"}


def test_a_daemon_that_is_away_is_an_error_in_json(ask):
    status, answer = ask({"name": "blue"}, "create")
    assert (status, answer["error"].startswith("meshd is not reachable at ")) == (1, True)
