"""Looking at files as a process in other namespaces sees them."""

import contextlib
import subprocess
from pathlib import Path

import pytest

from meshctl.compose.local import containerview
from meshctl.errors import Failed

pytestmark = pytest.mark.namespaces


@contextlib.contextmanager
def container(script):
    """Run a script in a mount namespace, and yield what Docker would say of it. Every cgroup's line has a colon."""
    command = ["unshare", "--mount", "sh", "-ec", f"{script}; echo ready; exec cat"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout.readline() == b"ready\n"
        yield {"Id": ":", "Name": "/web", "State": {"Pid": process.pid}, "HostConfig": {"Runtime": "runc"}}


def test_a_replaced_file_is_seen_as_it_was_mounted_even_behind_an_absolute_link(tmp_path):
    source, target, link = (tmp_path / name for name in ("source", "target", "link"))
    source.write_text("mounted")
    target.write_text("covered")
    link.symlink_to(target)
    with container(f"mount --bind {source} {target}") as details:
        source.unlink()
        source.write_text("new")
        with containerview.open_paths(details, [str(link), "/missing"]) as opened:
            assert {name: path.read_text() for name, path in opened.items()} == {str(link): "mounted"}
            assert link.read_text() == "covered"
        assert not Path(opened[str(link)]).exists()


def test_a_process_that_cannot_be_found_is_an_error_unless_docker_says_that_it_has_ended(monkeypatch):
    monkeypatch.setattr(containerview, "ATTEMPTS", 2)
    with container("true") as details:
        details["Id"] = "another container"
        monkeypatch.setattr(containerview, "inspect", lambda *_: details)
        with (
            pytest.raises(Failed, match="files of web cannot be checked"),
            containerview.open_paths(details, ["/"]),
        ):
            pass
        monkeypatch.setattr(containerview, "inspect", lambda *_: details | {"State": {"Pid": 0}})
        with containerview.open_paths(details, ["/"]) as opened:
            assert opened is None
