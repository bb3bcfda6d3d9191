"""How nft is run and what its failures mean. A shell script stands in for it."""

import errno
import sys

import pytest

from meshd.errors import KernelError
from meshd.system.kernel.firewall import nfttool
from meshd.system.kernel.netlink.own_events import OwnEvents


@pytest.fixture
def program(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))
    (tmp_path / "nft").touch(0o700)
    return tmp_path / "nft"


def test_nft_gets_arguments_and_script_and_its_process_is_known_as_ours(program):
    program.write_text('#!/bin/sh\nread line; echo $$ "$@" $line; echo warning >&2')
    own_events = OwnEvents()
    pid, *said = nfttool.run(own_events, ["-f", "-"], "script\n").split()
    assert said == ["-f", "-", "script"]
    assert own_events.is_own_port_id(int(pid))


def test_nft_is_found_where_the_path_lacks_sbin(program):
    program.unlink()
    assert nfttool.run(OwnEvents(), ["--version"]).startswith("nftables v")


@pytest.mark.parametrize(
    ("text", "number", "words"),
    [
        ("#!/bin/sh\nprintf '\\nfirst\\nsecond' >&2; exit 1", errno.EINVAL, "first"),
        ("#!/bin/sh\necho Operation not permitted >&2; exit 1", errno.EPERM, "Operation not permitted"),
        ("#!/bin/sh\nexit 3", errno.EINVAL, "nft exited with status 3"),
        ("#!/bin/sh\nkill -9 $$", errno.EINVAL, "nft exited with status -9"),
        ("no program", errno.ENOEXEC, "nft cannot be run: Exec format error"),
    ],
)
def test_a_failure_has_the_first_line_that_nft_said(program, text, number, words):
    program.write_text(text)
    with pytest.raises(KernelError) as failed:
        nfttool.run(OwnEvents(), [], about="listing")
    assert (failed.value.errno, failed.value.what) == (number, f"listing: {words}")


def test_an_nft_that_hangs_is_ended(program, tmp_path, monkeypatch):
    program.write_text(f"#!{sys.executable} -S\nimport time; time.sleep(10); open('{tmp_path}/woke', 'w')")
    monkeypatch.setattr(nfttool, "NFT_TIMEOUT_S", 0.001)
    with pytest.raises(KernelError) as failed:
        nfttool.run(OwnEvents(), [])
    assert failed.value.errno == errno.ETIMEDOUT
    assert not (tmp_path / "woke").exists()
