"""install, uninstall, init and join on the running system, with their default paths.

The system is the test's folder. Each command runs on a thread that has this folder as its root, and its own mounts and
network. No program is in there, and none is started. With real systemd: tests/real/systemd/test_real_systemd_pip.py."""

import concurrent.futures
import ctypes
import importlib
import json
import os
import shutil
import sys
import sysconfig
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshctl.lab import cluster
from meshctl.namespaces import resolver
from meshctl.namespaces.interface import loopback_up
from meshctl.setup import install, join, uninstall
from meshctl.setup.operator import public_key
from meshctl.setup.token import Token, encode, new_ring_key_text

pytestmark = [
    pytest.mark.kernel,
    pytest.mark.namespaces,
]

LIBC = ctypes.CDLL(None)
CLONE_FS, CLONE_NEWNS, CLONE_NEWNET, MS_REC, MS_PRIVATE = 0x200, 0x20000, 0x40000000, 0x4000, 0x40000
SCRIPTS = install.shipped_file("forget").parent
ACCEPT_RA = "usr/local/lib/sysctl.d/89-meshd-accept-ra.conf"
UNITS = "usr/local/lib/systemd/system"
CHECK_NFT = f"/bin/sh {SCRIPTS}/check-nft"
APPLIED = [
    f"/bin/sh {SCRIPTS}/accept-ra",
    "systemd-sysusers meshd.conf",
    "systemd-tmpfiles --create --prefix=/etc/meshd --prefix=/var/lib/meshd --prefix=/run/meshd meshd.conf",
    f"/bin/sh {SCRIPTS}/apply-sysctl /{ACCEPT_RA} /usr/local/lib/sysctl.d/90-meshd.conf",
    f"/bin/sh {SCRIPTS}/check-docker",
]
MEMBERS = [{"name": "host1", "state": "alive", "self": True}, {"name": "host2", "state": "alive"}]
TOKEN = encode(Token(("127.0.0.2:7947",), new_ring_key_text(bytes(34))))


def make(path, text=""):
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    path.chmod(0o755)


@pytest.fixture
def booted(tmp_path):
    (folder := tmp_path / "run/systemd/system").mkdir(parents=True)
    return folder


@pytest.fixture
def _own_paths():
    """The default paths stay: they lead into the test's folder."""


@pytest.fixture
def within(tmp_path):
    """Call a function on the thread. Where it cannot be shut in, nothing is called."""

    def shut_in():
        assert LIBC.unshare(CLONE_FS | CLONE_NEWNS | CLONE_NEWNET) == 0
        assert LIBC.mount(b"none", b"/", None, ctypes.c_ulong(MS_REC | MS_PRIVATE), None) == 0
        os.chroot(tmp_path)
        os.chdir("/")
        loopback_up()

    tmp_path.chmod(0o755)
    with concurrent.futures.ThreadPoolExecutor(1, initializer=shut_in) as thread:
        assert os.path.samestat(thread.submit(os.stat, "/").result(), tmp_path.stat())
        yield lambda function: thread.submit(function).result()


@pytest.fixture
def meshctl(meshctl, within, programs, booted, tmp_path, monkeypatch):
    public_key("A" * 24)  # imports what the thread could not find
    importlib.import_module("meshctl.commands.token")
    importlib.import_module("pyroute2")
    shutil.copytree(SCRIPTS.parent, tmp_path / SCRIPTS.parent.relative_to("/"))
    make(tmp_path / "srv/bin/meshd")
    monkeypatch.setattr(sysconfig, "get_path", {"scripts": "/srv/bin"}.get)
    return lambda *args: within(lambda: meshctl(*args, default_map={}, env={"MESHD_SOCKET": "/api.sock"}))


@pytest.fixture
def installed(meshctl, programs, tmp_path, daemon):
    """A member of a cluster, with one endpoint."""
    assert meshctl("install").exit_code == 0
    programs.called.clear()
    for place in ("etc/meshd/keyring", "var/lib/meshd/journal", "sys/class/net/mh01", "sys/class/net/mo01"):
        make(tmp_path / place)
    daemon.answers["GET /v1/members"] = (200, MEMBERS)


def test_install_has_the_system_read_what_it_wrote_and_passes_on_warnings(meshctl, programs):
    load = f"/bin/sh {SCRIPTS}/load-drop-ins"
    programs.answers[load] = (0, "NetworkManager was not reloaded\n", "")
    done = meshctl("install")
    assert (done.exit_code, done.stderr) == (0, "warning: NetworkManager was not reloaded\n")
    assert done.stdout.startswith("wrote 37 files, most below /usr/local/lib, for /srv/bin/meshd\nnext: ")
    assert programs.called == [CHECK_NFT, *APPLIED, "systemctl daemon-reload", load]


def test_install_refuses_an_old_nft_before_it_writes_anything(meshctl, programs, tmp_path):
    programs.answers[CHECK_NFT] = (0, "nft is too old\n", "")
    done = meshctl("install")
    assert (done.exit_code, done.stderr.splitlines()[0]) == (1, "error: nft is too old; nothing was changed")
    assert not (tmp_path / UNITS).exists()


def test_each_text_is_where_its_reader_looks(meshctl, within):
    said = json.loads(meshctl("-o", "json", "install").stdout)
    assert said["scripts"] == "/srv/bin"
    assert [path for path in said["written"] if not path.startswith(f"/{UNITS}/")] == [
        *(f"/usr/local/lib/meshd/{script}" for script in install.UNIT_SCRIPTS),
        "/usr/local/lib/systemd/network/00-meshd.network",
        "/usr/local/lib/systemd/network/00-meshd.link",
        "/etc/NetworkManager/conf.d/meshd.conf",
        "/etc/needrestart/conf.d/meshd-local.conf",
        "/etc/libvirt/hooks/qemu.d/meshd-local",
        "/usr/local/lib/sysusers.d/meshd.conf",
        "/usr/local/lib/tmpfiles.d/meshd.conf",
        "/usr/local/lib/modules-load.d/meshd.conf",
        "/usr/local/lib/sysctl.d/90-meshd.conf",
        f"/{ACCEPT_RA}",
    ]
    paths = map(Path, [*said["written"], f"/{UNITS}/docker.service.wants/meshd-docker-down.socket"])
    modes = within(
        lambda: {(path.stat().st_mode & 0o777, path.parent.stat().st_mode & 0o777) for path in paths}
    )
    assert modes == {(0o644, 0o755), (0o755, 0o755)}
    assert within(lambda: os.access("/etc/libvirt/hooks/qemu.d/meshd-local", os.X_OK))


def test_install_does_without_systemd_and_without_a_setting_that_the_kernel_refuses(
    meshctl, programs, booted
):
    booted.rmdir()
    programs.answers |= {APPLIED[0]: (1, "", ""), APPLIED[3]: (1, "", "read-only\n")}
    done = meshctl("install")
    assert (done.exit_code, programs.called) == (0, [CHECK_NFT, *APPLIED])
    assert (
        done.stderr
        == f"warning: {APPLIED[3]}: read-only; meshctl status shows what is missing on this host\n"
    )


def test_cards_that_took_router_advertisements_at_an_earlier_install_keep_them(meshctl, programs, tmp_path):
    programs.answers[APPLIED[0]] = iter([(0, "d\nb\ne\n", ""), (0, "c\nb\na\n", ""), (0, "", "")])
    assert [meshctl("install").stderr for _ in range(3)] == [
        "",
        "",
        "note: everything is already installed\n",
    ]
    assert (tmp_path / ACCEPT_RA).read_text() == "a\nb\nc\nd\ne\n"


@pytest.mark.parametrize(
    ("folder", "closed"),
    [("home/a", ""), ("root", ""), ("run/user/7", ""), ("opt/a", "opt"), ("opt/a", "opt/a/meshd")],
)
def test_a_program_that_the_unit_could_not_run_is_good_for_an_image_alone(meshctl, tmp_path, folder, closed):
    make(tmp_path / folder / "meshd")
    (tmp_path / "srv/bin/meshd").unlink()
    assert meshctl("install").stderr.startswith("error: /srv/bin/meshd does not exist; nothing was changed\n")
    (tmp_path / "srv/bin/meshd").symlink_to(f"/{folder}/meshd")
    if closed:
        (tmp_path / closed).chmod(0o750)
    assert meshctl("install").stderr.startswith("error: the unit's user cannot run /srv/bin/meshd: ")
    assert not (tmp_path / UNITS).exists()
    assert meshctl("install", "--root", "/srv").exit_code == 0


@pytest.mark.parametrize(
    ("hops", "closed", "why"),
    [
        (["root/.pyenv/python"], "", "/root/.pyenv/python is in /root"),
        (["home/a/python", "srv/python3"], "", "/home/a/python is in /home"),
        (["var/tmp/python"], "", "/var/tmp/python is in /var/tmp"),
        (["opt/private/python"], "opt/private", "/opt/private/python is not accessible"),
        (["opt/private/python", "srv/python3"], "opt/private", "/opt/private/python is not accessible"),
        (["opt/public/python", "srv/python3"], "", ""),
    ],
)
def test_install_refuses_an_interpreter_that_the_unit_cannot_run(
    meshctl, tmp_path, monkeypatch, hops, closed, why
):
    make(tmp_path / hops[-1])
    for link, target in zip(["srv/bin/python", *hops], hops, strict=False):
        (tmp_path / link).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / link).symlink_to(f"/{target}")
    if closed:
        (tmp_path / closed).chmod(0o700)
    monkeypatch.setattr(sys, "executable", "/srv/bin/python")
    done = meshctl("install")
    assert why in done.stderr
    assert (done.exit_code, (tmp_path / UNITS).exists()) == ((1, False) if why else (0, True))


def test_uninstall_stops_all_units_and_keeps_the_state(installed, meshctl, programs, tmp_path):
    done = meshctl("uninstall")
    assert done.stdout == "removed 37 files; /etc/meshd, /var/lib/meshd and the user meshd are kept\n"
    assert done.stderr == (
        "warning: 1 endpoint(s) on this host stay connected for now, but meshd no longer repairs their networking\n"
    )
    assert (tmp_path / "var/lib/meshd/journal").exists()
    (tmp_path / "sys/class/net/mh01").unlink()
    assert meshctl("uninstall").stderr == ""
    assert programs.called == [
        (
            "systemctl disable --now meshd.service meshd.socket meshd-cni.socket meshd-docker.socket meshd-dns.socket "
            "meshd-docker-down.socket meshd-acceleration.socket meshd-clients.socket meshd-clients.service "
            "meshd-docker-names.socket meshd-docker-sync.socket "
            "meshd-kubernetes.socket meshd-kubernetes.service meshd-runtimes.target meshd-shutdown.service "
            "meshd-unreachable.service"
        ),
        "systemctl stop meshd-docker-names@*",
        *[
            "systemctl daemon-reload",
            f"/bin/sh {SCRIPTS}/release-docker warn meshctl uninstall --purge",
        ]
        * 2,
    ]


def test_nothing_is_removed_while_the_daemon_cannot_be_stopped(installed, meshctl, programs, tmp_path):
    before = set(tmp_path.rglob("*"))
    programs.answers["systemctl disable"] = (1, "", "Access denied")
    assert meshctl("uninstall", "--purge").exit_code == 1
    assert (set(tmp_path.rglob("*")), len(programs.called)) == (before, 1)


def test_a_purge_clears_the_kernel_and_tells_how_to_forget_the_host(
    installed, meshctl, programs, daemon, tmp_path
):
    make(tmp_path / "usr/sbin/userdel")
    daemon.answers["GET /v1/members"] = lambda _: (
        b"" if programs.called else (200, MEMBERS)
    )  # until it is stopped
    programs.answers = {
        f"/bin/sh {SCRIPTS}/release-docker purge": (0, "", ""),
        f"/bin/sh {SCRIPTS}/forget": (1, "", "meshd: warning: br0 stays\nbr1 too\n"),
        "/usr/sbin/userdel meshd": (6, "", ""),
    }
    done = meshctl("uninstall", "--purge")
    assert (done.exit_code, done.stdout) == (0, "removed 39 files; nothing is left\n")
    assert done.stderr.splitlines() == [
        "warning: this disconnects 1 endpoint(s) on this host; they cannot be listed because meshd is not reachable",
        "warning: br0 stays",
        "warning: br1 too",
        "warning: host1 had not left its cluster; on another host: meshctl forget host1 --fenced",
    ]
    assert programs.called[3:] == [*programs.answers, "/usr/sbin/userdel meshd-kubernetes"]
    assert not (tmp_path / "etc/meshd").exists()


@pytest.mark.parametrize("flags", [[], ["--purge"]])
def test_an_image_has_nothing_to_do_with_the_host_that_it_lies_on(
    installed, meshctl, programs, daemon, flags
):
    done = meshctl("uninstall", "--root", "/srv", *flags)
    assert (done.exit_code, done.stderr, programs.called, daemon.asked()) == (0, "", [], [])
    assert done.stdout.startswith("removed 0 files")


def test_a_purge_empties_a_mount_point_and_follows_no_link_on_it(meshctl, within, booted, programs, tmp_path):
    state = Path("/var/lib/meshd")

    def mount():
        state.mkdir(parents=True)
        assert LIBC.mount(b"state", bytes(state), b"tmpfs", ctypes.c_ulong(0), None) == 0
        make(state / "journal")
        make(state / "old/journal")
        (state / "link").symlink_to("/srv")

    booted.rmdir()
    within(mount)
    done = meshctl("uninstall", "--purge")
    assert (done.exit_code, done.stderr, programs.called) == (0, "", [f"/bin/sh {SCRIPTS}/forget"])
    assert within(lambda: os.listdir(state)) == []
    assert (tmp_path / "srv/bin/meshd").exists()


def test_what_cannot_be_removed_is_named(installed, meshctl, within, tmp_path):
    (tmp_path / "etc/meshd/busy").mkdir()
    assert within(lambda: LIBC.mount(b"busy", b"/etc/meshd/busy", b"tmpfs", ctypes.c_ulong(0), None)) == 0
    assert "error: /etc/meshd cannot be removed: device or" in meshctl("uninstall", "--purge").stderr


def test_init_writes_where_the_unit_reads_and_starts_it_each_time(meshctl, programs):
    first, again = (meshctl("init", "--bind", "127.0.0.1").stdout for _ in range(2))
    assert first.startswith("wrote /etc/meshd/meshd.toml and keyring\nstarted meshd\n")
    assert again.splitlines() == ["meshd runs", *first.splitlines()[2:3]]
    assert programs.called == ["systemctl enable --quiet --now meshd"] * 2
    assert meshctl("token").stderr.splitlines()[1].startswith("hint: start it: systemctl start meshd")


def test_join_starts_the_unit_and_says_whom_the_host_sees(meshctl, daemon):
    daemon.answers["GET /v1/members"] = (200, MEMBERS)
    joined = "joined: this host sees host2\n"
    assert (
        meshctl("join", TOKEN).output == f"wrote /etc/meshd/meshd.toml and keyring\nstarted meshd\n{joined}"
    )
    assert meshctl("join", TOKEN).stdout == f"meshd runs\n{joined}"
    assert json.loads(meshctl("-o", "json", "join", TOKEN).stdout) == {
        "config": "/etc/meshd/meshd.toml", "keyring": "/etc/meshd/keyring", "started": True, "start": None,
        "members": ["host2"],
    }  # fmt: skip


def test_join_waits_half_a_minute_for_the_daemon_that_it_started(meshctl, clock, monkeypatch):
    monkeypatch.setattr(join, "time", clock)
    assert meshctl("join", TOKEN).stderr.startswith("error: no other member was seen within 30 s")
    assert clock.slept == pytest.approx(30, abs=0.3)


def test_another_clusters_state_stops_only_the_daemon_that_would_read_it(meshctl, tmp_path):
    make(tmp_path / "var/lib/meshd/keyring", new_ring_key_text(bytes(range(34))))
    assert meshctl("join", TOKEN).stderr.startswith(
        "error: /var/lib/meshd holds the state of this host's previous cluster"
    )
    assert meshctl("join", TOKEN, "--config-dir", "/srv/second").exit_code == 0
    make(tmp_path / "etc/meshd/meshd.toml")
    assert meshctl("join", TOKEN).stderr.startswith("error: /etc/meshd/meshd.toml already exists")


@pytest.mark.parametrize(("alive", "expected"), [(False, ["start", "stop"]), (True, ["stop"])])
def test_on_a_host_of_a_lab_the_lab_starts_and_stops_the_daemon(
    meshctl, booted, monkeypatch, alive, expected
):
    booted.rmdir()
    init, done = ("-o", "json", "init", "--bind", "127.0.0.1"), []
    assert json.loads(meshctl(*init).stdout)["started"] is False
    host = SimpleNamespace(alive=alive, start=lambda: done.append("start"), stop=lambda: done.append("stop"))
    host.lab = SimpleNamespace(homes=())
    monkeypatch.setattr(cluster, "current_host", lambda: host)
    monkeypatch.setattr(uninstall, "lab_host", lambda: host)
    assert json.loads(meshctl(*init).stdout)["started"] is True
    assert (meshctl("uninstall").exit_code, done) == (0, expected)


@pytest.mark.parametrize(
    ("runtime", "path"), [("cni", "/opt/cni/bin/meshd"), ("netavark", "/usr/local/lib/netavark/meshd")]
)
def test_a_plugin_goes_where_its_runtime_looks(meshctl, monkeypatch, runtime, path):
    monkeypatch.setattr("meshctl.commands.cni.plugin_source_path", lambda: Path("/srv/bin/meshd"))
    monkeypatch.setattr("meshctl.commands.netavark.meshctl_command_line", lambda: ["meshctl"])
    assert meshctl(runtime, "install").output == f"installed {path}\n"


@pytest.mark.parametrize(
    "place", ["run/systemd/resolve/resolv.conf", "run/NetworkManager/no-stub-resolv.conf"]
)
def test_the_servers_behind_a_local_resolver_are_found_where_it_writes_them(within, tmp_path, place):
    make(tmp_path / "etc/resolv.conf", "nameserver 127.0.0.53\n")
    make(tmp_path / place, "nameserver 192.0.2.53\n")
    assert within(resolver.container_resolv_conf) == "nameserver 192.0.2.53\n"


def test_uninstall_stops_the_units_that_are_there(installed, meshctl, programs, tmp_path):
    for unit in (tmp_path / UNITS).glob("meshd-*"):
        unit.unlink()
    meshctl("uninstall")
    assert programs.called[0] == "systemctl disable --now meshd.service meshd.socket"
