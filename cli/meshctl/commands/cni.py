"""``meshctl cni``: installs the CNI executable (meshcni/plugin.py) in the runtime's plugin directory."""

import importlib.util
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from meshctl.errors import Failed
from meshctl.group import SuggestingGroup
from meshctl.output import Invocation
from meshctl.params import FOLDER, NETWORK
from meshctl.report import note
from meshctl.setup import files

NAME = "meshd"
CONF_DIR = "/etc/cni/net.d"
PYTHON = "/usr/bin/python3"  # the interpreter in the executable's shebang line
BUILD = """
import marshal, sys, _frozen_importlib_external as python
text = sys.stdin.buffer.read()
code = marshal.dumps(compile(text, "meshd", "exec", optimize=2))
sys.stdout.buffer.write(FILE.format(magic=python.MAGIC_NUMBER, size=len(code)).encode() + code + text)
"""
FILE = """#!/usr/bin/python3 -IScimport sys;f=open(sys.argv[1],"rb");f.readline();exec(f.readline())
import marshal, _frozen_importlib_external as python; code = f.read({size}); \
exec(marshal.loads(code) if python.MAGIC_NUMBER == {magic!r} else compile(f.read(), "meshd", "exec")) \
# Made by meshctl cni install from cli/meshcni/plugin.py: here compiled, then its text for \
another Python than this one.
"""
"""The header of the executable, which is followed by the compiled plugin and then its source.

Python parses a whole script before it runs any of it, which takes a millisecond for the plugin. So the
shebang line passes a small program with -c, which reads only the parts of the file that it needs. The kernel
allows 127 characters in a shebang line (256 since Linux 5.1), and passes everything after the interpreter as
one argument.
"""


@click.group(cls=SuggestingGroup)
def cni() -> None:
    """Install the CNI plugin for container runtimes."""


def directory_option(default: str, text: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Add the option --dir, the directory in which to install a plugin."""
    return click.option("--dir", "directory", type=FOLDER, default=default, show_default=True, help=text)


@cni.command()
@directory_option("/opt/cni/bin", "Directory in which the runtime looks for plugins.")
@click.option("--network", type=NETWORK, help="Also write a CNI configuration file for this network.")
@click.option("--conf-dir", type=FOLDER, help=f"Directory for the configuration file.  [default: {CONF_DIR}]")
@click.pass_obj
def install(invocation: Invocation, directory: Path, network: str | None, conf_dir: Path | None) -> None:
    """Install or upgrade the CNI plugin, an executable named meshd.

    With --network, also configure the runtime to attach its containers to that network. If it is a Kubernetes
    pod network, the kernel module br_netfilter is loaded too, now and at every boot.
    """
    if network is None:
        if conf_dir is not None:
            raise click.UsageError("--conf-dir needs --network")
        install_plugin(invocation, build_executable(plugin_source_path()), directory)
        return
    # Imported late for speed: the netavark plugin loads this module for each container and never gets here.
    from meshctl.setup import cniconfig

    for_pods = cniconfig.is_pod_network(invocation.socket, network)
    plugin, _ = write_executable(build_executable(plugin_source_path()), directory)
    config = cniconfig.write(conf_dir or Path(CONF_DIR), network, invocation.socket)
    if for_pods:
        cniconfig.prepare_node(directory)
    document = {"installed": str(plugin), "config": str(config)}
    invocation.emit(document, lambda: [f"installed {path}" for path in document.values()])


def install_plugin(invocation: Invocation, executable: bytes, directory: Path) -> None:
    """Install a plugin and print its path."""
    path, new = write_executable(executable, directory)
    if not new:
        note(f"{path} is already installed")
    invocation.emit({"installed": str(path)}, lambda: [f"installed {path}"])


def plugin_source_path() -> Path:
    """Return the path of the plugin's source file in this package. Raises Failed."""
    found = importlib.util.find_spec("meshcni.plugin")
    if found is None or found.origin is None or not Path(found.origin).is_file():
        raise Failed(
            "the CNI executable is not installed beside meshctl", "install the complete meshd package"
        )
    return Path(found.origin)


def build_executable(text: Path) -> bytes:
    """Compile the executable for this machine's Python. Raises Failed."""
    import subprocess  # imported late to speed up the netavark plugin, which loads this module

    command = [PYTHON, "-IS", "-c", f"FILE = {FILE!r}\n{BUILD}"]
    try:
        return subprocess.run(command, input=text.read_bytes(), capture_output=True, check=True).stdout
    except FileNotFoundError:
        what = f"the CNI executable needs {PYTHON}, which does not exist"
        raise Failed(what, "install Python 3.11 or later") from None
    except subprocess.CalledProcessError as error:
        words = error.stderr.decode(errors="replace")[-200:]
        raise Failed(f"{PYTHON} cannot run the CNI executable: {words}") from None


def write_executable(executable: bytes, directory: Path) -> tuple[Path, bool]:
    """Write a plugin's executable atomically, and return its path and whether it changed. Raises Failed.

    A runtime that starts the plugin during the write gets the old version.
    """
    path = directory / NAME
    try:
        directory.mkdir(parents=True, exist_ok=True)
        return path, files.replace_atomically(path, executable, 0o755)
    except OSError as error:
        raise files.unwritable_path_error(path, error, "--dir") from None
