"""An installation over one whose distribution had the former name: one is left, whole."""

from importlib import metadata

import pytest

from meshctl.setup.distribution import FORMER, NAME, remove_old_pip_metadata


def installed(folder, name, files, version="0.1.0"):
    """Write what pip leaves of a distribution: its files and its record."""
    info = f"{name.replace('-', '_')}-{version}.dist-info"
    listed = [*files, f"{info}/METADATA", f"{info}/RECORD"]
    for path in map(folder.joinpath, listed):
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"Name: {name}\nVersion: {version}\n" if path.name == "METADATA" else name)
    (folder / info / "RECORD").write_text("".join(f"{file},,\n" for file in listed))


@pytest.fixture
def site(tmp_path):
    """site-packages, where a former version had a module that the present one has not."""
    folder = tmp_path / "lib" / "site-packages"
    installed(folder, FORMER, ["meshd/__init__.py", "meshd/old.py", "meshd/gone/old.py", "../../bin/meshd"])
    return folder


def names(site):
    return [each.name for each in metadata.distributions(path=[str(site)])]


def test_the_former_record_goes_with_what_it_alone_had(site):
    installed(site, NAME, ["meshd/__init__.py", "meshd/new.py", "../../bin/meshd"])
    (site / "meshd/old.py").unlink()  # whoever removed it by hand is not stopped
    assert remove_old_pip_metadata(site)
    assert names(site) == [NAME]
    for file in ("meshd/__init__.py", "meshd/new.py", "../../bin/meshd"):
        assert (site / file).read_text() == NAME
    assert not (site / "meshd" / "gone").exists()
    assert remove_old_pip_metadata(site) == []


def test_alone_it_is_left_alone(site):
    before = sorted(site.rglob("*"))
    assert remove_old_pip_metadata(site) == []
    assert sorted(site.rglob("*")) == before


def test_every_former_version_goes_with_its_folders_and_strangers_stay(site):
    installed(site, "meshd", ["older/a.py"], "0.0.1")
    installed(site, "meshd-network", ["meshd/__init__.py"])
    installed(site, "other", [])
    removed = remove_old_pip_metadata(site)
    assert removed == sorted(removed)
    assert sorted(path.name for path in site.iterdir()) == [
        "meshd",
        "meshd_network-0.1.0.dist-info",
        "other-0.1.0.dist-info",
    ]
