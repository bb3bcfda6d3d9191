"""Wherever the proof allows acceleration, real packets must fare the same with and without it.

Each seed stands for a batch of generated firewalls (rulesets.py). The long test shows that this can fail.
"""

import contextlib
import importlib
from collections import Counter, defaultdict
from pathlib import Path

import pytest

from meshd.features.acceleration import proof
from tests.kernel.acceleration import rulesets
from tests.kernel.acceleration.firewalled import Firewalled
from tests.kernel.acceleration.overlay import FAST
from tests.kernel.acceleration.proof_bugs import BUGS

BATCH = 30
BUG_SEARCH_MAX = 6000  # firewalls


@pytest.fixture(scope="module")
def rig(overlay):
    with contextlib.ExitStack() as stack:
        yield Firewalled(stack, overlay)


def proved_modes(rig):
    """Return the mode that the proof allows with br_netfilter, and without."""
    modes = {}
    for br_netfilter in (True, False):
        rig.set_br_netfilter(br_netfilter)
        modes[br_netfilter] = rig.proved_mode(proof)
    return modes


def difference(rig, number, br_netfilter, mode):
    rig.set_br_netfilter(br_netfilter)
    return rig.difference(mode, samples_tcp=number % 4 == 0)


def test_packets_fare_the_same_wherever_the_proof_holds(rig, seed, record_property):
    tally = Counter()
    rig.paths.clear()
    for number in range(seed * BATCH, (seed + 1) * BATCH):
        firewall = rulesets.generate(number)
        if rulesets.load(rig, firewall):
            tally["refused"] += 1
            continue
        modes = proved_modes(rig)
        tally.update(modes.values())
        if firewall.later:
            rig.host.nft(firewall.later)
        for br_netfilter, mode in modes.items():
            if mode != "off" and (results := difference(rig, number, br_netfilter, mode)):
                ordinary, accelerated = results
                assert accelerated == ordinary, f"firewall {number}, {br_netfilter=}, {mode=}:\n{firewall}"
    record_property("tally", dict(tally))
    assert tally["refused"] <= BATCH // 5
    assert tally["on"] >= BATCH // 3
    assert all(rig.paths[path] for path in FAST)


def proof_with_bug(folder, package, bug):
    """Import a copy of the proof's modules in which one piece of text is replaced."""
    (folder / package).mkdir()
    sources = {path.name: path.read_text() for path in Path(proof.__file__).parent.glob("proof*.py")}
    assert sum(text.count(bug.right) for text in sources.values()) == 1, f"update the bug {bug}"
    for name, text in sources.items():
        changed = text.replace(bug.right, bug.wrong).replace(proof.__package__, package)
        (folder / package / name).write_text(changed)
    importlib.invalidate_caches()
    return importlib.import_module(f"{package}.proof")


@pytest.mark.long
@pytest.mark.timeout(1800)
def test_generated_firewalls_expose_each_seeded_bug(rig, tmp_path, monkeypatch):
    monkeypatch.syspath_prepend(tmp_path)
    hidden = {
        name: proof_with_bug(tmp_path, f"proof_with_bug{number}", bug)
        for number, (name, bug) in enumerate(BUGS.items())
    }
    for number in range(BUG_SEARCH_MAX):
        firewall = rulesets.generate(number)
        if rulesets.load(rig, firewall):
            continue
        claims = defaultdict(list)  # the bugs that allow a mode which the sound proof does not
        for br_netfilter, sound in proved_modes(rig).items():
            rig.set_br_netfilter(br_netfilter)
            for name, module in hidden.items() if sound != "on" else ():
                if (mode := rig.proved_mode(module)) not in (sound, "off"):
                    claims[br_netfilter, mode].append(name)
        if firewall.later:
            rig.host.nft(firewall.later)
        for claim, bugs in claims.items():
            if difference(rig, number, *claim):
                print(f"firewall {number} exposes {bugs}")
                hidden = {name: module for name, module in hidden.items() if name not in bugs}
        if not hidden:
            break
    assert [*hidden] == []
