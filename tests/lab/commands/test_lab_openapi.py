"""A real daemon under requests that schemathesis generates from its OpenAPI description, valid and invalid. No
request may cause an internal error, and every response must match the description.

schemathesis and the validator are imported where they are used, because they would slow down every collection.
"""

import socket

import pytest
import requests
import urllib3
from hypothesis import given, settings
from hypothesis import strategies as st

from meshctl.lab.cluster import Lab
from meshd.api.routes import ALL_ROUTES
from tests.conftest import REAL, SOAK

pytestmark = pytest.mark.long

EXAMPLES = 1000 if SOAK else 100 if REAL else 4
EXISTING = {
    "network": "blue", "endpoint": "web", "from": "web", "to": "db", "host": "host2", "bridge": "br0",
    "interface": "spare0", "name": "blue",
}  # fmt: skip
"""Names that exist in the lab. Random names alone would get little further than 404."""

ORDERED = sorted(ALL_ROUTES, key=lambda route: (route.path == "/v1/leave", route.method == "DELETE"))
"""Removals come last, and leaving stops the daemon."""


class UnixAdapter(requests.adapters.HTTPAdapter):
    """Sends every request to one Unix socket."""

    def __init__(self, path):
        super().__init__()

        class Connection(urllib3.connection.HTTPConnection):
            def _new_conn(self):
                sock = socket.socket(socket.AF_UNIX)
                sock.connect(str(path))
                return sock

        self._pool = urllib3.HTTPConnectionPool("localhost")
        self._pool.ConnectionCls = Connection

    def get_connection_with_tls_context(self, *_, **__):
        return self._pool

    def close(self):
        self._pool.close()


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    lab = Lab.up(2, tmp_path_factory.mktemp("openapi") / "lab")
    try:
        first = lab.hosts[0]
        first.configure(acceleration={"enabled": False})  # or the response of its capture route never ends
        first.json("reload")
        first.json("network", "create", "blue", "--ipv6")
        for host, name in zip(lab.hosts, ("web", "db"), strict=True):
            host.wait_network("blue")
            host.json("attach", "blue", "--netns", f"/run/netns/{lab.container(name)}", "--name", name)
        first.json("bridge", "create", "br0")
        first.run("ip", "link", "add", "spare0", "up", "type", "veth", "peer", "name", "spare1")
        yield lab
    finally:
        lab.down()


@pytest.fixture(scope="module")
def session(lab):
    with requests.Session() as made:
        made.trust_env = False
        made.mount("http://", UnixAdapter(lab.hosts[0].socket))
        yield made


@pytest.fixture(scope="module")
def description(session):
    return session.get("http://localhost/v1/openapi.json").json()


@pytest.fixture(scope="module")
def schema(description):
    import schemathesis

    return schemathesis.openapi.from_dict(description)


def test_the_served_description_is_valid_openapi_3_1(description):
    from openapi_spec_validator import OpenAPIV31SpecValidator

    OpenAPIV31SpecValidator(description).validate()
    assert sum(map(len, description["paths"].values())) == len(ALL_ROUTES)


def confine(case):
    """Keep a request inside the lab and finite."""
    if isinstance(case.body, dict) and isinstance(case.body.get("netns"), dict):
        case.body["netns"].pop("pid", None)  # a random process of this machine would get an interface
    if case.query:
        case.query.pop("follow", None)


@pytest.mark.parametrize("route", ORDERED, ids=lambda route: f"{route.method} {route.path}")
def test_no_request_causes_an_internal_error_or_an_undescribed_response(session, schema, route):
    from schemathesis import GenerationMode
    from schemathesis.specs.openapi import checks

    conformance = [
        checks.status_code_conformance,
        checks.content_type_conformance,
        checks.response_schema_conformance,
    ]
    operation = schema[route.path][route.method]
    modes = [operation.as_strategy(generation_mode=mode) for mode in GenerationMode]
    last = route.path == "/v1/leave"

    @settings(max_examples=1 if last else EXAMPLES)
    @given(modes[0] if last else st.one_of(modes), st.booleans())
    def try_one(case, use_existing):
        confine(case)
        for part in (case.path_parameters, case.query, case.body):
            if use_existing and isinstance(part, dict):
                part.update({key: name for key, name in EXISTING.items() if key in part})
        response = case.call(base_url="http://localhost", session=session, timeout=60)
        assert response.status_code != 500, response.text
        case.validate_response(response, checks=conformance)

    try_one()
