"""Builds the HTTP responses of Docker's plugin protocol."""

import msgspec

from meshd.errors import MeshdError
from meshd.system.http.exchange import Response

PLUGIN_JSON = "application/vnd.docker.plugins.v1.2+json"


def response_for_error(error: MeshdError) -> Response:
    """Build the response that shows an error and its hint to Docker's user."""
    sentence = f"{error}; {error.hint}" if error.hint else str(error)
    return error_text_response(" ".join(sentence.split()))


def error_text_response(sentence: str, status: int = 200) -> Response:
    """Build an error response. Docker reads Err from network drivers, and Error from IPAM drivers."""
    return build_plugin_response({"Err": sentence, "Error": sentence}, status)


def build_plugin_response(value: object, status: int = 200) -> Response:
    """Build a response with ``value`` as its body."""
    return Response(status, msgspec.json.encode(value) + b"\n", PLUGIN_JSON)
