"""Debian's ufw on a lab's host. Its files are a copy in the lab's folder."""

import shutil
import tempfile
from contextlib import contextmanager
from pathlib import Path

from meshctl.lab.host import SETTLE_S, wait_for
from tests.support import debian
from tests.support.safety import promise


@contextmanager
def ufw_on(lab, host):
    """Yield the folder of ufw's settings, and a function that runs a script with the command `ufw`."""
    root = Path(tempfile.mkdtemp(prefix="ufw-", dir=lab.dir))
    shutil.copytree(debian.unpack("bookworm", "ufw"), root, symlinks=True, dirs_exist_ok=True)
    for each in (*root.glob("usr/share/ufw/iptables/*.rules"), root / "usr/share/ufw/ufw.conf"):
        shutil.copy(each, root / "etc/ufw")
    (root / "run").mkdir()
    program = f"PYTHONPATH={root}/usr/lib/python3/dist-packages /usr/bin/python3 -B {root}/usr/sbin/ufw"

    def run(script):
        done = host.run(
            "sh", "-ec", f'ufw() {{ {program} --rootdir={root} --datadir={root} "$@"; }}\n{script}'
        )
        assert done.returncode == 0, f"{script}: {done.stderr}"

    try:
        yield root / "etc/ufw", run
    finally:
        run("ufw disable")


def check_ufw_decides(lab, host, port, calls):
    """Check that ufw closes and opens a published TCP port. ``calls()`` lists which calls are answered."""
    wait_for("the port answers", SETTLE_S, lambda: all(calls()))
    with ufw_on(lab, host) as (_, run):
        run("ufw allow 7947; ufw allow 4789,17947/udp; ufw --force enable")
        wait_for("ufw's default closes the port", SETTLE_S, lambda: not any(calls()))
        run(f"ufw allow {port}/tcp")
        wait_for("ufw opens the port", SETTLE_S, lambda: all(calls()))
        run(f"ufw deny {port}/tcp; ufw reload")
        with promise("the host's firewall closes published ports"):
            assert not any(calls())
