"""The listing of the ruleset that `meshctl report` contains."""

from contextlib import closing

import pytest

from meshd.system.kernel.namespace import Namespace


@pytest.mark.parametrize(("sizes", "has_elements"), [([10], True), ([50_000], False), ([5000] * 10, False)])
def test_listing_omits_set_elements_only_if_there_are_many(netns, tmp_path, sizes, has_elements):
    # Not ports: the kernel keeps those in a bitmap, which takes quadratic time to fill.
    sets = "".join(
        f"set marks{number} {{ type mark; elements = {set(range(size))}; }}\n"
        for number, size in enumerate(sizes)
    )
    script = tmp_path / "site.nft"
    script.write_text(f"table inet site {{\n{sets}chain closed {{ meta mark @marks0 drop; }}\n}}\n")
    netns.run("nft", "-f", str(script))
    with closing(netns.call(Namespace)) as kernel:
        listing = netns.call(kernel.ruleset)
    assert "meta mark @marks0 drop" in listing
    assert ("elements = " in listing) is has_elements
    assert ("too many elements" in listing) is not has_elements
