"""Runs meshctl on a lab's host by a fork of a process that has imported it. Imports are three quarters of a short
command's time, and the labs' tests run over a thousand just to get networks and containers.

Run as a program it is that process. Its standard input is a socket, on which each request is one message: JSON, and the
descriptors of standard output, standard error and a pipe for the exit status."""

import ctypes
import gc
import importlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
import traceback

COMMANDS = ("attach", "detach", "network", "bridge", "init", "token", "join")
"""What is run this way if it is asked for JSON."""

REQUEST_BYTES = 1 << 17
TIMEOUT_S = 60


class Forked:
    """The tests' side. Any thread may call ``run``."""

    def __init__(self):
        self._requests, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            self._server = subprocess.Popen([sys.executable, "-P", __file__], stdin=theirs)

    def close(self):
        self._requests.close()
        self._server.wait()

    def run(self, host, *args):
        request = json.dumps([host.keeper, args, host.environment()]).encode()
        status, its_end = os.pipe()
        with tempfile.TemporaryFile("w+") as out, tempfile.TemporaryFile("w+") as err, open(status) as said:
            with open(its_end, "w"):
                socket.send_fds(self._requests, [request], [out.fileno(), err.fileno(), its_end])
            code = int(said.read() or -signal.SIGALRM)
            out.seek(0)
            err.seek(0)
            return subprocess.CompletedProcess(args, code, out.read(), err.read())


def serve():
    from meshctl import main

    for command in COMMANDS:
        importlib.import_module(f"meshctl.{main.COMMANDS[command][0]}")
    gc.freeze()
    signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # the kernel reaps them
    with socket.socket(fileno=0) as requests:
        while (received := socket.recv_fds(requests, REQUEST_BYTES, 3))[0]:
            request, (out, err, status), *_ = received
            if os.fork() == 0:
                os.set_inheritable(status, False)
                for number, fd in enumerate((os.open(os.devnull, os.O_RDONLY), out, err)):
                    os.dup2(fd, number)
                os.write(status, b"%d" % be_command(main.main, *json.loads(request)))
                os._exit(0)
            for fd in (out, err, status):
                os.close(fd)


def be_command(main, keeper, args, environment):
    """Run in the child, as ``Host.meshctl`` would in a new process. Return the exit status."""
    try:
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        signal.alarm(TIMEOUT_S)
        for fd in [os.open(f"/proc/{keeper}/ns/{kind}", os.O_RDONLY) for kind in ("uts", "net", "mnt")]:
            if ctypes.CDLL(None, use_errno=True).setns(fd, 0):
                raise OSError(ctypes.get_errno(), "setns")
        os.environ.clear()
        os.environ.update(environment)
        sys.argv = ["meshctl", *args]
        main()
    except SystemExit as end:
        return end.code or 0
    except BaseException:
        traceback.print_exc()
        return 1
    finally:
        sys.stdout.flush()
        sys.stderr.flush()
    return 0


if __name__ == "__main__":
    serve()
