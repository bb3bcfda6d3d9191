"""A program that imports meshctl or meshd once, and then runs it in a forked child for each request.

Its argument is "meshctl" or "meshd". Its standard input is a socket on which each message is a request: JSON,
and the descriptors for standard output, standard error, a report, and any sockets that systemd would pass. The
report has two lines: the child's pid once it has entered the namespaces, and its exit status. forked.py is the client.
"""

import ctypes
import fcntl
import gc
import importlib
import json
import os
import select
import signal
import socket
import sys
from contextlib import suppress
from pathlib import Path

REQUEST_BYTES = 1 << 17
COMMAND_S = 60
MAX_FDS = 16
IMPORTED_LATE = (
    "pyroute2",
    "meshctl.lab.cluster",
    "meshd.features.endpoints.steps",
    "cryptography.hazmat.primitives.asymmetric.ed25519",
    "cryptography.hazmat.backends.openssl.backend",
)
"""Slow imports that `init`, `join` and `attach` make on first use."""
DAEMON_IMPORTS_LATE = ("pyroute2", "prometheus_client", "cryptography.hazmat.backends.openssl.backend")
"""Slow imports that the daemon makes on first use."""

CAP_NET_ADMIN = 12
CAPABILITY_VERSION_3 = 0x20080522
PR_SET_DUMPABLE, PR_SET_KEEPCAPS, PR_CAPBSET_DROP, PR_SET_NO_NEW_PRIVS = 4, 8, 24, 38
PR_CAP_AMBIENT, PR_CAP_AMBIENT_RAISE = 47, 2

libc = ctypes.CDLL(None, use_errno=True)


def call(name, *args):
    if getattr(libc, name)(*args):
        raise OSError(ctypes.get_errno(), name)


def prctl(*args):
    call("prctl", *map(ctypes.c_ulong, (*args, 0, 0, 0, 0)[:5]))


def load_meshctl():
    from meshctl import main

    for module in (*(f"meshctl.{module}" for module, _ in main.COMMANDS.values()), *IMPORTED_LATE):
        importlib.import_module(module)

    def run():
        signal.alarm(COMMAND_S)
        main.main()

    return run


def load_meshd():
    with importlib.import_module("meshd.system.process.imports").sparingly():
        importlib.import_module("meshd.daemon")
    for module in DAEMON_IMPORTS_LATE:
        importlib.import_module(module)
    if os.environ.get("MESHD_RECORD") == "1":
        sys.path.append(str(Path(__file__).parents[2]))
        importlib.import_module("tests.recorded.recorder").install()
    main = importlib.import_module("meshd.__main__").main

    def run():
        if sys.argv == ["listener"]:
            fork_for_each_connection()
            sys.argv = ["meshd", "--acceleration-loader"]
        return main()

    return run


def fork_for_each_connection():
    """Act as meshd-acceleration.socket. Return only in a child, whose standard input is the connection."""
    with socket.socket(fileno=3) as listener:
        while True:
            with listener.accept()[0] as connection:
                if not os.fork():
                    os.dup2(connection.fileno(), 0)
                    return
            os.wait()


def drop_privileges(uid):
    """Become ``uid`` with only CAP_NET_ADMIN, as setpriv does for a daemon that is started normally."""
    for capability in range(int(Path("/proc/sys/kernel/cap_last_cap").read_text()) + 1):
        if capability != CAP_NET_ADMIN:
            prctl(PR_CAPBSET_DROP, capability)
    prctl(PR_SET_KEEPCAPS, 1)
    os.setgroups([])
    os.setresgid(uid, uid, uid)
    os.setresuid(uid, uid, uid)
    sets = (ctypes.c_uint32 * 6)(*[1 << CAP_NET_ADMIN] * 3)  # effective, permitted, inheritable
    call("capset", (ctypes.c_uint32 * 2)(CAPABILITY_VERSION_3, 0), sets)
    prctl(PR_CAP_AMBIENT, PR_CAP_AMBIENT_RAISE, CAP_NET_ADMIN)
    prctl(PR_SET_KEEPCAPS, 0)
    prctl(PR_SET_NO_NEW_PRIVS, 1)
    prctl(PR_SET_DUMPABLE, 1)


def prepare(request, out, err):
    """Give this process the requested output, namespaces, user, environment and arguments."""
    for number, fd in enumerate((os.open(os.devnull, os.O_RDONLY), out, err)):
        os.dup2(fd, number)
        os.close(fd)
    for fd in [
        os.open(f"/proc/{request['beside']}/ns/{kind}", os.O_RDONLY) for kind in ("uts", "net", "mnt")
    ]:
        call("setns", fd, 0)
        os.close(fd)
    if request["uid"]:
        os.setsid()
        drop_privileges(request["uid"])
    os.environ.clear()
    os.environ.update(request["environment"])
    sys.argv = request["argv"]


def serve():
    """Serve requests until the socket is closed. Return the passed sockets in a child, and None in the server."""
    children = {}  # pidfd -> pid and report
    with socket.socket(fileno=os.dup(0)) as requests:
        while True:
            ready, _, _ = select.select([requests, *children], [], [])
            for pidfd in children.keys() & ready:
                pid, report = children.pop(pidfd)
                with suppress(BrokenPipeError):
                    os.write(report, b"%d\n" % os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
                os.close(report)
                os.close(pidfd)
            if requests not in ready:
                continue
            request, fds, *_ = socket.recv_fds(requests, REQUEST_BYTES, MAX_FDS)
            if not request:
                return None
            out, err, report, *sockets = fds
            if (pid := os.fork()) == 0:
                for pidfd, (_, other_report) in children.items():
                    os.close(pidfd)
                    os.close(other_report)
                try:
                    prepare(json.loads(request), out, err)
                finally:
                    os.write(report, b"%d\n" % os.getpid())
                    os.close(report)
                return sockets
            children[os.pidfd_open(pid)] = pid, report
            for fd in (out, err, *sockets):
                os.close(fd)


def pass_sockets(sockets):
    """Move the sockets to the descriptors 3, 4, ..., as systemd does (sd_listen_fds(3))."""
    copies = [fcntl.fcntl(fd, fcntl.F_DUPFD, 3 + MAX_FDS) for fd in sockets]
    for fd in sockets:
        os.close(fd)
    for number, fd in enumerate(copies, start=3):
        os.dup2(fd, number)
        os.close(fd)
    if sockets:
        os.environ.update(LISTEN_PID=str(os.getpid()), LISTEN_FDS=str(len(sockets)))


def run_and_exit(program):
    try:
        status = program()
    except SystemExit as end:
        status = end.code
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status or 0)  # shutting the interpreter down would take longer than most commands


if __name__ == "__main__":
    gc.disable()
    program = {"meshctl": load_meshctl, "meshd": load_meshd}[sys.argv[1]]()
    gc.freeze()
    gc.enable()
    if (passed := serve()) is not None:
        pass_sockets(passed)
        run_and_exit(program)
