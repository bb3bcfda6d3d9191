"""Random sequences of edits, deployments, failures, outages and rollbacks on simulated hosts.

tests/support/deployuser.py has the steps, and deployrules.py the rules that each command must keep.
"""

import contextlib
import random
import re

import pytest

from meshctl.compose.checks import renames
from meshctl.compose.deploy import conflicts, envfiles, fetching, imageplan, images, revisions, rollback
from meshctl.compose.files import inputcopies, inputdigests, inputedits, starttimes
from meshctl.compose.model import revision
from meshctl.compose.remote.hosts import Group
from meshctl.errors import Failed
from tests.support.deployhosts import Site
from tests.support.deployrules import BrokenRuleError
from tests.support.deployuser import User

pytestmark = pytest.mark.slow

STEPS = 15
ACTIONS = [User.edit_and_up, User.up, User.rollback] * 4 + [User.move, User.build_or_pull] * 3
ACTIONS += [User.edit, User.rewrite, User.renew, User.crash, User.outage, User.export, User.git_clean] * 2
ACTIONS += [User.change_options, User.edit_project, User.edit_source, User.registry_outage, User.publish] * 2
ACTIONS += [User.checkout, User.prune, User.rename, User.down]


def make_steps(seed):
    """Return actions with a seed for each, so that any of them can be left out to shorten a failing sequence."""
    rng = random.Random(seed)
    actions = (User.start, *rng.choices(ACTIONS, k=STEPS), User.recover)
    return [(action, rng.getrandbits(32)) for action in actions]


def play(steps, folder):
    with pytest.MonkeyPatch.context() as monkeypatch, contextlib.closing(Site(folder, monkeypatch)) as site:
        user = User(site)
        for step in steps:
            user.act(*step)


@pytest.mark.seeds(6)
def test_services_run_what_the_origin_has_and_nothing_changes_unasked(seed, tmp_path):
    play(make_steps(seed), tmp_path)


def nothing(*_, **__):
    return {}


def merge_blindly(*arguments, plan=fetching._plan_merge):
    return [each._replace(deployed=each.present and each.present.digest) for each in plan(*arguments)]


def forget_settings(field, check=conflicts.check_settings):
    return lambda number, last, *others: check(number, last._replace(**{field: {}}), *others)


def choose_the_one_before(project, kept, number, choose=rollback.choose):
    earlier = [each for each in kept[:-1] if each.is_complete]
    return earlier[-1] if earlier and number is None else choose(project, kept, number)


def build_only_once(self, build=images.Images._build):
    if not self._request.recorded:
        build(self)


def excuse_failed_pull(self, need, pull=images.Images._pull):
    try:
        return pull(self, need)
    except Failed as error:
        if "cannot pull" in error.what and any(each.is_local for each in self._find(need).copies.values()):
            return set()
        raise


def skip_writable(change, is_needed=inputcopies._is_needed):
    return is_needed(change) and not (change.present and change.wanted and change.wanted.is_rewritable)


def trust_fetched(self, edits, check=revisions.Revisions.check_edits):
    self._base.seen.update((path, digest) for path, (_, digest) in self._base.manifest.fetched.items())
    check(self, edits)


# For each: what to replace, the faulty replacement, and the start of the message of the rule that then breaks.
SAFEGUARDS = {
    "an outdated origin": (revisions.Revisions, "_check_host", nothing, "an edit is"),
    "edits on other hosts": (conflicts, "check_edits", nothing, "an edit is lost"),
    "edits that are left behind": (inputedits, "left_behind", nothing, "an edit is undone or left behind"),
    "deleted secrets": (conflicts, "check_deletions", nothing, "an edit is"),
    "local edits in a fetch": (fetching, "_plan_merge", merge_blindly, "an edit is lost"),
    "recreating for changed files": (inputdigests, "_digest", lambda *_: "0", "a service (sees|has an old)"),
    "keeping the image": (imageplan.Distribution, "pinned", lambda *_: None, r"\S+:\d has changed unasked"),
    "putting tags back": (imageplan.Distribution, "keeps_own_tag", nothing, "a tag"),
    "renamed folders": (renames, "check", nothing, "the containers differ|a wrong container"),
    "no files for a leaving host": (Group, "is_leaving", nothing, "a host without services"),
    "a missing variable": (conflicts, "check_settings", forget_settings("variables"), "VERSION has changed"),
    "a missing option": (conflicts, "check_settings", forget_settings("options"), "MODE has changed"),
    "a complete revision": (rollback, "choose", choose_the_one_before, "a rollback has not restored a good"),
    "private environment files": (envfiles, "protect", nothing, "an edit is lost in rollback: .env"),
    "renewed certificates": (rollback, "_keep_files", nothing, "an edit is lost in rollback: certs/"),
    "a rebuilt image": (imageplan.Distribution, "check", nothing, r"\S+ is not deployed: .*, not own"),
    "changed source code": (images.Images, "_build", build_only_once, "shop-web is not deployed"),
    "another builder": (revision, "builders", lambda *_: set(), "another host has built unasked"),
    "a failed pull": (images.Images, "_pull", excuse_failed_pull, "--pull has pulled nothing"),
    "a writable folder": (inputcopies, "_is_needed", skip_writable, "a service sees another input: html"),
    "a writable file": (starttimes, "has_changed", nothing, "a service has an old input: users.yml"),
    "a checkout after a fetch": (revisions.Revisions, "check_edits", trust_fetched, "an edit is lost in up"),
}


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("safeguard", SAFEGUARDS)
def test_a_rule_is_broken_without_a_safeguard(safeguard, monkeypatch, tmp_path):
    *replacement, symptom = SAFEGUARDS[safeguard]
    monkeypatch.setattr(*replacement)
    for seed in range(1, 200):
        try:
            play(make_steps(seed), tmp_path / str(seed))
        except BrokenRuleError as error:
            if re.match(symptom, str(error)):
                return
    pytest.fail("no sequence broke the rule")
