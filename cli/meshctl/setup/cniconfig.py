"""Implements the --network option of `meshctl cni install`.

It writes the network configuration file and, for a Kubernetes pod network, loads br_netfilter.
"""

import json
import re
import shutil
import subprocess
from pathlib import Path
from typing import Any

from meshctl.client import Client
from meshctl.errors import Failed, Unreachable, WrongUsage, os_error_text
from meshctl.report import note, warn
from meshctl.setup import files

FILE_NAME = "10-meshd.conflist"
CONFIG_SUFFIXES = (".conf", ".conflist", ".json")  # the files that runtimes load
CAPABILITIES = ("portMappings", "ips", "mac", "aliases", "dns", "bandwidth")
NETWORK_NAME = re.compile(r"[a-z0-9][a-z0-9_.-]{0,62}")

BRIDGE_SYSCTL = Path("/proc/sys/net/bridge/bridge-nf-call-iptables")  # exists once br_netfilter is active
# Exists if br_netfilter is loaded as a module, but not if it is built in.
LOADED_MODULE = Path("/sys/module/br_netfilter/initstate")
MODULES_FILE = Path("/etc/modules-load.d/meshd-kubernetes.conf")


def is_pod_network(socket: str, network: str) -> bool:
    """Ask the daemon whether a network was created with --kubernetes. Raises Failed if it does not exist."""
    if not NETWORK_NAME.fullmatch(network) or network in ("none", "host"):
        what = f"--network: containers cannot be attached to {network!r}"
        raise WrongUsage(what, "meshctl network ls lists the networks", unchanged=True)
    try:
        found = Client(socket).get("networks", network)
    except Unreachable:
        warn(f"meshd is not running, so network {network} was not checked; run meshctl doctor once it is")
        return False
    except Failed as error:
        raise Failed(error.what, error.hint, unchanged=True) from None
    if "kubernetes" in found["options"]:
        return True
    if any(map(shutil.which, ("kubelet", "k3s", "k0s", "rke2", "microk8s"))):
        warn(f"network {network} was created without --kubernetes: Services and NodePorts will fail on it")
    return False


def conflist(network: str, cni_socket: Path) -> dict[str, Any]:
    """Return the configuration that attaches containers to a network."""
    plugin = {
        "type": "meshd",
        "network": network,
        "socket": str(cni_socket),
        "capabilities": dict.fromkeys(CAPABILITIES, True),
    }
    return {"cniVersion": "1.0.0", "name": network, "plugins": [plugin]}


def write(directory: Path, network: str, api_socket: str) -> Path:
    """Write the configuration file and return its path. Raises Failed.

    If the existing file is for this network, it is left unchanged. Otherwise it is backed up and replaced.
    """
    path = directory / FILE_NAME
    wanted = conflist(network, Path(api_socket).absolute().with_name("cni.sock"))
    try:
        directory.mkdir(parents=True, exist_ok=True)
        existing = path.read_bytes() if path.exists() else None
        if existing is not None and network in _networks_in_config(existing):
            note(f"{path} already names network {network} and is left unchanged")
        else:
            if existing is not None:
                backup = path.with_name(f"{FILE_NAME}.old")
                files.replace_atomically(backup, existing, 0o644)
                note(f"the previous configuration is saved as {backup}")
            files.replace_atomically(path, json.dumps(wanted, indent=2).encode() + b"\n", 0o644)
        first, *later = sorted(each for each in directory.iterdir() if each.suffix in CONFIG_SUFFIXES)
    except OSError as error:
        what = f"{path} cannot be written: {os_error_text(error)}; only the plugin was installed"
        raise Failed(what, "run as root, or choose another folder with --conf-dir") from None
    if first != path:
        warn(f"containerd and CRI-O use only the first file in {directory}, which is {first.name}: remove it")
    elif later and existing is None:
        warn(
            f"containerd and CRI-O use only the first file in {directory}, so their new containers now join "
            f"{network} instead of using {later[0].name}; to undo that, delete {path}"
        )
    return path


def _networks_in_config(text: bytes) -> list[Any]:
    """Return the meshd networks that a configuration file names; none if the file is malformed."""
    try:
        config = json.loads(text)
        return [each.get("network", config["name"]) for each in config["plugins"] if each["type"] == "meshd"]
    except (ValueError, LookupError, TypeError):
        return []


def prepare_node(plugin_directory: Path) -> None:
    """Load br_netfilter now and at every boot. Warn about anything that a Kubernetes node still lacks."""
    if not (plugin_directory / "loopback").exists():
        warn(
            f"{plugin_directory} has no loopback plugin, without which containerd starts no pod: "
            "copy it there from the CNI reference plugins"
        )
    try:
        if not BRIDGE_SYSCTL.exists():
            modprobe = shutil.which("modprobe", path="/usr/sbin:/sbin") or "modprobe"
            subprocess.run([modprobe, "br_netfilter"], capture_output=True, check=True)
    except (OSError, subprocess.CalledProcessError):
        warn("br_netfilter cannot be loaded: Service backends will see the node's address, not the pod's")
        return
    try:
        if LOADED_MODULE.exists():
            MODULES_FILE.parent.mkdir(parents=True, exist_ok=True)
            files.replace_atomically(
                MODULES_FILE, b"# Written by meshctl cni install.\nbr_netfilter\n", 0o644
            )
    except OSError as error:
        warn(
            f"{MODULES_FILE} cannot be written: {os_error_text(error)}; "
            "br_netfilter will not be loaded at boot"
        )
