"""What the daemon's command starts, and how it ends."""

import gc
import io
import os
import sys

import pytest

from meshd import __version__, daemon
from meshd.__main__ import main
from meshd.errors import ConfigError, Expelled, StateError
from meshd.runtimes.docker.helper import namesender
from meshd.system.process import codecopy
from meshd.system.storage import files
from tests.unit.steps import raising


@pytest.fixture(autouse=True)
def started(monkeypatch):
    """Nothing is read or started; what would be started is listed."""
    found = []
    monkeypatch.setattr(files, "read_config_text", lambda _: '[docker]\nsocket = "/engine"')
    monkeypatch.setattr(
        daemon, "main", lambda said, path: found.append((said.docker.socket, str(path), gc.isenabled()))
    )
    monkeypatch.setattr(namesender, "main", found.append)
    monkeypatch.setattr(codecopy, "install", lambda: None)
    yield found
    gc.enable()  # as the daemon would have done


@pytest.mark.parametrize(
    ("argv", "what"),
    [
        ([], [("/engine", "/etc/meshd/meshd.toml", False)]),
        (["--config", "f"], [("/engine", "f", False)]),
        (["--docker-names"], ["/engine"]),
        (["--check"], []),
    ],
)
def test_the_command_starts_what_it_is_asked_for(started, argv, what):
    assert (main(argv), started) == (0, what)


@pytest.mark.parametrize(
    ("run", "status", "said"),
    [
        (lambda *_: True, 10, ""),
        (raising(Expelled("forgotten")), 10, "error: forgotten\n"),
        (raising(ConfigError("wrong", "mend it")), 2, "error: wrong\nhint: mend it\n"),
        (raising(StateError("damaged")), 1, "error: damaged; nothing was started\n"),
    ],
)
def test_the_status_tells_systemd_why_the_daemon_ended(monkeypatch, capsys, run, status, said):
    monkeypatch.setattr(daemon, "main", run)
    assert (main([]), *capsys.readouterr()) == (status, "", said)


def test_the_version_is_shown(capsys):
    with pytest.raises(SystemExit, match=r"^0$"):
        main(["--version"])
    assert capsys.readouterr().out == f"meshd {__version__}\n"


def test_what_the_terminal_cannot_show_goes_as_its_escape(monkeypatch):
    monkeypatch.setattr(sys, "stdout", io.TextIOWrapper(io.BytesIO(), "ascii"))
    main(["--config", "é", "--check"])
    assert sys.stdout.buffer.getvalue() == b"\\xe9: ok\n"


def test_a_check_needs_no_standard_output(monkeypatch):
    monkeypatch.setattr(sys, "stdout", None)
    assert main(["--check"]) == 0


def unread_pipe():
    read, write = os.pipe()
    os.close(read)
    return write


@pytest.mark.parametrize(
    ("stream", "target", "asked", "status", "said"),
    [
        ("stdout", unread_pipe, "--check", 141, ""),
        ("stdout", lambda: "/dev/full", "--check", 1, "error: standard output cannot be written: No space left on device\n"),
        ("stderr", unread_pipe, "--wrong", 2, ""),
    ],
)  # fmt: skip
def test_an_answer_that_is_lost_changes_the_status_and_a_lost_error_does_not(
    monkeypatch, capsys, stream, target, asked, status, said
):
    with open(target(), "w") as file, monkeypatch.context() as patched:
        patched.setattr(sys, stream, file)
        with pytest.raises(SystemExit) as ended:
            main([asked])
    assert (ended.value.code, capsys.readouterr().err) == (status, said)


def test_the_help_names_the_default_file_and_no_option_that_only_a_unit_uses(capsys):
    with pytest.raises(SystemExit, match=r"^0$"):
        main(["--help"])
    shown = "".join(capsys.readouterr().out.split())
    assert ("/etc/meshd/meshd.toml" in shown, "--docker-names" in shown) == (True, False)


@pytest.mark.parametrize("name", ["keyring", "cluster.toml"])
def test_check_names_a_damaged_file_of_keys(monkeypatch, tmp_path, capsys, name):
    monkeypatch.undo()
    (tmp_path / "meshd.toml").write_text(f'[gossip]\nkeyring = "{tmp_path}/keyring"')
    check = ["--config", str(tmp_path / "meshd.toml"), "--check"]
    assert main(check) == 0
    (tmp_path / name).write_text("{{ from_the_vault }}\n")
    assert (main(check), f"{tmp_path}/{name}" in capsys.readouterr().err) == (2, True)
