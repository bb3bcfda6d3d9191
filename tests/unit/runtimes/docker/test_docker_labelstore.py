"""The verified labels of Docker containers are kept on disk until the containers are removed."""

import pytest

from meshd.runtimes.docker.containers.labelstore import FOLDER, LabelStore
from meshd.runtimes.docker.helper.engine import ContainerFacts

WEB, DB = "a" * 64, "b" * 64
LABELS = {"meshd.label.app": "web"}


async def save(folder, container, labels=LABELS):
    await LabelStore(str(folder)).update([ContainerFacts("", labels=labels, container=container)])


async def recalled(folder, container):
    """Return the labels that a restarted daemon gives a container whose image is gone."""
    facts = ContainerFacts("e1", labels=None, container=container)
    store = LabelStore(str(folder))
    await store.update([facts])
    return (await store.complete(facts)).labels


@pytest.mark.parametrize("labels", [LABELS, {}], ids=["own", "only inherited"])
async def test_labels_outlive_the_image_but_belong_to_one_container(tmp_path, labels):
    await save(tmp_path, WEB, labels)
    assert (await recalled(tmp_path, WEB), await recalled(tmp_path, DB)) == (labels, None)


@pytest.mark.parametrize(
    "news", [ContainerFacts("", container=WEB, removed=True), ContainerFacts("", existing=(DB,))]
)
async def test_a_removed_container_is_forgotten(tmp_path, news):
    await save(tmp_path, WEB)
    await save(tmp_path, DB)
    await LabelStore(str(tmp_path)).update([news])
    assert [each.name for each in (tmp_path / FOLDER).iterdir()] == [DB]


@pytest.mark.parametrize("damage", [b"", b'{"meshd.label.app": 1}', b'{"\xff": ""}', b"[]"])
async def test_a_damaged_file_gives_no_labels_and_is_rewritten(tmp_path, damage):
    await save(tmp_path, WEB)
    (tmp_path / FOLDER / WEB).write_bytes(damage)
    assert await recalled(tmp_path, WEB) is None
    await save(tmp_path, WEB)
    assert await recalled(tmp_path, WEB) == LABELS


async def test_only_a_container_id_is_used_as_a_file_name(tmp_path):
    await save(tmp_path, "../identity")
    assert not list(tmp_path.iterdir())


async def test_a_disk_error_is_not_raised(tmp_path):
    (tmp_path / FOLDER).touch()
    await save(tmp_path, WEB)
    assert await recalled(tmp_path, WEB) is None
