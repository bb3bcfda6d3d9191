"""Which revisions a host keeps and rolls back to, and the files in which it stores them."""

import shutil
from pathlib import Path

import pytest

from meshctl.compose.deploy import snapshots
from meshctl.compose.files import history, manifest, override
from meshctl.compose.model import revision
from meshctl.compose.model.project import Compose
from meshctl.compose.model.revision import Content, Revision

GOLDEN = Path(__file__).parents[2] / "golden/revision"


def deployed(*versions):
    """Return the history after deploying these versions. One that ends in ! fails."""
    kept = []
    for number, version in enumerate(versions, 1):
        content = Content("/opt/shop", {}, "", {"/opt/shop/.env": version.rstrip("!")}, {}, {}, {})
        new = Revision("shop", number, f"id{number}", "host1", number, [], content, "!" not in version)
        kept = revision.extend(kept, new)
    return kept


@pytest.fixture
def state(tmp_path, monkeypatch):
    monkeypatch.setattr(override, "STATE", tmp_path / "state")
    override.create_state_folder()
    return override.inputs_folder("shop")


@pytest.mark.parametrize(
    ("versions", "target"),
    [("a", None), ("a!", None), ("a! b!", None), ("a b", None), ("a b c! d!", 2), ("a b! a!", 1)],
)
def test_a_rollback_chooses_the_revision_that_a_failed_one_was_to_replace(versions, target):
    found = revision.rollback_target(deployed(*versions.split()))
    assert (found and found.number) == target


@pytest.mark.parametrize(("restores", "target"), [(1, None), (2, 2)])
def test_a_failed_rollback_does_not_lead_back_to_the_revision_that_it_was_to_undo(restores, target):
    kept = deployed("a", "b", "c!")
    kept[-1].restores = restores
    found = revision.rollback_target(kept)
    assert (found and found.number) == target


def test_failures_do_not_push_out_the_last_good_revision():
    assert [each.number for each in deployed(*"abcdefg")] == [3, 4, 5, 6, 7]
    assert [each.number for each in deployed("a", "b", *["c!"] * 7)] == [2, 5, 6, 7, 8, 9]


def test_stored_revisions_stay_readable(state):
    """Never regenerate these files: they stand for those that users have."""
    shutil.copytree(GOLDEN, state)
    (found,) = history.read("shop")
    source, inputs = snapshots.read("shop", found.id)
    assert (source.variables, source.placement.copy) == ({"VERSION": "1"}, ("./conf",))
    assert inputs.files["/opt/shop/.env"].content == b"A=1"
    assert inputs.digests() == manifest.read("shop").digests == found.content.files


def test_the_manifest_of_0_2_2161_knows_its_folder(state):
    state.mkdir()
    (state / "manifest").write_text('{"deployment": "1f", "digests": {"/gone/shop/placement.toml": "x"}}')
    base = manifest.read_base("shop", Path("/opt/renamed"))
    assert (base.ids(), base.digests) == (["1f"], {"/opt/renamed/placement.toml": "x"})


def test_each_project_of_a_folder_remembers_its_own_options(state, tmp_path, monkeypatch):
    monkeypatch.setattr(Compose, "output", lambda *_, **__: '{"x-files": ["", ":"]}')
    monkeypatch.chdir(tmp_path)
    (tmp_path / "compose.yaml").touch()

    def up(name, *env_files):
        command, options = override.locate_user_files((), name, env_files)
        override.write_override_files(command, options, command.name, "")
        return command.name, *command.env_files

    assert up("staging", "staging.env") == up(None) == ("staging", "staging.env")
    assert up("prod") == up(None) == ("prod",)
    assert up("staging") == ("staging", "staging.env")
    override.remove_override_files(
        Compose(tmp_path), "prod"
    )  # as `git clean` does, it removes the loader too
    assert up(None) == ("staging", "staging.env")
