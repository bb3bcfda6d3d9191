"""``meshctl kubernetes``: turns the enforcement of NetworkPolicies on and off, and prints its manifest."""

import contextlib
import shutil
import time
from pathlib import Path
from typing import Any, BinaryIO

import click

from meshctl.client import Client
from meshctl.errors import Failed, os_error_text
from meshctl.group import SuggestingGroup
from meshctl.output import Invocation
from meshctl.progress import progress
from meshctl.setup import kubeaccess, systemd

FOLDER = Path("/etc/meshd-kubernetes")  # not below /etc/meshd, which the daemon's user may own
SOCKET_UNIT, SERVICE_UNIT = "meshd-kubernetes.socket", "meshd-kubernetes.service"
SWITCH = ("kubernetes", "policy")  # the daemon's route
FIRST_RULES_S = 90.0


@click.group(cls=SuggestingGroup)
def kubernetes() -> None:
    """Enforce Kubernetes NetworkPolicy objects."""


@kubernetes.command()
@click.pass_obj
def manifest(invocation: Invocation) -> None:
    """Print the watcher's read-only ServiceAccount, for kubectl apply.

    The account can list and watch NetworkPolicies, Pods and Namespaces. Its token is in the Secret
    kube-system/meshd.
    """
    objects = kubeaccess.watcher_manifest()
    document = {"apiVersion": "v1", "kind": "List", "items": objects}
    invocation.emit(
        document, lambda: [line for each in objects for line in ("---", *kubeaccess.yaml_lines(each))]
    )


@kubernetes.command()
@click.option(
    "--server",
    required=True,
    type=kubeaccess.SERVER,
    help="URL of the API server, as in a kubeconfig, such as https://192.0.2.10:6443.",
)
@click.argument("secret", type=click.File("rb"))
@click.pass_obj
def setup(invocation: Invocation, server: str, secret: BinaryIO) -> None:
    """Enforce NetworkPolicies on this node.

    SECRET is a file with the output of `kubectl -n kube-system get secret meshd -o json`, or - for standard
    input. The command tests the token, stores it in /etc/meshd-kubernetes, starts the watcher, and waits
    until the rules are in force. Run it again to replace the token, the CA certificate or the URL.
    """
    client = invocation.client
    access = kubeaccess.parse_token_secret(secret, server)
    client.get(*SWITCH)  # fails now if the daemon is down or too old
    kubeaccess.check_list_permissions(access)
    kubeaccess.write_credentials(access, FOLDER)
    _start_watcher(Path(invocation.socket).with_name("kubernetes.sock"))
    client.put(*SWITCH)
    state = _wait_for_rules(client)
    line = (
        f"NetworkPolicies are enforced on this node: {state['isolated']} of {state['pods']} pods are isolated"
    )
    invocation.emit(state, lambda: [line])


@kubernetes.command()
@click.pass_obj
def teardown(invocation: Invocation) -> None:
    """Stop enforcing NetworkPolicies on this node.

    The token is deleted. This node's pods then accept and may open any connection that meshd's own policy
    allows. Run this on every node: while another node enforces NetworkPolicies, this one starts no new pods.
    """
    state = invocation.client.delete(*SWITCH)
    hint = "enforcement is off; fix this error, then run the command again"
    if systemd.is_init_system():
        systemd.run_command("systemctl", "stop", SOCKET_UNIT, SERVICE_UNIT, hint=hint)
    try:
        with contextlib.suppress(FileNotFoundError):
            shutil.rmtree(FOLDER)
    except OSError as error:
        raise Failed(f"{FOLDER} cannot be removed: {os_error_text(error)}", hint) from None
    invocation.emit(state, lambda: ["NetworkPolicies are not enforced on this node"])


def _start_watcher(socket: Path) -> None:
    """Make the watcher available with the new files. The daemon's connection starts it. Raises Failed."""
    if systemd.is_init_system():
        hint = "the files are written; run meshctl install if the unit is missing, then this command again"
        systemd.run_command("systemctl", "start", SOCKET_UNIT, hint=hint)
        systemd.run_command("systemctl", "restart", SERVICE_UNIT, hint=hint)
    elif not socket.is_socket():
        raise Failed(
            f"this host has no systemd, and nothing listens on {socket}; only the files were written",
            f"have a supervisor run `meshd --kubernetes-watcher {FOLDER}` with that listening socket as its "
            "standard input, then run this command again",
        )


def _wait_for_rules(client: Client) -> Any:
    """Return the daemon's state once its rules are current. Raises Failed."""
    until = time.monotonic() + FIRST_RULES_S
    with progress("waiting for the first rules"):
        while not (state := client.get(*SWITCH))["connected"] or state["age_s"] is None or state["problem"]:
            if time.monotonic() > until:
                raise Failed(
                    "enforcement is on, but this node starts no pod until the watcher works: "
                    f"{state['problem'] or 'it has sent no rules'}",
                    "read journalctl -u meshd-kubernetes, or undo this with meshctl kubernetes teardown",
                )
            time.sleep(0.2)
    return state
