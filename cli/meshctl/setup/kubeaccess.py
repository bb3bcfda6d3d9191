"""The Kubernetes watcher's credentials: their manifest, and how a node tests and stores them."""

import base64
import contextlib
import grp
import http.client
import json
import os
import sys
from collections.abc import Iterator, Mapping
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO, NamedTuple
from urllib.parse import urlsplit

from meshctl.errors import Failed, os_error_text
from meshctl.params import ParsedParamType
from meshctl.setup import files, systemd

if TYPE_CHECKING:
    from ssl import SSLContext

NAME, NAMESPACE = "meshd", "kube-system"
GROUP = "meshd-kubernetes"  # the watcher's Unix group
RBAC = "rbac.authorization.k8s.io"
COLLECTIONS = ("/apis/networking.k8s.io/v1/networkpolicies", "/api/v1/namespaces", "/api/v1/pods")
SECRET_MAX_BYTES = 2 << 20
ANSWER_S = 15.0
GET_SECRET = f"kubectl -n {NAMESPACE} get secret {NAME} -o json"
APPLY = "meshctl kubernetes manifest | kubectl apply -f -"


class ApiServerCredentials(NamedTuple):
    """What the watcher needs to reach the API server."""

    server: str
    ca: str  # in PEM format
    token: str


def _parse_server_url(text: str) -> str:
    url = urlsplit(text)
    plain = text.isascii() and text.isprintable() and not set(text) & set(" @?#")
    if url.scheme != "https" or not url.hostname or url.port == 0 or not plain:
        raise ValueError(f"{text!r} is not a URL such as https://192.0.2.10:6443")
    return text.rstrip("/")


SERVER = ParsedParamType("url", _parse_server_url)


def watcher_manifest() -> list[dict[str, Any]]:
    """Return the API objects that give the watcher its token."""
    namespaced = {"name": NAME, "namespace": NAMESPACE}
    verbs = ["list", "watch"]
    return [
        {"apiVersion": "v1", "kind": "ServiceAccount", "metadata": namespaced},
        {
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": {**namespaced, "annotations": {"kubernetes.io/service-account.name": NAME}},
            "type": "kubernetes.io/service-account-token",
        },
        {
            "apiVersion": f"{RBAC}/v1",
            "kind": "ClusterRole",
            "metadata": {"name": NAME},
            "rules": [
                {"apiGroups": [""], "resources": ["namespaces", "pods"], "verbs": verbs},
                {"apiGroups": ["networking.k8s.io"], "resources": ["networkpolicies"], "verbs": verbs},
            ],
        },
        {
            "apiVersion": f"{RBAC}/v1",
            "kind": "ClusterRoleBinding",
            "metadata": {"name": NAME},
            "roleRef": {"apiGroup": RBAC, "kind": "ClusterRole", "name": NAME},
            "subjects": [{"kind": "ServiceAccount", **namespaced}],
        },
    ]


def yaml_lines(document: Mapping[str, Any]) -> Iterator[str]:
    """Yield the lines of one of the manifest's objects, none of whose single strings needs quotes."""
    for key, value in document.items():
        if isinstance(value, str):
            yield f"{key}: {value}"
        elif isinstance(value, dict):
            yield from (f"{key}:", *(f"  {line}" for line in yaml_lines(value)))
        elif isinstance(value[0], str):
            yield f"{key}: {json.dumps(value)}"
        else:
            yield f"{key}:"
            for first, *others in map(yaml_lines, value):
                yield from (f"- {first}", *(f"  {line}" for line in others))


def parse_token_secret(stream: BinaryIO, server: str) -> ApiServerCredentials:
    """Read a ServiceAccount token Secret in JSON. Raises Failed, without quoting the input."""
    try:
        data = json.loads(stream.read(SECRET_MAX_BYTES))["data"]
        ca, token = (
            base64.b64decode(data[key], validate=True).decode("ascii") for key in ("ca.crt", "token")
        )
        if not (token := token.strip()) or not token.isprintable():
            raise ValueError
        _tls_context_for_ca(ca)
    except (ValueError, LookupError, TypeError, RecursionError, OSError):
        raise Failed(
            "the input is not a Secret in JSON with a token and a CA certificate",
            f"pass the output of {GET_SECRET}; Kubernetes fills it in a moment after {APPLY}",
            unchanged=True,
        ) from None
    return ApiServerCredentials(server, ca, token)


def _tls_context_for_ca(ca: str) -> "SSLContext":
    """Return a TLS context that trusts only this CA. Raises ValueError or OSError if it is invalid."""
    # __main__.py blocks ssl to save time, which is also why http.client has no HTTPSConnection here.
    if sys.modules.get("ssl") is None:
        sys.modules.pop("ssl", None)
    import ssl

    context = ssl.create_default_context(cadata=ca or "none")  # without cadata, it would trust the public CAs
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT  # as the watcher does (kubewatch/api.py)
    return context


def check_list_permissions(access: ApiServerCredentials) -> None:
    """Make sure that the API server lets the token list all that the watcher needs. Raises Failed."""
    url = urlsplit(access.server)
    context = _tls_context_for_ca(access.ca)
    for path in COLLECTIONS:
        try:
            connection = http.client.HTTPConnection(url.hostname or "", url.port or 443, timeout=ANSWER_S)
            with contextlib.closing(connection):
                connection.connect()
                connection.sock = context.wrap_socket(connection.sock, server_hostname=url.hostname)
                headers = {"Authorization": f"Bearer {access.token}"}
                connection.request("GET", f"{url.path}{path}?limit=1", headers=headers)
                with connection.getresponse() as response:
                    status = response.status
        except (OSError, http.client.HTTPException, UnicodeError) as error:
            why = os_error_text(error) if isinstance(error, OSError) else "its response is not HTTP"
            raise Failed(
                f"the connection to {access.server} failed: {why}",
                "give --server the URL from kubelet's kubeconfig",
                unchanged=True,
            ) from None
        if status != HTTPStatus.OK:
            hints: dict[int, str] = {
                HTTPStatus.UNAUTHORIZED: f"the token is not valid there; get the current one: {GET_SECRET}",
                HTTPStatus.FORBIDDEN: f"the account lacks its permissions: {APPLY}",
            }
            what = f"{access.server} answered {status} to a request for {path}"
            raise Failed(what, hints.get(status, "check --server, or try again later"), unchanged=True)


def write_credentials(access: ApiServerCredentials, folder: Path) -> None:
    """Write the files that the watcher reads (meshd/runtimes/kubewatch/program.py). Raises Failed."""
    try:
        group = grp.getgrnam(GROUP).gr_gid
    except KeyError:
        if systemd.is_init_system():
            raise Failed(f"the group {GROUP} does not exist", "meshctl install", unchanged=True) from None
        group = os.getegid()
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
        os.chown(folder, -1, group)
        folder.chmod(0o2750)  # setgid: a token that another program writes here gets the group too
        # The URL comes last, because the watcher's socket unit starts only if that file exists.
        for name, text in (("ca.crt", access.ca), ("token", access.token), ("server", access.server)):
            files.replace_atomically(folder / name, f"{text.strip()}\n".encode(), 0o640)
    except OSError as error:
        raise Failed(
            f"{folder} cannot be written: {os_error_text(error)}", "run the command again as root"
        ) from None
