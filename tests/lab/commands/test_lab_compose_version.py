"""`meshctl compose` beside Compose 1. tests/real/compose/test_real_compose_up.py runs it with Compose 2."""

import pytest

# As on Debian 12: docker has no command `compose`, and docker-compose is too old.
PROGRAMS = {"docker": "exit 1", "docker-compose": "echo docker-compose version 1.29.2, build unknown"}


@pytest.mark.parametrize("command", ["compose up", "compose ps", "compose down"])
def test_compose_1_is_refused_with_the_way_by_hand(lab1, tmp_path, command):
    for name, script in PROGRAMS.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)

    done = lab1.hosts[0].run("sh", "-c", f"cd {tmp_path}; PATH={tmp_path}:$PATH meshctl {command}")

    assert (done.returncode, done.stdout) == (1, "")
    assert "Compose 2.26 or later is needed, but this host has 1.29" in done.stderr
    assert "compose-by-hand.md" in done.stderr
