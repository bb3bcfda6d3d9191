"""Generates the OpenAPI 3.1 description of the HTTP API from its routes and their msgspec types."""

import inspect
import re
from collections.abc import Sequence
from http import HTTPStatus
from typing import Any

import msgspec

from meshd import __version__
from meshd.system.http.errors import ErrorBody
from meshd.system.http.exchange import JSON
from meshd.system.http.route import Route

Document = dict[str, Any]

DESCRIPTION = """\
Each host serves this API on the Unix socket `/run/meshd/api.sock`. The caller is identified by the \
socket's peer credentials: root may call everything, and members of the group `meshd` may call the \
operations that are not marked `x-needs-root`. Later versions may add fields to responses."""

# msgspec puts the module's name before a type's name that is not unique. Generated clients use these names,
# so they stay as they were released.
_PUBLIC_PREFIXES = {
    "meshd.core.": "meshd.",
    "meshd.features.": "meshd.",
    "meshd.system.agent.": "meshd.runtime.",
}


def build_openapi_document(routes: Sequence[Route]) -> Document:
    """Return the description of ``routes``."""
    forms = [
        ErrorBody,
        *(form for each in routes for form in (each.handler_types.body, each.handler_types.answer.form)),
    ]
    schemas, components = msgspec.json.schema_components(forms, ref_template="#/components/schemas/{name}")
    by_form = dict(zip(forms, schemas, strict=True))
    paths: dict[str, Document] = {}
    for route in routes:
        paths.setdefault(route.path, {})[route.method.lower()] = _operation_object(route, by_form)
    error = {
        "description": "The request was refused or failed.",
        "content": _content_object(JSON, by_form[ErrorBody]),
    }
    document = {
        "openapi": "3.1.0",
        "info": {"title": "meshd", "version": __version__, "description": DESCRIPTION},
        "paths": paths,
        "components": {"schemas": _normalise_schema(components), "responses": {"Error": error}},
    }
    text = msgspec.json.encode(document).decode()
    for internal, public in _PUBLIC_PREFIXES.items():
        text = text.replace(internal, public)
    return msgspec.json.decode(text, type=Document)


def _operation_object(route: Route, schemas: dict[Any, Document]) -> Document:
    summary, _, details = (inspect.getdoc(route.handler) or "").partition("\n\n")
    body, optional, answer = route.handler_types
    content = _content_object(answer.media_type, schemas[answer.form])
    responses = {
        str(each): {"description": HTTPStatus(each).phrase, "content": content} for each in answer.statuses
    }
    operation = {
        "operationId": route.handler.__name__.lstrip("_"),
        "summary": summary,
        "description": " ".join(details.split()),
        "x-needs-root": route.needs_root,
        "parameters": _parameters(route),
        "requestBody": body and {"required": not optional, "content": _content_object(JSON, schemas[body])},
        "responses": {**responses, "default": {"$ref": "#/components/responses/Error"}},
    }
    return {key: value for key, value in operation.items() if value}


def _parameters(route: Route) -> list[Document]:
    parameters: list[Document] = []
    if route.path_variable_name:
        schema = {"type": "string", "minLength": 1}
        parameters.append(
            {"name": route.path_variable_name, "in": "path", "required": True, "schema": schema}
        )
    for name, description, values, required in route.query:
        schema = {"type": "string", "enum": list(values)} if values else {"type": "string"}
        parameters.append(
            {"name": name, "in": "query", "description": description, "required": required, "schema": schema}
        )
    return parameters


def _content_object(media_type: str, schema: Document) -> Document:
    return {media_type: {"schema": schema}}


def _normalise_schema(schema: Any) -> Any:
    r"""Join each description into one line, and replace ``\A`` and ``\Z``, which JSON Schema lacks."""
    if isinstance(schema, list):
        return [_normalise_schema(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    result = {key: _normalise_schema(value) for key, value in schema.items()}
    if isinstance(result.get("pattern"), str):
        result["pattern"] = result["pattern"].replace(r"\A", "^").replace(r"\Z", "$")
    if isinstance(result.get("description"), str):
        result["description"] = re.sub(r"\s+", " ", result["description"]).replace("``", "`")
    return result
