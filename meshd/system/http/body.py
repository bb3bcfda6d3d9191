"""Decodes a request's JSON body into a typed value. Errors are one line long and name the field."""

import codecs
import re
from typing import Any, TypeVar, get_args

import msgspec

from meshd.errors import BadRequest

JSON_DEPTH = 16

T = TypeVar("T")
SHOWN_BYTES = 30  # how much of an invalid body an error quotes

_ESCAPED = re.compile(rb"\\.", re.DOTALL)
_NO_NESTING = bytes(set(range(256)) - set(b'[]{}"'))


def decode(body: bytes, form: type[T]) -> T:
    """Decode a JSON body into the type ``form``. Raises BadRequest.

    A UTF-8 byte order mark is skipped (RFC 8259, 8.1) and a UTF-16 one is honoured, so that files written on
    Windows can be sent.
    """
    body = body.removeprefix(codecs.BOM_UTF8)
    if not body:
        raise BadRequest("the request has no body", "send a JSON object")
    if body.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)):
        body = body.decode("utf-16", "replace").encode()
    if json_nesting_depth(body, JSON_DEPTH) > JSON_DEPTH:
        raise BadRequest(f"body: nested deeper than {JSON_DEPTH}")
    try:
        return msgspec.json.decode(body, type=form)
    except msgspec.ValidationError as error:
        raise _field_error(*_split_validation_error(str(error), form)) from None
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, OverflowError, ValueError) as error:
        raise BadRequest(f"body: not JSON: {error}{_excerpt_at_error_offset(body, str(error))}") from None


def convert_to_type(value: object, form: type[T], where: str) -> T:
    """Convert a decoded JSON value into the type ``form``. Raises BadRequest.

    ``where`` is the value's path in the request, or "" for the request itself.
    """
    try:
        return msgspec.convert(value, form)
    except msgspec.ValidationError as error:
        what, _, at = str(error).partition(" - at `$")
        field = f"{where}{at.rstrip('`')}".replace("[...]", "").removeprefix(".")
        raise _field_error(field, what) from None


def _field_error(field: str, what: str) -> BadRequest:
    """Build the error for an invalid field. If the value is too long, the error states the limit."""
    if long := re.fullmatch(r"Expected `(\w+)` of length <= (\d+)", what):
        unit, hint = ("characters", "shorten it") if long[1] == "str" else ("entries", "give fewer")
        return BadRequest(f"{field}: more than {long[2]} {unit}", hint, unchanged=True)
    return BadRequest(f"{field}: {what[:1].lower()}{what[1:]}")


def _excerpt_at_error_offset(body: bytes, message: str) -> str:
    """Quote the body at the offset in msgspec's message "... (byte 12)"."""
    place = re.search(r"\(byte (\d+)\)", message)
    there = body[int(place[1]) :][:SHOWN_BYTES].decode(errors="replace") if place else ""
    return f": found {there!a}" if there else ""


def json_nesting_depth(body: bytes, enough: int) -> int:
    """Return the nesting depth of arrays and objects, stopping at the first depth above ``enough``.

    Call this before parsing, because deeply nested input would exhaust the JSON parser's stack.
    """
    marks = _ESCAPED.sub(b"", body).translate(None, _NO_NESTING).replace(b'""', b"")
    deepest = level = 0
    for char in b"".join(marks.split(b'"')[::2]):
        if char in b"[{":
            level += 1
            deepest = max(deepest, level)
            if deepest > enough:
                break
        else:
            level -= 1
    return deepest


def _split_validation_error(message: str, form: Any) -> tuple[str, str]:
    """Split msgspec's "Expected `int` - at `$.mtu`" into the field and the problem.

    If the message quotes a regular expression, the field's description from the type ``form`` is returned as
    the problem instead.
    """
    what, _, where = message.partition(" - at `$")
    field = where.rstrip("`").lstrip(".")
    if named := re.search(r"(unknown|required) field `([^`]*)`", what):
        field = f"{field}.{named[2]}" if field else named[2]
        what = "unknown field" if named[1] == "unknown" else "missing"
    if "matching regex" in what and (words := _field_description(form, field)):
        what = f"not {words}"
    return field or "body", what


def _field_description(form: Any, field: str) -> str:
    """Return the description that the type ``form`` declares for a field, if any.

    ``field`` is a path such as "netns.path" or "aliases[1]".
    """
    name, _, inner = field.partition("[")[0].partition(".")
    wanted = next((f.type for f in msgspec.structs.fields(form) if f.encode_name == name), None)
    if inner:
        is_struct = isinstance(wanted, type) and issubclass(wanted, msgspec.Struct)
        return _field_description(wanted, inner) if is_struct else ""
    unseen = [wanted]
    while unseen:
        kind = unseen.pop()
        for meta in getattr(kind, "__metadata__", ()):
            if isinstance(meta, msgspec.Meta) and meta.description:
                return meta.description
        unseen += get_args(kind)
    return ""
