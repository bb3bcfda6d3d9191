"""No table has a set on which an older nft crashes. test_kernel_nft_versions.py runs the real programs."""

import ast
import re
from pathlib import Path

import pytest

import meshd
from meshd.core.plan.elements import FIELDS, SetSpec, rewrite_for_older_nft, set_declarations
from meshd.features.policy.nftables.chains import CHAINS

ROOT = Path(meshd.__file__).parents[1]
TYPES = "|".join(re.escape(name) for name in (*FIELDS, "iface_index", "ether_type", "ct_state"))
HARMFUL = re.compile(rf"\bv?map\s*\{{|\btype ({TYPES})(\s*[;:}}\n]|[\w .]+ : \w+\s*[;}}\n])")


@pytest.mark.parametrize("field", FIELDS)
def test_single_field_nftables_set_is_declared_with_typeof(field):
    for sides in ([(field,)], [(field,), ("mark", "mark")], [("mark", "mark"), (field,)]):
        (text,) = set_declarations("inet", {"s": SetSpec("inet", *sides)})
        expressions = re.split(" [.:] ", re.search("typeof (.*)", rewrite_for_older_nft(text))[1])
        assert not [each for each in expressions if each.isidentifier() and each in FIELDS]


def test_inline_set_declarations_are_rewritten_for_older_nft():
    assert HARMFUL.search(CHAINS["bridge"])
    assert not HARMFUL.search(rewrite_for_older_nft(CHAINS["bridge"]))


def test_no_source_file_uses_set_syntax_that_crashes_older_nft():
    found = [
        f"{path.relative_to(ROOT)}:{node.lineno}"
        for folder in ("meshd", "cli")
        for path in (ROOT / folder).rglob("*.py")
        if re.search(rf"map\s*\{{|type ({TYPES})", source := path.read_text())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Constant) and isinstance(node.value, str) and HARMFUL.search(node.value)
    ]
    assert not found, "name the map, and declare it with SetSpec or typeof"
