"""Decodes one API object at a time, so that an odd object affects no other. No I/O."""

import contextlib
import re
from typing import Any, TypeVar

import msgspec

from meshd.runtimes.kubewatch.objects import (
    LabelSelector,
    MatchExpression,
    Metadata,
    NetworkPolicy,
    Object,
    PolicySpec,
)

T = TypeVar("T", bound=Object)
E = TypeVar("E")

DIRECTIONS = ("Ingress", "Egress")
DEPTH_MAX = 32  # no field that matters is nested as deeply
_STRING_OR_BRACKET = re.compile(rb'"(?:[^"\\]++|\\.)*+"|(?P<open>[\[{])|(?P<close>[\]}])')


class UnreadableObject(Object, frozen=True):
    """A pod or namespace of which only the name and version are known."""

    problem: str


def decode_envelope(text: bytes | bytearray, kind: type[E]) -> E:
    """Decode a page or an event. Raises DecodeError.

    An object's managedFields may be nested more deeply than Python can follow, even to skip them.
    """
    try:
        # The extra levels ensure that the parts can be decoded from deeper in the call stack too.
        msgspec.json.decode(b"[" * DEPTH_MAX + text + b"]" * DEPTH_MAX, type=msgspec.Raw)
    except RecursionError:
        text = _limit_json_depth(text)
    return msgspec.json.decode(text, type=kind)


def _limit_json_depth(text: bytes | bytearray) -> bytes:
    """Return JSON with null in place of all values below DEPTH_MAX."""
    kept = []
    start = 0
    depth = 0
    for token in _STRING_OR_BRACKET.finditer(text):
        if token.lastgroup == "open" and (depth := depth + 1) == DEPTH_MAX + 1:
            kept.append(text[start : token.start()])
        elif token.lastgroup == "close" and (depth := depth - 1) == DEPTH_MAX:
            start = token.end()
    return b"null".join([*kept, text[start:]])


def decode(text: msgspec.Raw, kind: type[T]) -> T | UnreadableObject:
    """Decode an object. Raises DecodeError only if not even its name can be read."""
    with contextlib.suppress(msgspec.ValidationError):
        return msgspec.json.decode(text, type=kind)
    document = _without_nulls(msgspec.json.decode(_limit_json_depth(bytes(text)), type=dict))
    try:
        return msgspec.convert(document, kind)
    except msgspec.ValidationError as error:
        identity = {**_field_or_empty(document, "metadata", dict), "labels": {}, "annotations": {}}
        metadata = msgspec.convert(identity, Metadata)
        if kind is NetworkPolicy:
            return _decode_partial_policy(metadata, _field_or_empty(document, "spec", dict))  # type: ignore[return-value]
        return UnreadableObject(metadata, str(error))


def _without_nulls(value: Any) -> Any:
    """Remove the fields that are null, which to Kubernetes is the same as absent."""
    if isinstance(value, dict):
        return {key: _without_nulls(each) for key, each in value.items() if each is not None}
    return [*map(_without_nulls, value)] if isinstance(value, list) else value


def _decode_partial_policy(metadata: Metadata, spec: dict[str, Any]) -> NetworkPolicy:
    """Read as much of a policy as is safe.

    An unknown field in a rule or selector may narrow it, so no rule is kept. An unknown field beside the
    rules is only reported: a later API server may add it to every policy, which must not close all pods.
    """
    known = {key: each for key, each in spec.items() if key in PolicySpec.__struct_encode_fields__}
    try:
        unknown = tuple(sorted(spec.keys() - known.keys()))
        return NetworkPolicy(metadata, msgspec.convert(known, PolicySpec), unknown_fields=unknown)
    except msgspec.ValidationError as error:
        problem = str(error).replace("`$", "`spec").replace(" - at ", " at ")
    listed = _field_or_empty(spec, "policyTypes", list) or DIRECTIONS[: 1 + bool(spec.get("egress"))]
    types = [each for each in DIRECTIONS if each in listed] or DIRECTIONS
    subjects = _without_unknown_conditions(_field_or_empty(spec, "podSelector", dict))
    return NetworkPolicy(metadata, PolicySpec(subjects, tuple(types)), problem)  # type: ignore[arg-type]


def _without_unknown_conditions(selector: dict[str, Any]) -> LabelSelector:
    """Return a selector without its unknown conditions. It matches every pod that may have been meant."""
    labels = {
        key: each
        for key, each in _field_or_empty(selector, "matchLabels", dict).items()
        if isinstance(each, str)
    }
    expressions = []
    for each in _field_or_empty(selector, "matchExpressions", list):
        with contextlib.suppress(msgspec.ValidationError):
            expressions.append(msgspec.convert(each, MatchExpression))
    return LabelSelector(labels, tuple(expressions))


def _field_or_empty(document: dict[str, Any], key: str, kind: type) -> Any:
    return found if isinstance(found := document.get(key), kind) else kind()
