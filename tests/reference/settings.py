"""docs/reference/settings.md: every key of meshd.toml. Types and defaults come from the daemon, descriptions from the
comments in configs/meshd.toml."""

import json
import re
from pathlib import Path

import msgspec
from msgspec import inspect

from meshd import config
from meshd.features.hosts.reload import LIVE
from tests.reference.markdown import code, document, table

EXAMPLE = Path(__file__).parents[2] / "configs" / "meshd.toml"
TYPES = {
    inspect.StrType: "string",
    inspect.IntType: "integer",
    inspect.FloatType: "number",
    inspect.BoolType: "boolean",
    inspect.VarTupleType: "list of strings",
}

INTRODUCTION = """
meshd reads `/etc/meshd/meshd.toml`, which `meshctl init` and `meshctl join` create. Every key is optional.

After you edit the file, check it with `meshd --check`. Then run `meshctl reload` or `systemctl restart meshd`, as the
column "Applied by" says. Neither interrupts container traffic. `meshctl config` shows the values in effect.
"""


def page() -> str:
    described, blocks = descriptions(EXAMPLE.read_text()), []
    for section in msgspec.structs.fields(config.Settings):
        rows = []
        for field in inspect.type_info(section.type).fields:
            key = f"{section.name}.{field.name}"
            if not described.get(key):
                raise LookupError(f"configs/meshd.toml has no comment above {key}")
            default = "unset" if field.default is None else code(json.dumps(field.default))
            applied = "reload" if key in LIVE else "restart"
            rows.append((code(field.name), _type(field.type), default, applied, described[key]))
        blocks += [
            f"## [{section.name}]",
            table(("Key", "Type", "Default", "Applied by", "Description"), rows),
        ]
    return document("Settings reference", "meshd/config.py and configs/meshd.toml", INTRODUCTION, *blocks)


def descriptions(text: str) -> dict[str, str]:
    """Return the comment above each key, by ``table.key``. A key without a default is itself commented out."""
    found, section, comment = {}, "", []
    for line in text.splitlines():
        if key := re.match(r"#?(\w+) = ", line):
            found[f"{section}.{key[1]}"] = " ".join(comment)
        elif line.startswith("["):
            section = line.strip("[]")
        comment = [*comment, line[2:]] if line.startswith("# ") else []
    return found


def _type(info: inspect.Type) -> str:
    if isinstance(info, inspect.UnionType):
        return " or ".join(_type(each) for each in info.types if not isinstance(each, inspect.NoneType))
    return code(*info.values) if isinstance(info, inspect.LiteralType) else TYPES[type(info)]
