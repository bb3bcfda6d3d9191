"""Gives each lab host its own file system view and hostname.

A "keeper" process holds the host's mount and UTS namespaces open. The host sees this machine's /etc,
/opt, /usr and /var through overlays, so its changes are private. Its /run starts empty, as after a boot, so
it cannot reach this machine's systemd or Docker. Everything else, including home directories and /tmp, is
shared with this machine.
"""

import os
import re
import signal
import subprocess
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from meshctl.errors import Failed

LAB_UID = 64747  # uid of the user meshd on lab hosts, from a range that Debian rarely assigns
ROOT = Path("/run/meshd-lab")  # readable by all users, and removed at the next boot
# This file is often a symlink into /run, which starts empty on a lab host.
RESOLVER = Path("/etc/resolv.conf")
OF_RUNTIMES = re.compile(r"/var/lib/(containerd|containers|docker|kubelet)/")
"""Matches the mounts of container runtimes.

Lab hosts do not get these mounts, because a copy would keep the runtime from unmounting them.
"""

KEEP = """
name=$1 folder=$2 user=$3
shift 3
echo "$name" >/proc/sys/kernel/hostname
while [ "$1" != -- ]; do mount --make-slave "$1" || true; shift; done
shift

here=/sys  # hidden by the host's own at the end
mount -t tmpfs -o mode=755 host $here
mkdir $here/new $here/run $here/run/netns
mkdir -m 1777 $here/run/lock
layers=0
layer() {  # show a folder in another place, where changes stay apart from it
  layers=$((layers + 1))
  mkdir $here/$layers $here/$layers/own $here/$layers/work
  chmod --reference="$1" $here/$layers/own
  chown --reference="$1" $here/$layers/own
  (cd "$1" && mount -t overlay -o lowerdir=.,upperdir=$here/$layers/own,workdir=$here/$layers/work host "$2")
}
for tree in etc opt usr var run; do
  [ -d /$tree ] || continue
  if [ $tree = run ]; then
    mount --bind $here/run $here/new
    mount --move /run/netns $here/new/netns
  else
    layer /$tree $here/new
  fi
  for each; do
    place=${each#*:} inside=$here/new${each#*:/"$tree"}
    case $each in
      bind:/$tree/*) mkdir -p "$inside"; mount --bind "$place" "$inside" ;;
      own:/$tree/*)
        if [ -d "$place" ]; then
          layer "$place" "$inside" || mount -o bind,ro "$place" "$inside"
        elif [ -f "$place" ]; then
          mkdir -p "${inside%/*}"
          cp "$place" "$inside"
        fi ;;
    esac
  done
  mount --no-mtab --move $here/new /$tree  # its table is in /run
done

while read -r own place; do
  mkdir -p "$place"
  mount --bind "$folder/$own" "$place"
done <<PLACES
etc /etc/meshd
state /var/lib/meshd
run /run/meshd
run/plugins /run/docker/plugins
PLACES
[ ! -d /var/lib/meshd-compose ] || mount -t tmpfs -o mode=755 host /var/lib/meshd-compose
sed -i /^meshd:/d /etc/passwd /etc/group
echo "meshd:x:$user:$user::/nonexistent:/usr/sbin/nologin" >>/etc/passwd
echo "meshd:x:$user:" >>/etc/group
for managers in /etc/network /etc/systemd/network /etc/systemd/system/multi-user.target.wants; do
  [ ! -d $managers ] || { rm -r $managers; mkdir $managers; }
done
mount --bind /proc/sys/net /proc/sys/net
mount --rbind /proc/sys /proc/sys
mount -o remount,bind,ro /proc/sys
mount -t sysfs sysfs /sys
echo ready
exec sleep infinity >/dev/null 2>&1
"""
"""The script of the keeper, the process that sets up a lab host's mounts and holds its namespaces open.

Its arguments are the host's name, its directory, the uid of its user meshd, the shared mounts to turn into
slave mounts, ``--``, and paths within the overlaid trees. ``own:PATH`` is a mount of which the host gets a
private copy, and ``bind:PATH`` stays shared with this machine.

/run/netns propagates in both directions, so a namespace that ip-netns(8) creates on any host can be entered
from all. The configuration of this machine's network managers is removed, because they do not manage the
host's devices, and this machine's Compose projects are hidden. In /proc/sys, only the network settings are
writable.
"""

ENTER = """
cd -- "$1" 2>/dev/null || cd /
shift
command -v -- "$1" >/dev/null || { echo "error: command not found: $1" >&2; exit 127; }
exec "$@"
"""
"""A shell script that changes to the directory $1 (or to / if that fails) and runs the other arguments."""


class Mount(NamedTuple):
    """A line of /proc/self/mountinfo."""

    place: str
    shared: bool  # whether mounts under it propagate to other namespaces


def mounts() -> list[Mount]:
    """Return this machine's mounts, parents before children."""
    found = []
    for line in Path("/proc/self/mountinfo").read_text().splitlines():
        fields = line.split()
        place = re.sub(r"\\([0-7]{3})", lambda octal: chr(int(octal[1], 8)), fields[4])
        shared = any(field.startswith("shared:") for field in fields[6 : fields.index("-")])
        found.append(Mount(place, shared))
    return found


def start_keeper(namespace: str, name: str, folder: Path) -> subprocess.Popen[str]:
    """Start a lab host's keeper, the process that sets up its mounts and holds its namespaces open.

    ``folder`` contains the host's etc, state and run directories. Call ``wait_for_keeper`` to wait for the
    mounts.
    """
    there = [mount for mount in mounts() if not mount.place.startswith("/run/netns")]
    own = [m.place for m in there if not m.place.startswith("/run/") and not OF_RUNTIMES.match(m.place)]
    if (resolver := str(RESOLVER.resolve())).startswith("/run/"):
        own.append(resolver)
    both = dict.fromkeys((ROOT, folder.parent, Path("/var/tmp")))  # noqa: S108
    return subprocess.Popen(
        ["nsenter", f"--net=/run/netns/{namespace}",
         "unshare", "--mount", "--uts", "--propagation", "unchanged",
         "sh", "-euc", KEEP, "sh", name, str(folder), str(LAB_UID),
         *(m.place for m in there if m.shared), "--",
         *(f"own:{place}" for place in own), *(f"bind:{place}" for place in both)],
        stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, umask=0o022,
        start_new_session=True,  # the keeper must outlive meshctl
    )  # fmt: skip


def wait_for_keeper(keeper: subprocess.Popen[str]) -> None:
    """Wait until a lab host's keeper process has set up the mounts. Raises Failed with its error message."""
    assert keeper.stdout is not None and keeper.stderr is not None  # noqa: S101, PT018
    with keeper.stdout, keeper.stderr:
        if not keeper.stdout.readline():
            why = keeper.stderr.read().strip()
            raise Failed(
                f"cannot set up a private file system for a lab host: {why}", "a lab needs root and overlayfs"
            )


def enter(keeper: int, *command: str) -> list[str]:
    """Return the argv that runs ``command`` in the namespaces of pid ``keeper``, in the current directory."""
    try:
        folder = os.getcwd()
    except FileNotFoundError:
        folder = "/"
    return [*inside(keeper), "sh", "-c", ENTER, "sh", folder, *command]


def inside(keeper: int) -> list[str]:
    """Return the argv prefix that runs a command in the namespaces of the process with pid ``keeper``."""
    return ["nsenter", f"--target={keeper}", "--mount", "--uts", "--net", "--"]


def kill_processes(kind: str, namespaces: Iterable[Path]) -> None:
    """Kill all processes in the given namespaces. ``kind`` is their type: "mnt" or "net"."""
    # The caller must keep the namespaces alive, or a new one could reuse an inode number during the loop.
    wanted = {(found.st_dev, found.st_ino) for found in map(os.stat, namespaces)}
    for pid in filter(str.isdigit, os.listdir("/proc")):
        with suppress(OSError):  # the process has already exited
            its = os.stat(f"/proc/{pid}/ns/{kind}")
            if (its.st_dev, its.st_ino) in wanted:
                os.kill(int(pid), signal.SIGKILL)


def end(keeper: int) -> None:
    """Kill the process ``keeper`` and all others in its mount namespace."""
    with suppress(FileNotFoundError, ProcessLookupError), Path(f"/proc/{keeper}/ns/mnt").open("rb") as held:
        namespace = Path(f"/proc/self/fd/{held.fileno()}")
        if namespace.samefile("/proc/self/ns/mnt"):  # a keeper that has just started is still in ours
            os.kill(keeper, signal.SIGKILL)
        else:
            kill_processes("mnt", [namespace])
