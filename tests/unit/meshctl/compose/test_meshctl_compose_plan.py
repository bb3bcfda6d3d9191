"""Which placements `meshctl compose up` refuses, given a project and the hosts' answers."""

import contextlib
import json
import random
import tomllib
from pathlib import Path

import pytest

from meshctl import dockercli
from meshctl.compose.checks import checks, mountchanges, servicekeys
from meshctl.compose.local import locations
from meshctl.compose.model import networks, placement
from meshctl.compose.model.placement import Placement
from meshctl.compose.model.plan import UpOptions
from meshctl.compose.model.project import COMPLETED, STARTED, Project
from meshctl.errors import Failed, NotFound

HOSTS = ("host1", "host2", "host3")
FOLDER = Path("/nonexistent/shop")
VOLUMES = {
    "rows": {"name": "shop_rows"},
    "nas": {"name": "shop_nas", "driver_opts": {"type": "nfs", "device": ":/shop"}},
    "bound": {"name": "shop_bound", "driver_opts": {"type": "none", "o": "bind", "device": "/srv/media"}},
}
NETWORKS = {"default": {"name": "shop_default"}, "proxy": {"name": "proxy", "external": True}}


class Daemon:
    """Knows no network, and answers a survey with the records and with what the test gives for each host."""

    def __init__(self, answers, data):
        empty = {key: [] for key in ("containers", "volumes", "data", "bridges", "last_services")} | {
            "folders": {}
        }
        self.hosts = [{"host": host, "error": ""} | empty | answers.get(host, {}) for host in HOSTS]
        self.data = data

    def for_all_hosts(self):
        return self

    def get(self, route, name=None, **_):
        if name is None:
            return []
        if route == "networks":
            raise NotFound("no such network")
        return json.loads(json.dumps({"hosts": self.hosts, "data": self.data}))


@pytest.fixture(autouse=True)
def empty_docker(monkeypatch):
    monkeypatch.setattr(dockercli, "run_for_output", lambda *_: "")
    for module in (checks, mountchanges, locations, networks):
        monkeypatch.setattr(module, "inspect", lambda *_: {})


def mounting(source, *, read_only=False, target="/data"):
    kind, source = ("volume", source) if source in VOLUMES else ("bind", str(FOLDER / source))
    return {"volumes": [{"type": kind, "source": source, "target": target, "read_only": read_only}]}


def having(source, state="running", *, target="/data", meshd=True):
    mounts = [{"source": source, "target": target, "path": ""}]
    return {
        "containers": [
            {
                "name": "b-1",
                "service": "b",
                "state": state,
                "mounts": mounts,
                "meshd": meshd,
                "networks": ["shop_default"],
            }
        ],
        "volumes": [source],
    }


def recorded(source, host="host2", *, service="b", gone=False, **more):
    mount = {
        "source": str(source),
        "target": "/data",
        "path": "",
        "created_ms": 0,
        "empty_since_ms": 0,
        "had_files": False,
    } | more
    return [{"service": service, "host": host, "gone": gone, "mounts": [mount]}]


def make(services, hosts, *, me="host2", per_host=(), copied=(), abandoned=(), data=(), **answers):
    configs = {name: {"networks": {"default": None}} | config for name, config in services.items()}
    project = Project("shop", FOLDER, configs, NETWORKS, VOLUMES, frozenset(services))
    return checks.make_plan(
        Daemon(answers, data),
        me,
        project,
        Placement("host1", False, per_host, hosts),
        UpOptions(copied=copied, abandon=abandoned),
    )


@pytest.mark.parametrize(
    ("config", "too_old", "enough"),
    [
        ({"healthcheck": {"start_interval": "1s"}}, "1.43", "1.44"),
        ({"volumes": [mounting("rows")["volumes"][0] | {"volume": {"subpath": "a"}}]}, "1.44", "1.45"),
        ({"volumes": [{"type": "image", "source": "seed", "target": "/seed"}]}, "1.47", "1.48"),
    ],
)
def test_a_key_is_refused_if_this_hosts_engine_lacks_it(monkeypatch, config, too_old, enough):
    monkeypatch.setattr(servicekeys, "compose_is_older", lambda _: False)

    def plan_on(api, host):
        monkeypatch.setattr(dockercli, "run_for_output", lambda _, verb, *rest: api * (verb == "version"))
        return make({"a": config}, {"a": host})

    with pytest.raises(Failed, match="which needs Docker"):
        plan_on(too_old, "host2")
    assert "a" in plan_on(enough, "host2").starting()
    assert not plan_on(too_old, "host3").starting()


def advised(error):
    """Return the [services] table in a refusal's hint."""
    assert "works" in error.hint
    return tomllib.loads("\n".join(line for line in error.hint.splitlines() if line[1:4] == " = "))


@pytest.mark.parametrize(
    ("a", "b", "reason"),
    [
        (mounting("rows"), mounting("rows"), "volume rows would be split"),
        (mounting("rows"), mounting("rows", read_only=True), "volume rows would be split"),
        (mounting("media/"), mounting("x/../media"), "folder ./media would be split"),
        (mounting("media", read_only=True), mounting("media/new"), "folder ./media/new would be split"),
        (mounting("bound"), mounting("/srv/media/films", read_only=True), "volume bound would be split"),
        (mounting("/run/postgresql"), mounting("/run/postgresql"), "would be split"),
        ({"network_mode": "service:b"}, {}, "network_mode"),
        ({"network_mode": "container:vpn"}, {"container_name": "vpn"}, "network_mode"),
        ({"pid": "service:b"}, {}, "pid"),
        ({"ipc": "container:shop-b-1"}, {}, "ipc"),
        ({"volumes_from": ["b:ro"]}, {}, "volumes_from"),
        ({"build": {"additional_contexts": {"base": "service:b"}}}, {}, "additional_contexts"),
        ({"depends_on": {"b": {"condition": COMPLETED}}}, {}, "job b"),
        (
            {"depends_on": {"b": {"condition": STARTED}}, "network_mode": "host"},
            {"network_mode": "host"},
            "ends at its host",
        ),
        (
            {"depends_on": {"b": {"condition": STARTED}}, "networks": {"proxy": None}},
            {"networks": {"proxy": None}},
            "proxy",
        ),
    ],
)
def test_tied_services_are_refused_on_different_hosts_with_a_placement_that_works(a, b, reason):
    with pytest.raises(Failed, match=f"{reason}.*has a on host1; b on host2") as refusal:
        make({"a": a, "b": b, "c": {}}, {"b": "host2", "c": "host3"})
    assert advised(refusal.value) == {"c": "host3"}


@pytest.mark.parametrize(
    ("config", "per_host"),
    [
        (mounting("rows", read_only=True), ()),
        (mounting("nas"), ()),
        (mounting("/var/run/docker.sock"), ()),
        (mounting("/etc/localtime"), ()),
        (mounting("rows"), ("rows",)),
        (mounting("rows"), ("shop_rows",)),
        (mounting("cache"), ("cache/",)),
    ],
)
def test_mounts_without_shared_data_may_be_on_several_hosts(config, per_host):
    assert make({"a": config, "b": config}, {"b": HOSTS}, per_host=per_host).starting() == ["b"]


@pytest.mark.parametrize("config", [mounting("rows"), {"mac_address": "02:00:00:00:00:01"}])
def test_data_and_fixed_addresses_cannot_be_replicated(config):
    with pytest.raises(Failed, match="has b on host1, host2, host3"):
        make({"b": config}, {"b": HOSTS})


def test_the_advice_for_a_job_keeps_the_replicas():
    with pytest.raises(Failed) as refusal:
        make({"a": {"depends_on": {"b": {"condition": COMPLETED}}}, "b": {}}, {"a": HOSTS})
    assert advised(refusal.value) == {"a": [*HOSTS], "b": [*HOSTS]}


@pytest.mark.parametrize("seed", range(40))
def test_the_advised_placement_is_accepted(seed):
    rng, names = random.Random(seed), "abcdefg"
    services = {"a": mounting("rows"), "b": mounting("rows")}
    for name in names[2:]:
        other = rng.choice([*services])
        job = {"depends_on": {other: {"condition": COMPLETED}}}
        services[name] = rng.choice([{}, job, job, {"pid": f"service:{other}"}, mounting("media")])
    hosts = {name: rng.sample(HOSTS, rng.randint(1, 2)) for name in rng.sample(names, 7)} | {"b": "host2"}
    services = dict(rng.sample([*services.items()], len(services)))
    with pytest.raises(Failed) as refusal:
        make(services, hosts, host3=having("shop_rows"))
    assert "b" in make(services, advised(refusal.value), me="host3", host3=having("shop_rows")).starting()


@pytest.mark.parametrize("me", HOSTS)
@pytest.mark.parametrize(
    ("config", "answers"),
    [
        (mounting("rows"), {"host3": having("shop_rows", "exited"), "host2": having("shop_rows", "created")}),
        (mounting("rows"), {"host3": {"volumes": ["shop_rows"]}}),
        (mounting("rows", read_only=True), {"host3": {"volumes": ["shop_rows"]}}),
        (mounting("media"), {"host3": {"data": ["./media"]}}),
        (mounting("media"), {"host3": having("./media"), "host2": {"data": ["./media"]}}),
        ({}, {"host3": having("f" * 64)}),
    ],
)
def test_every_host_refuses_to_move_a_service_away_from_its_data(config, answers, me):
    with pytest.raises(Failed, match="is on host3") as refusal:
        make({"b": config}, {"b": "host2"}, me=me, **answers)
    assert advised(refusal.value) == {"b": "host3"}


def test_each_replica_needs_a_copy_of_a_read_only_volume():
    services, present = {"b": mounting("rows", read_only=True)}, {"volumes": ["shop_rows"]}
    assert make(services, {"b": HOSTS[:2]}, host1=present, host2=present, host3=present).starting() == ["b"]
    with pytest.raises(Failed, match="is on host1"):
        make(services, {"b": HOSTS[:2]}, host1=present)


@pytest.mark.parametrize(
    "answers",
    [{"host1": {"data": ["shop_rows"]}}, {"host1": {"volumes": ["shop_rows"]}, "host2": having("shop_rows")}],
)
def test_a_deleted_volume_or_an_old_copy_does_not_hold_a_service_back(answers):
    assert make({"b": mounting("rows")}, {"b": "host2"}, **answers).starting() == ["b"]


@pytest.mark.parametrize("other", [having("shop_rows"), {"volumes": ["shop_rows"]}])
def test_with_two_copies_the_user_must_say_which_is_current(other):
    noted = {"volumes": ["shop_rows"], "data": ["shop_rows"]}  # plain Compose may have run on host1 since
    with pytest.raises(Failed, match="check which of the copies on host1, host2 is current"):
        make({"b": mounting("rows")}, {"b": "host2"}, host1=other, host2=noted)


def test_a_data_folder_without_a_container_is_noticed_on_its_own_host(tmp_path):
    services = {"b": mounting(tmp_path, target="/var/lib/postgresql/data")}
    assert make(services, {"b": "host2"}, me="host1").starting() == []
    (tmp_path / "PG_VERSION").touch()
    with pytest.raises(Failed, match="host1 has files in"):
        make(services, {"b": "host2"}, me="host1")
    make(services, {"b": "host2"}, me="host1", host2=having(str(tmp_path)))


def test_a_renamed_service_does_not_start_beside_its_old_container():
    arguments = {"renamed": mounting("rows")}, {"renamed": "host2"}
    with pytest.raises(Failed, match="no longer has the service b"):
        make(*arguments, host2=having("shop_rows"))
    make(*arguments, host2=having("shop_rows", "exited"))


def test_a_silent_host_of_the_project_stops_only_a_start_without_data(capsys):
    arguments, silent = ({"b": mounting("rows")}, {"b": "host2"}), {"error": "it is unreachable"}
    with pytest.raises(Failed, match=r"host1 cannot be asked.*may have the data of volume rows"):
        make(*arguments, host1=silent)
    make(*arguments, host1=silent, host2=having("shop_rows"))
    make(*arguments, host1=silent, host2={"volumes": ["shop_rows"]}, copied=["rows"])
    make(*arguments, host3=silent)
    assert "host3 cannot be asked" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("hosts", "more", "hint"),
    [
        ({"webb": "host2"}, {}, "did you mean web?"),
        ({"web": "hots2"}, {}, "did you mean host2?"),
        ({"per_host": ("rows",)}, {}, "to the top of the file"),
        ({}, {"per_host": ("row",)}, "did you mean rows?"),
        ({}, {"copied": ("web",)}, "choose from: rows"),
    ],
)
def test_unknown_names_are_refused(hosts, more, hint):
    with pytest.raises(Failed, match="names an unknown") as refusal:
        make({"web": mounting("rows")}, hosts, **more)
    assert hint in refusal.value.hint


@pytest.mark.parametrize(
    ("content", "reason"),
    [
        (b"", "default"),
        (b"default: host1", "line 1"),
        (b'default = "host1"\ndb = "host2"', "unknown field `db`"),
        (b'default = "host1"\nencrypted = "no"', "encrypted"),
        (b'default = "host1"\n[services]\ndb = []', "gives db no host"),
        ('default = "host1"'.encode("utf-16"), "not UTF-8"),
    ],
)
def test_an_invalid_placement_file_is_refused(tmp_path, content, reason):
    (tmp_path / "placement.toml").write_bytes(content)
    with pytest.raises(Failed, match=f"toml .*{reason}"):
        placement.read(tmp_path / "placement.toml", "host1")


ANONYMOUS = "f" * 64
ON_HOST2 = {"b": "host2"}


@pytest.mark.parametrize(
    ("config", "known", "reason", "name"),
    [
        (mounting("rows"), {"data": recorded("shop_rows", "host3")}, "is on host3", "rows"),
        (mounting("rows"), {"data": recorded("shop_rows", gone=True)}, r"is on host2 \(removed", "rows"),
        (mounting("rows"), {"data": recorded("shop_rows", "host3", service="old")}, "is on host3", "rows"),
        (
            mounting("rows"),
            {"data": recorded("shop_old", service="old")},
            "old keeps /data in shop_old",
            "rows",
        ),
        (mounting("rows"), {"data": recorded("shop_rows")}, "now missing", "rows"),
        (mounting("rows"), {"host2": {"data": ["shop_rows"]}}, "now missing", "rows"),
        (mounting("rows"), {"data": recorded("shop_old", "host3")}, "would now get shop_rows", "rows"),
        (mounting("rows"), {"host2": having(ANONYMOUS)}, "would now get shop_rows", "rows"),
        (mounting("nas"), {"data": recorded("shop_nas", "host3")}, "is on host3", "nas"),
        (mounting("db"), {"data": recorded("./db")}, "now missing", "./db"),
        (mounting("db"), {"data": recorded("./db", path="/old/db")}, "in /old/db", "./db"),
        (mounting("db"), {"host1": {"folders": {f"{FOLDER}/db": None}}}, "host1 has files in ./db", "./db"),
        (mounting("/"), {"host2": having("/srv")}, "would now get / there", "/"),
        (mounting("rows", target="/other"), {"host2": having("shop_rows")}, "mounted at /other", "rows"),
        (mounting("rows"), {"data": recorded("shop_rows", subpath="a")}, "would now get shop_rows", "rows"),
        (mounting("rows"), {"host3": {"error": "off", "last_services": ["b"]}}, "may have the data", "rows"),
        ({}, {"data": recorded("shop_rows")}, "no data", "b:/data"),
        ({}, {"data": recorded(ANONYMOUS)}, "was removed", "b:/data"),
    ],
)
def test_a_service_loses_its_data_only_with_the_option_that_the_refusal_names(config, known, reason, name):
    with pytest.raises(Failed, match=reason) as refusal:
        make({"b": config}, ON_HOST2, **known)
    assert f"--abandon {name}" in refusal.value.hint
    assert make({"b": config}, ON_HOST2, abandoned=[name], **known).starting() == ["b"]


@pytest.mark.parametrize("target", ["/var/log/nginx", "/app/node_modules"])
def test_mounts_without_data_may_change(target):
    assert make({"b": mounting("new", target=target)}, ON_HOST2, host2=having("./old", target=target))
    assert make({"b": mounting("old", target=target)}, ON_HOST2, host1=having("./old", target=target))


def test_a_new_image_must_keep_the_anonymous_volume(monkeypatch):
    volumes = {"/data/": {}}
    monkeypatch.setattr(mountchanges, "inspect", lambda *_: {"Config": {"Volumes": volumes}})
    make({"b": {}}, ON_HOST2, host2=having(ANONYMOUS))
    volumes = {"/data/18": {}}
    with pytest.raises(Failed, match="would now get no data"):
        make({"b": {}}, ON_HOST2, host2=having(ANONYMOUS))


@pytest.mark.parametrize(
    ("config", "source", "name"), [({}, ANONYMOUS, "b:/data"), (mounting("nas"), "shop_nas", "nas")]
)
def test_a_service_with_data_gets_a_second_host_only_with_per_host(config, source, name):
    for known in ({"data": recorded(source, "host1")}, {"host1": having(source, meshd=False)}):
        with pytest.raises(Failed, match="has b on host1, host2") as refusal:
            make({"b": config}, {"b": HOSTS[:2]}, **known)
        assert f'per_host = ["{name}"]' in refusal.value.hint
        make({"b": config}, {"b": HOSTS[:2]}, per_host=(name,), **known)


@pytest.mark.parametrize("target", ["/tmp", "/app/assets"])
def test_replicas_with_an_images_volume_need_no_confirmation(target):
    assert make({"b": {}}, {"b": HOSTS}, host1=having(ANONYMOUS, target=target)).starting() == ["b"]


def test_an_empty_folder_is_refused_unless_it_has_always_been_empty(tmp_path, capsys):
    services = {"b": mounting(tmp_path)}
    for seen in ({"had_files": True}, {"empty_since_ms": 1}):
        with pytest.raises(Failed, match="now empty"):
            make(services, ON_HOST2, data=recorded(tmp_path, **seen))
    with pytest.raises(Failed, match="is empty on host2"):
        make(services, ON_HOST2, data=recorded(tmp_path, "host1", had_files=True), copied=[str(tmp_path)])
    make(services, ON_HOST2, data=recorded(tmp_path, empty_since_ms=locations.modified_ms(tmp_path)))
    make(services, ON_HOST2, data=recorded(tmp_path), copied=[str(tmp_path)])
    assert "b starts without data" in capsys.readouterr().err


def test_a_folder_that_predates_the_services_start_elsewhere_is_refused_on_its_own_host(tmp_path):
    (tmp_path / "PG_VERSION").touch()
    written_ms = locations.modified_ms(tmp_path)
    make({"b": mounting(tmp_path)}, ON_HOST2, me="host1", data=recorded(tmp_path, created_ms=written_ms - 1))
    with pytest.raises(Failed, match="host1 has files"):
        make(
            {"b": mounting(tmp_path)},
            ON_HOST2,
            me="host1",
            data=recorded(tmp_path, created_ms=written_ms + 1),
        )


def test_only_a_second_copy_outside_the_clusters_networks_puts_the_record_in_doubt():
    known = {"data": recorded("shop_rows"), "host2": having("shop_rows", "exited")}
    make({"b": mounting("rows")}, ON_HOST2, host1=having("shop_rows"), **known)
    for other in (
        having("shop_rows", meshd=False),
        having("shop_rows", "exited") | {"bridges": ["shop_default"]},
    ):
        with pytest.raises(Failed, match="plain Compose has also run it on host1"):
            make({"b": mounting("rows")}, ON_HOST2, host1=other, **known)


def test_an_external_bridge_may_stay_on_its_only_host_or_be_per_host():
    services = {"a": {"networks": {"proxy": None}}}
    bridge = {"bridges": ["proxy"]}
    make(services, {}, host1=bridge)
    with pytest.raises(Failed, match="proxy is a local bridge on host1, host3"):
        make(services, {}, host1=bridge, host3=bridge)
    make(services, {}, per_host=("proxy",), host1=bridge, host3=bridge)


@pytest.mark.parametrize(
    ("config", "warning"),
    [
        ({"deploy": {"mode": "global"}}, "deploy.mode of b is ignored"),
        ({"deploy": {"placement": {"constraints": ["x"]}}}, "deploy.placement of b is ignored"),
        ({"deploy": {"update_config": {"order": "start-first"}}}, "deploy.update_config of b is ignored"),
    ],
)
def test_what_cannot_be_honoured_gets_a_warning(config, warning, capsys):
    make({"b": config}, ON_HOST2)
    assert warning in capsys.readouterr().err


@pytest.mark.parametrize("config", [mounting("x", target="/init.sh"), mounting("x", read_only=True)])
def test_a_service_gets_an_empty_folder_for_its_files_only_if_the_placement_says_so(config):
    with pytest.raises(Failed, match=r"lacks the files of \./x"):
        make({"b": config}, ON_HOST2)
    assert make({"b": config}, ON_HOST2, per_host=("./x",)).starting() == ["b"]


@pytest.mark.parametrize(
    ("driver", "options", "keys"),
    [
        ("local", {"device": ":/former"}, "device"),
        ("local", {"o": "password=1"}, "o"),
        ("sshfs", {}, "driver"),
    ],
)
def test_a_volume_that_exists_with_other_options_is_refused(monkeypatch, driver, options, keys):
    volume = {"Driver": "local", "Options": VOLUMES["nas"]["driver_opts"]}
    monkeypatch.setattr(checks, "inspect", lambda kind, _: volume if kind == "volume" else {})
    assert make({"b": mounting("nas")}, ON_HOST2).starting() == ["b"]
    volume = {"Driver": driver, "Options": volume["Options"] | options}
    with pytest.raises(Failed, match=f"volume nas exists with another value of {keys},"):
        make({"b": mounting("nas")}, ON_HOST2)


def test_a_first_deployment_prints_no_warning(capsys):
    make({"b": mounting("db") | {"deploy": {"mode": "replicated", "placement": {}}}}, ON_HOST2)
    assert not capsys.readouterr().err


@pytest.mark.parametrize(
    ("target", "other", "is_refused"),
    [
        ("/data", "aa", False),
        ("/data", "ab", True),
        ("/data", None, True),
        ("/config", "ab", False),
        ("/config", "bb", True),
        ("/config", None, True),
    ],
)
def test_a_folder_that_two_hosts_have_is_refused_if_its_data_may_differ(target, other, is_refused):
    def with_files(digest):
        return {"folders": {f"{FOLDER}/x": digest and {"sizes": digest[0], "times": digest[1]}}}

    with pytest.raises(Failed, match="host1 has files") if is_refused else contextlib.nullcontext():
        make({"b": mounting("x", target=target)}, ON_HOST2, host1=with_files(other), host2=with_files("aa"))


def test_a_new_mount_must_not_hide_files(tmp_path):
    (tmp_path / "pg").mkdir()
    services = {
        "b": {"volumes": mounting(tmp_path)["volumes"] + mounting("rows", target="/data/pg")["volumes"]}
    }
    known = recorded(tmp_path, path=str(tmp_path))
    make(services, ON_HOST2, data=known)
    (tmp_path / "pg/PG_VERSION").touch()
    with pytest.raises(Failed, match="would hide its files in /data/pg"):
        make(services, ON_HOST2, data=known)


def test_a_reader_may_drop_its_mount():
    assert make({"b": {}}, ON_HOST2, data=recorded("shop_rows", read_only=True)).starting() == ["b"]


def test_a_database_is_not_scaled_on_its_volume():
    with pytest.raises(Failed, match="2 containers that write"):
        make({"b": mounting("rows") | {"scale": 2}}, ON_HOST2, host2=having("shop_rows"))


def test_the_last_replica_stays_balanced_unless_it_is_a_job_or_the_placement_declines():
    services = {"Api": {}, "new": {}, "job": {}, "web": {"depends_on": {"job": {"condition": COMPLETED}}}}
    plan = make(services, {})._replace(
        placement=Placement("host1", balance={"web": False}),
        balanced={name: ["80/tcp"] for name in ("api", "job", "web")},
    )
    assert [*filter(plan.wants_balancing, services)] == ["Api"]
