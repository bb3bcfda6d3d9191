"""Seeded sequences of edits, deployed with the oldest and the newest Compose, and compared with plain Compose."""

import random

import pytest

from tests.real.rigs.editedshop import EDITS, EditedShop
from tests.support import composefolders, dockers

pytestmark = [pytest.mark.long, pytest.mark.timeout(2400), pytest.mark.usefixtures("sshd")]
folders = composefolders.folders
sshd = composefolders.sshd

EDITS_PER_DEPLOYMENT = 3


@pytest.fixture(scope="module", params=[26, dockers.STAND_IN], ids=["compose2.26", "compose5"])
def lab(request, tmp_path_factory):
    with dockers.lab_up(tmp_path_factory.mktemp("twin") / "lab", "--docker", version=request.param) as made:
        yield made


def test_after_exit_code_0_containers_see_what_plain_composes_do(folders, seed):
    rng = random.Random(seed)
    shop = EditedShop(folders, rng)
    shop.deploy()
    edits = rng.sample(EDITS, len(EDITS))
    rounds = [
        edits[start : start + EDITS_PER_DEPLOYMENT] for start in range(0, len(edits), EDITS_PER_DEPLOYMENT)
    ]
    failing, repeated = rng.choices(rounds, k=2)
    for chosen in rounds:
        if chosen is failing:
            shop.fail_and_roll_back()
        for edit in chosen:
            edit(shop)
        shop.deploy()
        if chosen is repeated:
            shop.repeat()
