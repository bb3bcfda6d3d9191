"""The newer keys of Compose files, and the containerd image store on all hosts: the stand-in for Docker 29."""

import json

import pytest

from meshctl.lab.host import wait_for
from tests.support import composefolders, dockers
from tests.support.composefolders import UP, place, write

pytestmark = [pytest.mark.long, pytest.mark.timeout(900), pytest.mark.usefixtures("sshd")]
folders = composefolders.folders
sshd = composefolders.sshd

ALL = f"{UP} --all"
SERVER = {"image": "busybox", "init": True, "command": "sh -c 'echo hello >/page; exec httpd -f -h /'"}
UNPUBLISHED = "127.0.0.1:5000"  # nothing listens there


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with dockers.lab_up(tmp_path_factory.mktemp("keys") / "lab", "--docker", version=29) as made:
        yield made


def write_project(folder, top=None, **services):
    write([folder], "compose.yaml", json.dumps({"services": services, **(top or {})}))


def build(folder, name, version):
    image = f"{UNPUBLISHED}/{folder.project}-{name}"
    write([folder], "Dockerfile", "FROM busybox\nCOPY version /\n")
    folder(f"echo {version} >version; docker build -qt {image} .")
    return image


def health(folder):
    return json.loads(folder("meshctl status --json 2>/dev/null || true"))["health"]


def test_the_images_of_hooks_and_volumes_are_sent_updated_and_rolled_back(folders):
    origin, second, _ = folders
    tools = build(origin, "tools", 1)
    seed = build(origin, "seed", 1)
    app = SERVER | {
        "pre_start": [{"image": tools, "command": "cp /version /data/tools"}],
        "post_start": [{"command": "cp /seed/version /data/seed"}],
        "volumes": ["data:/data", {"type": "image", "source": seed, "target": "/seed"}],
    }
    write_project(origin, {"volumes": {"data": {}}}, app=app)
    place([origin], app="host2")
    assert f"host2: receive image {tools} from host1" in origin(f"{ALL} --dry-run")
    origin(ALL)
    assert second.inside("app", "cat /data/tools /data/seed").split() == ["1", "1"]

    running = second.containers()
    build(origin, "tools", 2)
    build(origin, "seed", 2)
    assert "than the one that app runs" in origin.refuses(ALL)
    assert second.containers() == running
    assert "recreate app: its image volume may change" in origin(f"{ALL} --build --dry-run")
    origin(f"{ALL} --build")
    assert second.inside("app", "cat /data/tools /data/seed").split() == ["2", "2"]
    origin("meshctl compose rollback 1")
    assert second.inside("app", "cat /data/tools /data/seed").split() == ["1", "1"]


@pytest.mark.parametrize("command", [ALL, UP, f"{UP} --pull missing"])
def test_a_key_that_cannot_work_is_refused_before_a_takeover(folders, command):
    origin = folders[0]
    write_project(origin, app=SERVER)
    place([origin])
    origin("docker compose up -d")
    started = origin("docker inspect -f '{{.State.Running}} {{.State.StartedAt}}' $(docker ps -aq)")
    missing = f"{UNPUBLISHED}/missing"
    cases = [
        (missing, {"pre_start": [{"image": missing, "command": "true"}]}),
        (missing, {"volumes": [{"type": "image", "source": missing, "target": "/seed"}]}),
        ("per_replica", {"pre_start": [{"command": "true", "per_replica": True}]}),
        ("interface_name", {"networks": {"default": {"interface_name": "lan0"}}}),
        ("the option speed", {"networks": {"default": {"driver_opts": {"speed": "high"}}}}),
        ("has a provider", {"provider": {"type": "cloud"}}),
        ("Model Runner", {"models": ["chat"]}),
    ]
    for reason, keys in cases:
        top = {"models": {"chat": {"model": "example"}}} if "models" in keys else {}
        write_project(origin, top, app=SERVER | keys)
        assert reason in origin.refuses(command).partition("error: ")[2]
    assert origin("docker inspect -f '{{.State.Running}} {{.State.StartedAt}}' $(docker ps -aq)") == started


@pytest.mark.parametrize("image", [{"image": "busybox"}, {"build": "."}])
def test_a_hook_has_its_services_rights_but_is_no_backend(folders, image):
    origin, second, _ = folders
    network = f"{origin.project}_default"
    server = {key: SERVER[key] for key in ("init", "command")}
    api = server | image | {"labels": {"meshd.label.tier": "api"}, "expose": ["80"], "depends_on": ["db"]}
    write([origin], "Dockerfile", "FROM busybox\n")
    write_project(origin, db=SERVER, api=api)
    place([origin], "balance = {api = true}", api="host2")
    origin(ALL)
    db = "com.docker.compose.service=db"
    origin(f"meshctl policy allow {network} --from tier=api --to {db} --port 80")
    origin(f"meshctl policy isolate {network} --select {db}")

    def is_refused(options):
        return second.run(
            f"docker run --rm --init --network {network} {options} timeout 2 wget -qO- db/page"
        ).returncode

    wait_for("the isolation applies", 30, lambda: is_refused("busybox"))
    # An image that Compose has built has the same labels as a hook.
    assert is_refused(f"--volumes-from {origin.project}-api-1 {image.get('image', f'{origin.project}-api')}")

    hook = {"command": "sh -c 'timeout 3 wget -qO- db/page && { httpd -h /; sleep 8; }'"}
    write_project(origin, db=SERVER, api=api | {"pre_start": [hook]})
    origin(f"({ALL}; echo status $?) >log 2>&1 &")
    find = "docker ps --filter label=com.docker.compose.hook --format {{.Names}}"
    wait_for("the hook runs", 90, lambda: second(find))
    name = second(find)
    wait_for("the hook has its labels", 30, lambda: "oneoff" in second(f"meshctl endpoint inspect {name}"))
    assert name not in second(f"meshctl service inspect {network}/api")
    wait_for("the deployment ends", 120, lambda: "status " in origin("cat log"))
    assert origin("cat log").endswith("status 0")


def test_a_failed_hook_is_no_crash_and_the_next_deployment_recovers(folders):
    origin, second, _ = folders
    top = {"networks": {"default": {"ipam": {"config": [{"subnet": "10.77.0.0/24"}]}}}}
    app = SERVER | {"networks": {"default": {"ipv4_address": "10.77.0.9"}}}
    place([origin], app="host2")
    write_project(origin, top, app=app | {"pre_start": [{"command": "sh -c 'sleep 15; exit 3'"}]})
    assert "exited with code 3" in origin.refuses(ALL)
    second("docker run -d --name control --network ${PWD##*/}_default busybox sh -c 'sleep 15; exit 4'")
    wait_for("a later crash is reported", 90, lambda: any("control" in each for each in health(second)))
    assert [each["name"] for each in json.loads(second("meshctl status --json || true"))["crashed"]] == [
        "control"
    ]
    second("docker rm control")

    write_project(origin, top, app=app | {"pre_start": [{"command": "true"}]})
    origin(ALL)
    assert "10.77.0.9" in second.inside("app", "ip address")
    origin("meshctl compose down --all")


def test_a_pre_stop_hook_runs_when_its_service_moves(folders):
    origin, second, _ = folders
    app = SERVER | {"volumes": ["/run:/host"]}
    app["pre_stop"] = [{"command": f"sh -c 'echo stopped >>/host/{origin.project}.log'"}]
    write_project(origin, app=app)
    place([origin], app="host2")
    origin(ALL)
    place([origin], app="host3")
    origin(ALL)
    assert second(f"cat /run/{origin.project}.log").split() == ["stopped"]


def test_replicas_that_differ_are_refused_until_one_image_is_chosen(folders):
    origin, second, _ = folders
    for version, each in enumerate((second, origin)):
        write_project(each, app=SERVER | {"image": f"{UNPUBLISHED}/{origin.project}-app"})
        place([each], "balance = {app = false}", app=["host1", "host2"])
        build(each, "app", version)
        each(UP)
    assert "host1, host2 have different images" in origin.refuses(ALL)
    origin(f"{ALL} --build")
    assert [each.inside("app", "cat /version") for each in (origin, second)] == ["1", "1"]


def test_an_image_that_cannot_be_unpacked_stops_no_container(folders):
    origin, second, _ = folders
    write_project(origin, app=SERVER | {"image": build(origin, "app", 1)})
    place([origin], app="host2")
    origin(ALL)
    running = second.containers()
    build(origin, "app", "2 $(head -c 3M /dev/zero | tr '\\0' 0)")
    in_engine = "nsenter --mount --target $(ss -xlp src /var/run/docker.sock | grep -oP 'pid=\\K[0-9]+')"
    snapshots = "/run/docker-data/containerd/daemon/io.containerd.snapshotter.v1.overlayfs/snapshots"
    second(f"{in_engine} mount -t tmpfs -o size=1m full {snapshots}")
    try:
        for _ in range(2):  # the first attempt must not leave an image that looks complete
            said = origin.refuses(f"{ALL} --build")
            assert "Error unpacking image" in said
            assert "no container was changed" in said
    finally:
        second(f"{in_engine} umount {snapshots}")
    assert second.containers() == running
    origin(f"{ALL} --build")
    assert second.inside("app", "head -c1 /version") == "2"
