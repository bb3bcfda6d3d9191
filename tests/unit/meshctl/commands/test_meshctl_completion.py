"""Completion, asked the way that a shell asks."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

BIN = Path(sys.executable).parent
ASK = """
source <(meshctl completion bash)
COMP_WORDS=({words}) COMP_CWORD={at}
_meshctl_completion meshctl
printf '%s\\n' "${{COMPREPLY[@]}}"
"""


@pytest.mark.long
def test_bash_completes() -> None:
    script = ASK.format(words="meshctl network create -d mac", at=4)
    done = subprocess.run(
        ["bash", "-c", script], capture_output=True, text=True, check=True,
        env={**os.environ, "PATH": f"{BIN}:{os.environ['PATH']}"},
    )  # fmt: skip
    assert (done.stdout.split(), done.stderr) == (["macvlan"], "")


@pytest.mark.parametrize(
    "shell, sign", [("zsh", "#compdef meshctl"), ("fish", "complete --no-files --command meshctl")]
)
def test_the_other_shells_get_theirs(meshctl, shell: str, sign: str) -> None:
    script = meshctl("completion", shell).stdout
    assert sign in script
    assert json.loads(meshctl("-o", "json", "completion", shell).stdout) == {"shell": shell, "script": script}


@pytest.mark.parametrize(
    ("words", "offered"),
    [
        ("", "members"),
        ("network", "create"),
        ("nosuch", "members"),
        ("completion", "fish"),
        ("run blue -", "--name"),
    ],
)
def test_an_unfinished_line_is_completed_without_help_or_error(meshctl, words, offered):
    at = len(words.removesuffix("-").split()) + 1
    result = meshctl(
        env={"_MESHCTL_COMPLETE": "bash_complete", "COMP_WORDS": f"meshctl {words}", "COMP_CWORD": str(at)}
    )
    assert (result.exit_code, result.stderr) == (0, "")
    assert f"plain,{offered}" in result.stdout.splitlines()


@pytest.mark.parametrize(
    ("words", "offered"),
    [
        ("attach b", ["blue", "bridge"]),
        ("network rm blue r", ["red"]),
        ("forget h", ["host1"]),
        ("endpoint ls --host h", ["host1"]),
        ("trace web w", ["web"]),
        ("capture r", ["red", "redis"]),
    ],
)
def test_names_come_from_the_daemon_and_none_without_it(daemon, meshctl, words, offered):
    def complete():
        asked = {
            "_MESHCTL_COMPLETE": "bash_complete",
            "COMP_WORDS": f"meshctl {words}",
            "MESHD_SOCKET": str(daemon.path),
        }
        result = meshctl(env={**asked, "COMP_CWORD": str(len(words.split()))})
        assert (result.exit_code, result.stderr) == (0, "")
        return [line.removeprefix("plain,") for line in result.stdout.split()]

    assert complete() == []
    lists = {
        "networks": ["red", "bridge", "blue"],
        "members": ["host1"],
        "endpoints": ["web", "web", "redis", "w;x"],
    }
    daemon.answers |= {
        f"GET /v1/{route}": (200, [{"name": n} for n in names]) for route, names in lists.items()
    }
    assert complete() == offered
