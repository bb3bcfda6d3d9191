"""How a route of the HTTP API is declared.

A handler's signature is the route's contract, from which the OpenAPI description is generated:

    async def create(editor: Editor, call: Call, body: Wanted) -> Made[Shown]:
        '''The first line is the summary. The rest is the description.'''

The parameters before ``call`` are the handler's dependencies: each receives the attribute of that name of
the feature that lists the route. ``body``, if present, is decoded from the request's JSON, and is optional if
it has a default. The result is encoded as JSON. A handler that encodes its own answer returns
``Annotated[Response, ResponseContent(...)]``.
"""

import functools
import inspect
import typing
from collections.abc import Awaitable, Callable
from typing import Any, Generic, NamedTuple, TypeVar

import msgspec

from meshd.core.state.lookup import matching_hosts
from meshd.errors import BadRequest, NotFound
from meshd.model import HostId
from meshd.system.agent.tables import Tables
from meshd.system.http.body import decode
from meshd.system.http.exchange import JSON, Request, Response

T = TypeVar("T")

QUOTED_MAX_CHARS = 200  # limit on caller-supplied text quoted in an error or the audit log


class EmptyShape(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An empty object."""


class RemovedShape(msgspec.Struct, frozen=True):
    """The result of a removal. ``removed`` is false if the object was already gone."""

    removed: bool


NOTHING, REMOVED = EmptyShape(), RemovedShape(removed=True)


class RequestContext(NamedTuple):
    """The context passed to a handler."""

    request: Request
    path_value: str  # the percent-decoded value of the path's variable, such as {network}, or ""

    def switch(self, name: str, *, default: bool = False) -> bool:
        """Read a query parameter that is 0 or 1."""
        return self.request.query.get(name, str(int(default))) == "1"


def resolve_host_ids(tables: Tables, name_or_id: str) -> set[HostId]:
    """Resolve a host's name or id. Raises NotFound, so that a typo does not look like an empty result."""
    known = {*tables.members, *tables.endpoints.hosts()}
    if meant := matching_hosts(name_or_id, {host: tables.bare_name(host) for host in known}):
        return meant
    raise NotFound(f"no host {name_or_id[:QUOTED_MAX_CHARS]!r}", "meshctl members lists them")


def offline_hosts(tables: Tables, call: RequestContext) -> set[HostId]:
    """Resolve the query parameter OFFLINE. Raises BadRequest: NotFound would mean "already removed"."""
    names = call.request.query.get(OFFLINE.name, "").split()
    try:
        return {host for name in names for host in resolve_host_ids(tables, name)}
    except NotFound as error:
        raise BadRequest(f"offline: {error.what}", error.hint, unchanged=True) from None


class CreateResult(NamedTuple, Generic[T]):
    """The result of a request that creates something unless it already exists."""

    value: T
    new: bool  # true if the object was created (HTTP 201), false if it already existed (HTTP 200)


class ResponseContent(NamedTuple):
    """Describes the content of a Response that a handler builds itself."""

    form: Any  # the type of the response body, or of each line if the response is a stream
    media_type: str = JSON
    statuses: tuple[int, ...] = (200,)


class QueryParameter(NamedTuple):
    """A parameter in the query string."""

    name: str
    description: str
    values: tuple[str, ...] = ()  # the allowed values; if empty, any text is allowed
    required: bool = False


SWITCH = ("0", "1")
ALL_HOSTS = QueryParameter("all", "1 asks every live host.", SWITCH)
OFFLINE = QueryParameter(
    "offline", "Hosts that are known to be off, and need not confirm: names or ids, separated by spaces."
)


class Route(NamedTuple):
    """One route of the API: an HTTP method and a path, with their handler."""

    method: str
    path: str  # the URL path; its last segment may be a variable, such as {network}
    handler: Callable[..., Awaitable[Any]]
    verb: str = ""  # the action's name in the audit log; set if the route changes state or reveals a secret
    query: tuple[QueryParameter, ...] = ()

    @property
    def needs_root(self) -> bool:
        """Whether only root may call the route. Every call of such a route goes to the audit log."""
        return bool(self.verb)

    @property
    def path_variable_name(self) -> str:
        """The name of the path's variable segment, or ""."""
        return self.path.partition("{")[2].removesuffix("}")

    @property
    def handler_types(self) -> "HandlerTypes":
        """The handler's request and response types."""
        return _inspect_handler_types(self.handler)

    def dependencies(self, feature: object) -> list[object]:
        """Return the attributes of ``feature`` that the handler's parameters before ``call`` name."""
        parameters = inspect.unwrap(self.handler).__code__.co_varnames
        return [getattr(feature, name) for name in parameters[: parameters.index("call")]]

    async def answer(self, feature: object, call: RequestContext) -> Response:
        """Validate the request, run the handler, and encode its result. Raises MeshdError."""
        self._check_query_parameters(call.request.query)
        body, optional, _ = self.handler_types
        if body is None or (optional and not call.request.body):
            result = await self.handler(*self.dependencies(feature), call)
        else:
            result = await self.handler(*self.dependencies(feature), call, decode(call.request.body, body))
        if isinstance(result, CreateResult):
            return json_response(result.value, 201 if result.new else 200)
        return result if isinstance(result, Response) else json_response(result)

    def _check_query_parameters(self, given: dict[str, str]) -> None:
        known = [each.name for each in self.query]
        if unknown := sorted(given.keys() - known):
            raise BadRequest(
                f"{unknown[0]}: unknown query field", f"known: {', '.join(known)}" if known else ""
            )
        for each in self.query:
            if each.required and not given.get(each.name):
                usage = "&".join(f"{one.name}={one.name.upper()}" for one in self.query if one.required)
                raise BadRequest(f"{each.name}: missing", f"{self.method} {self.path}?{usage}")
            if each.values and given.get(each.name, each.values[0]) not in each.values:
                raise BadRequest(f"{each.name}: not {' or '.join(each.values)}")


class HandlerTypes(NamedTuple):
    """The request and response types that a handler's signature declares."""

    body: Any  # the type of the request's body; None if it has none
    optional: bool  # whether the request may omit its body
    answer: ResponseContent


@functools.cache
def _inspect_handler_types(handler: Callable[..., Any]) -> HandlerTypes:
    hints = typing.get_type_hints(handler, include_extras=True)
    body = inspect.signature(handler).parameters.get("body")
    result = hints["return"]
    if typing.get_origin(result) is typing.Annotated:
        answer = result.__metadata__[0]
    elif typing.get_origin(result) is CreateResult:
        answer = ResponseContent(typing.get_args(result)[0], statuses=(200, 201))
    else:
        answer = ResponseContent(result)
    return HandlerTypes(hints.get("body"), body is not None and body.default is not body.empty, answer)


def json_response(value: object, status: int = 200) -> Response:
    """Build an HTTP response with ``value`` as its JSON body."""
    return Response(status, msgspec.json.encode(value) + b"\n")
