"""``meshctl map``: the cluster as a web page (mappage/), in a file or served live."""

import base64
import contextlib
import hashlib
import http.server
import io
import json
import re
import secrets
import select
import socket
import socketserver
import sys
import time
from collections.abc import Callable
from importlib import resources
from ipaddress import ip_address
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

import click

from meshctl.client import Client
from meshctl.commands import mappolicy
from meshctl.errors import CommandError, Failed, WrongUsage, os_error_text
from meshctl.output import Invocation, write
from meshctl.params import LISTENER

ENDPOINT_FIELDS = (
    "id",
    "name",
    "aliases",
    "host_id",
    "network_id",
    "ips",
    "mac",
    "why",
    "labels",
    "labels_pending",
    "readiness_reason",
    "readiness_cause",
)
ENDPOINT_KINDS = {"meshd-guest": "guest", "meshd-client": "client"}  # by interface name
# The files in mappage/ that make up the page's script, in this order. The last one starts the page.
SCRIPTS = (
    "elements", "commands", "cluster", "graphmodel", "graphlayout", "graphview", "hosts", "policy", "tables",
    "banner", "view", "input", "sources",
)  # fmt: skip
HTML = "text/html; charset=utf-8"
REQUEST_S = 10.0  # time limit for a browser to send its request
SELF_TEST_S = 2.0  # time limit for the server's connection to itself


@click.command("map")
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True), required=False)
@click.option(
    "--serve",
    type=LISTENER,
    is_flag=False,
    flag_value="127.0.0.1:0",
    metavar="[ADDRESS:PORT]",
    help="Serve a live page until Ctrl-C. Without an address, a free port on 127.0.0.1 is used.",
)
@click.pass_obj
def map(invocation: Invocation, file: str | None, serve: tuple[str, int] | None) -> None:  # noqa: A001
    """Show who talks to whom, and the cluster's hosts, services and problems, as a web page.

    The page is written to FILE, which may be - for standard output, or served live with --serve. Anyone who
    has the file or the URL can see all names and addresses.
    """
    if (file is None) == (serve is None):
        raise WrongUsage("give either FILE or --serve", "meshctl map cluster.html")
    if file == "-" and invocation.output == "json":
        raise WrongUsage("the page on standard output cannot be JSON", "leave out -o json, or give a file")
    client = Client(invocation.socket)
    if serve is not None:
        client.get("status")  # report an unreachable daemon on the terminal, not only in the browser
        _serve(invocation, client, serve)
    elif file is not None:
        _save(invocation, file, render_page({part: ask(client) for part, ask in PARTS.items()}))


def _save(invocation: Invocation, file: str, page: str) -> None:
    if file == "-":
        if isinstance(sys.stdout, io.TextIOWrapper):
            sys.stdout.reconfigure(encoding="utf-8")  # as the page declares, whatever the locale
        write(page)
        return
    try:
        size = Path(file).write_bytes(page.encode())
    except OSError as error:
        raise Failed(f"{file} cannot be written: {os_error_text(error)}") from None
    invocation.emit({"file": file, "bytes": size}, lambda: [f"wrote {file}"])


def _fetch_status_and_members(client: Client) -> dict[str, Any]:
    return {"time": time.time(), "status": client.get("status"), "members": client.get("members", all=0)}


def _fetch_cluster_objects(client: Client) -> dict[str, Any]:
    """Fetch the networks, services and endpoints, which change only with the cluster's records.

    Only the fields that the page uses are kept, because there may be 20,000 endpoints.
    """
    endpoints = [
        {field: each[field] for field in ENDPOINT_FIELDS if each.get(field)}
        | ({"kind": kind} if (kind := _special_kind(each)) else {})
        for each in client.get("endpoints")
    ]
    return {"networks": client.get("networks"), "endpoints": endpoints, "services": client.get("services")}


def _special_kind(endpoint: dict[str, Any]) -> str:
    """Return "host", "guest" or "client" if an endpoint stands for one, and "" for a container."""
    ifname = endpoint.get("ifname", "")
    return "host" if ifname == f"mox{endpoint.get('network_id', '')[:8]}" else ENDPOINT_KINDS.get(ifname, "")


def _fetch_diagnostics(client: Client) -> dict[str, Any]:
    """Fetch all hosts' doctor results and path measurements. On failure, the page is shown without them."""
    found: dict[str, Any] = {}
    for name, query in (("doctor", {"all": 1}), ("paths", {})):
        try:
            found[name] = client.get(name, **query)
        except CommandError as error:
            found["error"] = error.what
    return found


def _fetch_optional_route(client: Client, route: str, key: str) -> dict[str, Any]:
    """Fetch a route that the page can do without. On failure, ``key`` is empty and ``error`` says why."""
    try:
        return dict(client.get(route))
    except Failed as error:
        return {key: [], "warnings": [], "error": error.what}


PARTS: dict[str, Callable[[Client], dict[str, Any]]] = {
    "now": _fetch_status_and_members,
    "records": _fetch_cluster_objects,
    "checks": _fetch_diagnostics,
    "flows": mappolicy.fetch_policy_flows,
    "traffic": lambda client: _fetch_optional_route(client, "flows", "flows"),
    "stopped": lambda client: _fetch_optional_route(client, "stopped", "containers"),
}
"""The functions that fetch the parts of the page's data. The data is split by how often it changes."""


def render_page(parts: dict[str, Any]) -> str:
    """Render the page with the data ``parts`` embedded. Without any, the page polls its server for data."""
    script = "\n".join(_read_page_file(f"{name}.js") for name in SCRIPTS)
    template = _read_page_file("page.html").replace("@style@", _read_page_file("page.css"))
    template = template.replace("@script@", script)
    # Escape "<", so that a user-supplied name cannot close the page's <script> element.
    data = json.dumps(parts, separators=(",", ":")).replace("<", "\\u003c")
    before, after = template.replace("@policy@", policy(template)).split("@data@")
    return before + data + after


def _read_page_file(name: str) -> str:
    return (resources.files("meshctl.commands") / "mappage" / name).read_text("utf-8")


def policy(template: str) -> str:
    """Return a Content-Security-Policy that allows the page's own style and script and nothing else."""
    allowed = ["default-src 'none'", "connect-src 'self'", "base-uri 'none'", "form-action 'none'"]
    for kind in ("style", "script"):
        (text,) = re.findall(f"<{kind}>(.*?)</{kind}>", template, re.DOTALL)
        digest = base64.b64encode(hashlib.sha256(text.encode()).digest()).decode()
        allowed.append(f"{kind}-src 'sha256-{digest}'")
    return "; ".join(allowed)


def _serve(invocation: Invocation, client: Client, listener: tuple[str, int]) -> None:
    """Serve the page until Ctrl-C.

    The URL contains a secret, because not every user of this machine may read the daemon's API.
    """
    address, port = listener
    folder = f"/{secrets.token_urlsafe(16)}/"
    try:
        server = _Server(listener, lambda *args: _RequestHandler(client, folder, *args))
    except OSError as error:
        what = f"cannot listen on {address} port {port}: {os_error_text(error)}"
        raise Failed(what, "--serve without an address picks a free port") from None
    with server:
        if port and not receives_connections(server.socket):
            raise Failed(
                f"connections to {address} port {port} would not reach the map: "
                "a service or container publishes that port, or a firewall blocks it",
                "choose another port; --serve without an address picks a free one",
            )
        shown = f"[{address}]" if ":" in address else address
        url = f"http://{shown}:{server.server_address[1]}{folder}"
        invocation.emit({"url": url}, lambda: [url])
        server.serve_forever()


def receives_connections(listener: socket.socket) -> bool:
    """Return whether a connection reaches a socket. A published port can be bound, but NAT diverts it."""
    try:
        with socket.create_connection(listener.getsockname()[:2], SELF_TEST_S):
            readable, _, _ = select.select([listener], [], [], SELF_TEST_S)
    except OSError:
        return False
    return bool(readable)


class _Server(socketserver.ThreadingTCPServer):
    """The map's server. Unlike http.server.HTTPServer, it does not look up its own name in DNS at start."""

    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, listener: tuple[str, int], handler: Callable[..., Any]) -> None:
        self.address_family = socket.AF_INET6 if ":" in listener[0] else socket.AF_INET
        super().__init__(listener, handler)


class _RequestHandler(http.server.BaseHTTPRequestHandler):
    """Handles one request. Methods other than GET are refused."""

    timeout = REQUEST_S

    def __init__(self, client: Client, folder: str, *args: Any) -> None:
        self.client = client
        self.folder = folder
        super().__init__(*args)

    def handle(self) -> None:
        """Handle the request, ignoring a browser that disconnects."""
        with contextlib.suppress(ConnectionError):
            super().handle()

    def do_GET(self) -> None:
        """Respond with the page or with one part of its data."""
        folder = self.path[: len(self.folder)]
        part = self.path[len(self.folder) :]
        if not is_literal_host(self.headers.get("Host", "")):
            self._answer(403, "open this page by an IP address or localhost")
        elif not secrets.compare_digest(folder.encode(), self.folder.encode()):
            self._answer(
                404, "meshctl map --serve has another URL at each start: open the one that it printed"
            )
        elif part == "":
            self._answer(200, render_page({}), HTML)
        elif part not in PARTS:
            self._answer(404, f"the only paths are {', '.join(PARTS)}")
        else:
            try:
                self._answer(200, json.dumps(PARTS[part](self.client)), "application/json")
            except CommandError as error:
                self._answer(502, error.what)

    def _answer(self, status: int, content: str, media_type: str = "text/plain; charset=utf-8") -> None:
        body = content.encode(errors="replace")
        self.send_response(status)
        self.send_header("Content-Type", media_type)
        self.send_header("Content-Length", str(len(body)))
        if media_type == HTML:
            self.send_header("Content-Security-Policy", f"{policy(content)}; frame-ancestors 'none'")
        self.send_header("X-Content-Type-Options", "nosniff")
        self.send_header("Referrer-Policy", "no-referrer")
        self.send_header("Cache-Control", "no-store")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        """Suppress request logging, so that the URL stays visible on the terminal."""


def is_literal_host(host: str) -> bool:
    """Return whether a Host header contains an IP address or localhost.

    Other names are refused to prevent DNS rebinding, in which an attacker's site points its own name at this
    server so that its scripts can read the page.
    """
    try:
        name = urlsplit(f"//{host}").hostname or ""
        return name == "localhost" or bool(ip_address(name))
    except ValueError:
        return False
