"""Pins the protocol between `meshctl compose` and its workers.

worker.txt has the protocol's number, and then its message kinds, operations and types. Unlike the other lists it may
not even grow, because a released worker would fail at an unknown operation or field, in the middle of a deployment.
"""

import difflib
import typing

import msgspec

import meshctl.compose.commands  # noqa: F401 - registers all operations
from meshctl.compose.remote import session
from tests.offered import lists

RAISE = (
    "error: the protocol of meshctl compose has changed, and released hosts would fail halfway through a deployment\n"
    "hint: undo the change, or raise PROTOCOL in cli/meshctl/compose/remote/session.py, run make offered, and say in the\n"
    "changelog that a project's hosts must be upgraded together; if you only renamed a parameter, edit worker.txt by hand"
)
RECORD = "error: tests/offered/worker.txt describes another protocol\nhint: PROTOCOL may only rise; then run make offered"


def describe() -> list[str]:
    """Return the lines of worker.txt for the current code."""
    types: dict[type, str] = {}
    operations = []
    for name, function in sorted(session.OPERATIONS.items()):
        hints = typing.get_type_hints(function)
        result = _describe_type(hints.pop("return"), types)
        _, *parameters = hints.items()  # the first is the worker's own session
        listed = ", ".join(f"{key}: {_describe_type(hint, types)}" for key, hint in parameters)
        operations.append(f"operation {name}({listed}) -> {result}")
    return [
        f"protocol {session.PROTOCOL}",
        f"greeting {session.GREETING}",
        f"heartbeat every {session.HEARTBEAT_S:g} s",
        *(
            f"message {session.encode(kind).hex()} {kind}"
            for kind in (session.ITEM, session.RESULT, session.ERROR, session.HEARTBEAT)
        ),
        *operations,
        *sorted(types.values()),
    ]


def _describe_type(hint: object, types: dict[type, str]) -> str:
    """Return a hint as text without module names, and add the definitions of its classes to ``types``."""
    if arguments := typing.get_args(hint):
        origin = typing.get_origin(hint).__name__
        parts = [_describe_type(each, types) for each in arguments]
        return " | ".join(parts) if origin.startswith("Union") else f"{origin}[{', '.join(parts)}]"
    if not isinstance(hint, type):
        return "..." if hint is ... else repr(hint)
    if hint not in types:
        info = msgspec.inspect.type_info(hint)
        if isinstance(info, msgspec.inspect.EnumType):
            types[hint] = f"Enum {hint.__name__}({', '.join(repr(each.value) for each in hint)})"
        elif hasattr(info, "fields"):
            types[hint] = ""  # a type may contain itself
            hints = typing.get_type_hints(hint)
            fields = ", ".join(
                f"{each.encode_name}: {_describe_type(hints[each.name], types)}" for each in info.fields
            )
            types[hint] = f"{type(info).__name__.removesuffix('Type')} {hint.__name__}({fields})"
    return "None" if hint is type(None) else hint.__name__


def _recorded() -> list[str]:
    return (lists.HERE / "worker.txt").read_text().splitlines()


def find_problem() -> str:
    """Return an error with the differences between the code and worker.txt, or "" if there are none."""
    recorded = _recorded()
    current = describe()
    if current == recorded:
        return ""
    differences = difflib.unified_diff(recorded, current, "worker.txt", "the code", n=0, lineterm="")
    return "\n".join([*differences, RAISE if current[0] == recorded[0] else RECORD])


def record() -> None:
    """Rewrite worker.txt, but only if PROTOCOL has been raised."""
    if int(session.PROTOCOL) > int(_recorded()[0].removeprefix("protocol ")):
        (lists.HERE / "worker.txt").write_text("".join(f"{line}\n" for line in describe()))
