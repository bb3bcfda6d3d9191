"""The CNI executable as a process, where no daemon answers or one says nonsense; and that it starts fast because it
imports nothing. What it does with a daemon: tests/lab/runtimes/test_lab_cni.py."""

import contextlib
import errno
import json
import os
import re
import socket
import stat
import subprocess
import sys
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest

from meshcni import plugin
from meshctl import __version__
from meshctl.commands.cni import build_executable, plugin_source_path, write_executable
from meshd.runtimes.cni import records as cnirecords
from meshd.runtimes.cni.config import VERSIONS
from meshd.runtimes.cni.records import QUEUE
from meshd.system.http.errors import error_response
from meshd.system.http.server import _BUSY, _send_rejection_and_close, _serialize_response

SYSTEM_PYTHON = "/usr/bin/python3"


@pytest.fixture(scope="module")
def compiled():
    return build_executable(plugin_source_path())


@pytest.fixture
def executable(compiled, tmp_path):
    path = tmp_path / "bin" / "meshd"
    path.parent.mkdir()
    path.write_bytes(compiled)
    path.chmod(0o755)
    return path


@pytest.fixture
def run(executable, tmp_path):
    """``run(command, config, **environment)``: (exit status, document on standard output, standard error)."""

    def run_one(command, config=None, *, raw=None, **environment):
        told = {
            "cniVersion": "1.0.0",
            "name": "blue",
            "type": "meshd",
            "socket": str(tmp_path / "run" / "cni.sock"),
        }
        text = json.dumps({**told, **(config or {})}).encode() if raw is None else raw
        said = {
            "CNI_COMMAND": command,
            "CNI_CONTAINERID": "c1",
            "CNI_IFNAME": "eth0",
            "CNI_PATH": "/x",
            **environment,
        }
        done = subprocess.run(
            [executable], input=text, env=said, capture_output=True, timeout=60, check=False
        )
        return done.returncode, json.loads(done.stdout or "null"), done.stderr.decode()

    return run_one


def test_it_is_installed_whole_and_executable_and_again(compiled, tmp_path):
    for is_new, built in ((True, compiled), (False, build_executable(plugin_source_path()))):
        path, was_new = write_executable(built, tmp_path / "a" / "bin")
        assert was_new == is_new
        assert path.read_bytes() == compiled
        assert stat.S_IMODE(path.stat().st_mode) == 0o755
    assert [p.name for p in path.parent.iterdir()] == ["meshd"]
    assert path.read_bytes().startswith(b"#!/usr/bin/python3 -IS")


def test_every_kernel_takes_its_first_line(compiled):
    assert compiled.index(b"\n") <= 127  # BINPRM_BUF_SIZE was 128 before 5.1


@pytest.mark.slow
def test_it_imports_only_what_is_written_in_c():
    script = (
        "import sys; before = set(sys.modules); sys.path = [p for p in sys.path if p.endswith('lib-dynload')];"
        f"code = compile(open({str(plugin_source_path())!r}).read(), 'meshd', 'exec'); exec(code, {{'__name__': 'x'}});"
        "print(sorted(set(sys.modules) - before))"
    )
    done = subprocess.run([SYSTEM_PYTHON, "-IS", "-c", script], capture_output=True, text=True, check=True)
    imported = set(done.stdout.strip("[]\n").replace("'", "").split(", "))
    assert imported <= {"_json", "_socket", "fcntl", "posix"}


def test_both_sides_know_the_same_constants():
    assert plugin.VERSIONS == VERSIONS
    assert plugin.PROTOCOL == cnirecords.PROTOCOL
    assert plugin.QUEUE == QUEUE


@pytest.mark.slow
def test_run_without_a_command_it_prints_its_version_first(executable):
    done = subprocess.run([executable], env={}, stdin=subprocess.DEVNULL, capture_output=True, check=True)
    assert done.stderr.decode().splitlines()[0] == f"CNI meshd plugin v{__version__}"


@pytest.mark.slow
@pytest.mark.parametrize(("ancestor", "is_own"), [("podman", True), ("sshd", False)])
def test_a_socket_of_an_ancestor_is_the_containers_own_only_if_that_is_podman(tmp_path, ancestor, is_own):
    (tmp_path / ancestor).symlink_to("/bin/sh")
    with socket.create_server(("127.0.0.1", 0)) as held:
        inode = os.fstat(held.fileno()).st_ino
        ask = f"from meshcni import plugin; print(plugin.own_sockets(b'{inode}').decode())"
        done = subprocess.run(
            [tmp_path / ancestor, "-c", """sh -c '"$@"; true' netavark "$@"; true""", "-", sys.executable, "-c", ask],
            env={"CNI_CONTAINERID": "c-nobodys"}, pass_fds=[held.fileno()], capture_output=True, check=True,
        )  # fmt: skip
    assert done.stdout.decode().strip() == (str(inode) if is_own else "-")


@pytest.mark.slow
def test_version_needs_no_daemon_and_no_namespace(run):
    for asked in ("0.3.1", "1.1.0", "0.1.0"):
        status, told, _ = run(
            "VERSION", {"cniVersion": asked}, CNI_NETNS="dummy", CNI_CONTAINERID="", CNI_IFNAME=""
        )
        assert (status, told) == (0, {"cniVersion": asked, "supportedVersions": list(VERSIONS)})
    assert run("VERSION", raw=b'{"cniVersion":1}')[1]["code"] == 6


@pytest.mark.slow
def test_a_runtime_that_has_gone_gets_a_status_and_no_traceback(executable):
    read, write = os.pipe()
    os.close(read)
    try:
        done = subprocess.run(
            [executable], input=b"{}", env={"CNI_COMMAND": "VERSION"}, stdout=write, stderr=subprocess.PIPE,
            check=False,
        )  # fmt: skip
    finally:
        os.close(write)
    assert (done.returncode, done.stderr) == (1, b"")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "raw"),
    [("ADD", b""), ("DEL", b"{"), ("VERSION", b"[]"), ("GC", b"\xff\xfe"), ("ADD", b"[" * 200_000), ("DEL", b'{"a":1} x')],
    ids=["empty", "cut off", "a list", "only a BOM", "deep", "text after it"],
)  # fmt: skip
def test_what_is_no_json_object_cannot_be_decoded(run, command, raw):
    status, told, _ = run(command, raw=raw)
    assert (status, told["code"]) == (1, 6)
    assert told["cniVersion"] == "1.1.0"


@pytest.mark.slow
@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_configuration_that_windows_saved_is_the_same(run, encoding):
    raw = '{"cniVersion": "0.4.0",\r\n "name": "blue"}'.encode(encoding)
    assert run("VERSION", raw=raw)[1]["cniVersion"] == "0.4.0"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "place"),
    [
        ('{\n  \u201cname\u201d: "blue"}', "line 2, column 3: Expecting property name"),
        ('{"name": "blue"\n"type": "meshd"}', "line 2, column 1: Expecting ',' delimiter"),
        ('{"name": "blue",\n "x": "gr\u00f6\u00dfer"}', "line 2: byte 0xF6 is not UTF-8 text"),
        ("[]", "it is []"),
    ],
)
def test_a_configuration_that_is_no_json_is_named_with_the_place(run, text, place):
    raw = text.encode("cp1252")
    assert place in run("ADD", raw=raw if b"\xf6" in raw else text.encode())[1]["details"]


@pytest.mark.slow
def test_input_without_end_is_an_error(run):
    status, told, _ = run("ADD", raw=b" " * (plugin.INPUT_MAX_BYTES + 1))
    assert (status, told["code"]) == (1, 5)


@pytest.mark.slow
@pytest.mark.parametrize("command", ["", "add", "FOO"])
def test_an_unknown_operation_names_the_known_ones(run, command):
    status, told, _ = run(command)
    assert (status, told["code"]) == (1, 4)
    assert "VERSION" in told["msg"]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("command", "netns", "code"),
    [("ADD", None, 4), ("ADD", "", 4), ("ADD", "/nowhere", 3), ("ADD", "/proc/999999999/ns/net", 3),
     ("ADD", "/etc/passwd", 4), ("ADD", "/", 4), ("ADD", "/dev/null", 4), ("ADD", "/proc/self/ns/net", 4),
     ("CHECK", None, 4), ("CHECK", "/nowhere", 3)],
)  # fmt: skip
def test_a_namespace_that_is_none_has_the_specifications_code(run, command, netns, code):
    said = {} if netns is None else {"CNI_NETNS": netns}
    status, told, _ = run(command, **said)
    assert (status, told["code"]) == (1, code), told
    assert told["cniVersion"] == "1.0.0"


@pytest.mark.slow
@pytest.mark.parametrize("path", ["cni.sock", 7, "/a\0b"])
def test_a_socket_that_is_no_path_is_a_wrong_configuration(run, path):
    assert run("GC", {"socket": path})[1]["code"] == 7


@pytest.mark.slow
@pytest.mark.parametrize(("command", "code"), [("GC", 11), ("STATUS", 51)])
def test_without_a_daemon_it_says_so(run, command, code):
    status, told, _ = run(command)
    assert (status, told["code"]) == (1, code)
    assert "meshd is not reachable" in told["msg"]
    assert "systemctl start meshd" in told["details"]


@pytest.mark.slow
def test_a_crowded_socket_is_waited_for_and_then_a_busy_daemon(executable, run, tmp_path):
    impatient = tmp_path / "plugin.py"
    impatient.write_text(plugin_source_path().read_text().replace("ANSWER_S = 60.0", "ANSWER_S = 1.0"))
    write_executable(build_executable(impatient), executable.parent)
    path = tmp_path / "run" / "cni.sock"
    path.parent.mkdir()
    with contextlib.ExitStack() as stack:
        listening = stack.enter_context(socket.socket(socket.AF_UNIX))
        listening.bind(str(path))
        listening.listen(0)
        waiting = stack.enter_context(socket.socket(socket.AF_UNIX))
        waiting.connect(str(path))
        status, told, _ = run("GC")
    assert (status, told["code"]) == (1, 11)
    assert told["msg"] == f"meshd at {path} is busy: it did not accept the request within 1 s"


def queue_of(tmp_path):
    return sorted((tmp_path / "run" / QUEUE).iterdir())


@pytest.mark.slow
def test_a_del_without_a_daemon_is_left_for_it_whole_and_only_for_it(run, tmp_path):
    for _ in range(2):
        assert run("DEL", CNI_NETNS="") == (0, None, "")
    first, second = queue_of(tmp_path)
    assert first.name < second.name
    assert stat.S_IMODE(first.stat().st_mode) == 0o600
    call = cnirecords.parse_request(first.read_bytes())
    assert call.environment["CNI_COMMAND"] == "DEL"
    assert call.environment["CNI_CONTAINERID"] == "c1"
    assert "CNI_PATH" not in call.environment
    assert json.loads(call.config)["name"] == "blue"


@pytest.mark.slow
@pytest.mark.root
def test_what_is_left_belongs_to_the_folders_owner(run, tmp_path):
    folder = tmp_path / "run" / QUEUE
    folder.mkdir(parents=True)
    os.chown(folder, 12345, 12345)
    run("DEL")
    assert queue_of(tmp_path)[0].stat().st_uid == 12345


@pytest.mark.slow
def test_nothing_is_written_through_a_link(run, tmp_path):
    (tmp_path / "run").mkdir()
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "run" / QUEUE).symlink_to(tmp_path / "elsewhere")
    status, told, _ = run("DEL")
    assert (status, told["code"]) == (1, 5)
    assert told["msg"].startswith(f"{tmp_path / 'run' / QUEUE}: ")
    assert list((tmp_path / "elsewhere").iterdir()) == []


@contextlib.contextmanager
def served(path: Path, answer: bytes):
    """A daemon that takes whole requests and says ``answer``; yields what it was asked."""
    path.parent.mkdir(exist_ok=True)
    asked: list[bytes] = []
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(path))
        listening.listen()
        listening.settimeout(0.05)
        over = threading.Event()

        def serve() -> None:
            while not over.is_set():
                with contextlib.suppress(TimeoutError):
                    connection, _ = listening.accept()
                    with connection:
                        connection.settimeout(30)
                        data = b""
                        while b"\r\n\r\n" not in data:
                            data += connection.recv(65536)
                        head, _, body = data.partition(b"\r\n\r\n")
                        length = int(head.split(b"Content-Length: ")[1].split(b"\r\n")[0])
                        while len(body) < length:
                            body += connection.recv(65536)
                        asked.append(body)
                        connection.sendall(answer)

        thread = threading.Thread(target=serve, daemon=True)
        thread.start()
        try:
            yield asked
        finally:
            over.set()
            thread.join()


GOOD = b"HTTP/1.1 200 \r\n\r\n" + cnirecords.success_response()


@pytest.mark.slow
@pytest.mark.parametrize(
    "answer", [b"", b"HTTP/1.1 503 \r\n\r\n{}", GOOD[:-1], GOOD[:-6], b"HTTP/1.1 200 \r\n\r\n", b"\0" * 9]
)
def test_a_del_that_gets_no_whole_answer_is_left_too(run, tmp_path, answer):
    with served(tmp_path / "run" / "cni.sock", answer):
        assert run("DEL") == (0, None, "")
    assert len(queue_of(tmp_path)) == 1


@pytest.mark.slow
def test_one_connection_too_many_is_a_busy_daemon(run, tmp_path):
    """The daemon says so and hangs up, without reading what was asked."""
    path = tmp_path / "run" / "cni.sock"
    path.parent.mkdir(exist_ok=True)
    with socket.socket(socket.AF_UNIX) as listening:
        listening.bind(str(path))
        listening.listen()

        def refuse() -> None:
            connection, _ = listening.accept()
            connection.recv(1, socket.MSG_PEEK)
            _send_rejection_and_close(connection, _serialize_response(error_response(_BUSY)))

        thread = threading.Thread(target=refuse, daemon=True)
        thread.start()
        status, told, _ = run("STATUS")
        thread.join()
    assert (status, told["code"]) == (1, 51)
    assert told["msg"].endswith(" is busy: too many concurrent requests")


@pytest.mark.slow
def test_an_error_of_the_daemon_is_told_as_it_is(run, tmp_path):
    refused = b"HTTP/1.1 200 \r\n\r\n" + cnirecords.encode_error_response(
        7, 'no network "blüe"\nhere', "create it"
    )
    with served(tmp_path / "run" / "cni.sock", refused):
        status, told, _ = run("DEL")
    assert status == 1
    assert told == {"cniVersion": "1.0.0", "code": 7, "msg": 'no network "blüe" here', "details": "create it"}
    assert not (tmp_path / "run" / QUEUE).exists()


@pytest.mark.slow
def test_a_large_list_for_gc_passes(run, tmp_path):
    kept = [{"containerID": f"{number:064x}", "ifname": "eth0"} for number in range(10_000)]
    with served(tmp_path / "run" / "cni.sock", GOOD) as asked:
        assert run("GC", {"cni.dev/valid-attachments": kept})[0] == 0
    assert len(json.loads(cnirecords.parse_request(asked[0]).config)["cni.dev/valid-attachments"]) == 10_000


@pytest.mark.parametrize("created", [True, False])
def test_what_the_kernel_refuses_is_taken_back_unless_it_was_there_before(monkeypatch, tmp_path, created):
    """Else a repeated ADD would cut a container off that runs."""
    asked = []

    def ask(_, records):
        asked.append(b"CNI_COMMAND=DEL" in dict(records)[b"E"])
        return plugin.unpack_records(cnirecords.success_response(created=created))

    monkeypatch.setattr(plugin, "call_daemon", ask)
    monkeypatch.setattr(plugin, "netlink", lambda: None)
    monkeypatch.setattr(plugin, "read_interface_state", lambda _: ())
    monkeypatch.setattr(
        plugin, "configure_interface", lambda *_: "eth0 cannot be brought up: Operation not supported"
    )
    with (tmp_path / "namespace").open("w") as namespace:
        monkeypatch.setattr(plugin, "enter_container_namespace", lambda: (namespace.fileno(), None, b"7"))
        with pytest.raises(plugin.CniError, match="cannot be brought up"):
            plugin.add({}, b"{}")
    assert asked == ([False, True] if created else [False])


@pytest.mark.parametrize("asked", [True, False])
def test_an_add_whose_answer_did_not_come_is_taken_back(monkeypatch, tmp_path, asked):
    """``asked``: the daemon may have taken the request, and then has an endpoint that nobody knows of."""
    commands = []

    def ask(_, records):
        commands.append(
            dict(each.split(b"=", 1) for each in dict(records)[b"E"].split(b"\0"))[b"CNI_COMMAND"]
        )
        if commands == [b"ADD"]:
            raise plugin.DaemonNotAnswering("no answer", "", asked)
        return plugin.unpack_records(cnirecords.success_response())

    monkeypatch.setenv("CNI_COMMAND", "ADD")
    monkeypatch.setattr(plugin, "call_daemon", ask)
    monkeypatch.setattr(plugin, "netlink", lambda: None)
    monkeypatch.setattr(plugin, "read_interface_state", lambda _: ())
    with (tmp_path / "namespace").open("w") as namespace:
        monkeypatch.setattr(plugin, "enter_container_namespace", lambda: (namespace.fileno(), None, b"7"))
        with pytest.raises(plugin.CniError, match="no answer"):
            plugin.add({}, b"{}")
    assert commands == ([b"ADD", b"DEL"] if asked else [b"ADD"])


@pytest.mark.parametrize(
    ("tag", "code", "refused"),
    [
        (b"i", errno.EEXIST, ""),
        (b"i", errno.EPERM, "an address"),
        (b"t", errno.EPERM, ""),
        (b"h", errno.EEXIST, "an address"),
    ],
)
def test_what_is_in_the_container_already_is_no_refusal(monkeypatch, tag, code, refused):
    """A runtime may repeat an ADD whose answer it did not get."""
    sent = []

    def say(_, message):
        sent.append(message)
        if message == b"1":
            raise OSError(code, "no")
        return 0

    monkeypatch.setattr(plugin, "send_netlink", say)
    steps = [(tag, bytes(4) + b"\0\x0aan address" + number) for number in (b"1", b"2")]
    assert plugin.configure_interface(steps, None, None, 0, b"eth0") == (refused and f"{refused}: no")
    assert sent == ([b"1"] if refused else [b"1", b"2"])


def test_a_step_is_about_the_interface_that_an_answer_named_last(monkeypatch):
    sent, answers = [], [7, 0, 0]  # most answers name none

    def say(_, message):
        sent.append(message)
        return answers.pop(0)

    monkeypatch.setattr(plugin, "send_netlink", say)
    step = b"\0\4" + bytes(4) + bytes(8)  # the interface's number goes to byte 4 of a message
    assert plugin.configure_interface([(b"n", b""), *[(b"i", step)] * 3], None, None, 0, b"eth0") == ""
    assert [message[4:] for message in sent] == [plugin.pack_int(index) for index in (0, 7, 7)]


@pytest.mark.slow
def test_a_socket_is_the_containers_own_where_a_process_with_its_id_holds_it(monkeypatch):
    monkeypatch.setenv("CNI_CONTAINERID", "c-own-sockets")
    with socket.create_server(("127.0.0.1", 0)) as held, socket.create_server(("127.0.0.1", 0)) as not_held:
        inodes = [str(os.fstat(one.fileno()).st_ino).encode() for one in (held, not_held)]
        monitor = subprocess.Popen(
            ["sh", "-c", "echo; read x", "monitor", "-c", "c-own-sockets"],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            pass_fds=[held.fileno()],
        )
        assert monitor.stdout.readline() == b"\n"
        assert plugin.own_sockets(b",".join(inodes)) == inodes[0]
        assert plugin.own_sockets(inodes[1]) == b"-"
        assert (
            plugin.own_sockets(b",".join([inodes[1], inodes[0], inodes[0]])) == inodes[0] + b"," + inodes[0]
        )
        monkeypatch.setenv("CNI_CONTAINERID", "another")
        assert plugin.own_sockets(b",".join(inodes)) == b"-"
        monitor.communicate()


@pytest.mark.slow
def test_another_python_runs_the_text(executable, tmp_path):
    other = tmp_path / "other"
    changed = re.sub(rb"MAGIC_NUMBER == b'.*?'", b"MAGIC_NUMBER == b'other'", executable.read_bytes())
    head = changed.index(b"\n", changed.index(b"\n") + 1) + 1
    other.write_bytes(changed[:head] + b"broken" + changed[head + 6 :])
    other.chmod(0o755)
    done = subprocess.run(
        [other], input=b"{}", env={"CNI_COMMAND": "VERSION"}, capture_output=True, check=False
    )
    assert json.loads(done.stdout)["supportedVersions"] == list(VERSIONS)


@pytest.mark.slow
def test_this_python_can_run_it_too(executable):
    argument = executable.read_text(errors="replace").partition("\n")[0].partition(" ")[2]
    done = subprocess.run(
        [sys.executable, argument, executable],
        input=b"{}",
        env={"CNI_COMMAND": "VERSION"},
        capture_output=True,
        check=False,
    )
    assert json.loads(done.stdout)["supportedVersions"] == list(VERSIONS)


@pytest.fixture
def sockets_closed(monkeypatch):
    """The executable leaves its sockets to its exit."""
    with contextlib.ExitStack() as stack:
        closing = {"socket": lambda *args: stack.enter_context(socket.socket(*args))}
        monkeypatch.setattr(plugin, "_socket", SimpleNamespace(**vars(socket) | closing))
        yield


@pytest.mark.usefixtures("sockets_closed")
def test_a_daemon_that_hangs_may_have_taken_the_request_and_one_that_is_not_there_has_not(
    monkeypatch, tmp_path
):
    def silence():
        try:
            plugin.call_daemon(path, [])
        except plugin.DaemonNotAnswering as error:
            return error.msg, error.asked

    path = str(tmp_path / "cni.sock")
    monkeypatch.setattr(plugin, "ANSWER_S", 0.001)
    assert silence() == (f"meshd is not reachable at {path}: No such file or directory", False)
    with socket.create_server(path, family=socket.AF_UNIX):
        assert silence() == (f"meshd at {path} did not answer within 0 s", True)


@pytest.mark.usefixtures("sockets_closed")
@pytest.mark.parametrize("size", [0, 1 << 22], ids=["sent whole", "broken off"])
def test_an_answer_counts_even_if_the_daemon_has_not_read_all(tmp_path, size):
    def answer():
        with listening.accept()[0] as connection:
            connection.recv(1)
            connection.sendall(GOOD)
            connection.shutdown(socket.SHUT_RD)

    with socket.create_server(str(tmp_path / "cni.sock"), family=socket.AF_UNIX) as listening:
        thread = threading.Thread(target=answer, daemon=True)
        thread.start()
        assert plugin.call_daemon(listening.getsockname(), [(b"C", bytes(size))]) == [
            (b"O", b""),
            (b".", b""),
        ]
        thread.join()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_byte_order_mark_and_space_around_a_configuration_are_no_part_of_it(encoding):
    assert plugin.parse_config(plugin.convert_to_utf8('\ufeff \t{"ä": 1.5}\r\n'.encode(encoding))) == {
        "ä": 1.5
    }


@pytest.mark.parametrize(
    ("raw", "details"),
    [(b"", "it is empty"), (b"[" * 200_000, "it is nested too deeply"),
     (b"{} " + b"x" * 40, f"line 1, column 4: Extra data; found '{'x' * 30}'"), (b"1" * 40, f"it is {'1' * 30}"),
     (b"\xff", "line 1: byte 0xFF is not UTF-8 text")],
    ids=["empty", "deep", "more", "number", "no text"],
)  # fmt: skip
def test_only_the_start_of_a_mistake_is_shown(raw, details):
    with pytest.raises(plugin.CniError) as caught:
        plugin.parse_config(raw)
    assert caught.value.details == details


def test_the_defaults_are_the_units_socket_and_the_newest_version():
    assert plugin.daemon_socket_path({}) == "/run/meshd/cni.sock"
    assert json.loads(plugin.version({}, b""))["cniVersion"] == "1.1.0"
    assert (
        json.loads(plugin.error_result({"cniVersion": "9"}, plugin.CniError(1, "no")))["cniVersion"]
        == "1.1.0"
    )


def test_the_search_for_sockets_passes_over_processes_that_ended_and_keeps_no_file_open(monkeypatch):
    monkeypatch.setenv("CNI_CONTAINERID", "c-nobodys")
    monkeypatch.setattr(plugin.posix, "listdir", lambda _: [b"999999999", b"%d" % os.getpid()])
    before = len(os.listdir("/proc/self/fd"))
    found = plugin.own_sockets(b"1")
    monkeypatch.undo()
    assert (found, len(os.listdir("/proc/self/fd")) <= before) == (b"-", True)


def test_a_python_that_has_setns_enters_by_it(monkeypatch):
    entered = []
    monkeypatch.setattr(plugin, "posix", SimpleNamespace(setns=lambda *args: entered.append(args)))
    plugin.setns(-1, "/ns")
    assert entered == [(-1, 0x40000000)]


@pytest.mark.usefixtures("sockets_closed")
def test_a_long_answer_is_read_whole_whatever_bytes_it_has(tmp_path):
    output = b"\r\n\r\n" * 50_000
    with served(tmp_path / "cni.sock", b"HTTP/1.1 200 \r\n\r\n" + cnirecords.success_response(output)):
        assert plugin.stdout_from_response(plugin.call_daemon(str(tmp_path / "cni.sock"), [])) == output


@pytest.mark.usefixtures("sockets_closed")
@pytest.mark.parametrize(
    ("call", "error", "said", "asked"),
    [
        ("connect", BlockingIOError(), "is busy: it did not accept the request within 60 s", False),
        ("recv", ConnectionResetError(104, "reset"), ": reset", True),
    ],
)
def test_a_full_queue_is_told_from_a_daemon_that_died_with_the_request(
    monkeypatch, tmp_path, call, error, said, asked
):
    def fail(*_):
        raise error

    monkeypatch.setattr(socket.socket, call, fail)
    path = str(tmp_path / "cni.sock")
    with (
        socket.create_server(path, family=socket.AF_UNIX),
        pytest.raises(plugin.DaemonNotAnswering) as caught,
    ):
        plugin.call_daemon(path, [])
    assert (caught.value.msg.endswith(said), caught.value.asked) == (True, asked)


def test_a_dump_ends_with_its_last_message_or_an_error_even_behind_another_in_one_read():
    entry = plugin.message(20, 2, bytes(10)) + bytes(2)
    done, error = (plugin.message(kind, 0, bytes(4)) for kind in (3, 2))
    reads = [error, entry, entry + done, entry + error]
    kernel = SimpleNamespace(send=len, recv=lambda _: reads.pop(0))
    assert dict(plugin.read_interface_state(kernel)) == {
        b"L": b"",
        b"A": entry * 2 + done,
        b"R": entry + error,
    }
