"""Which mounts the placement must give a class."""

import tomllib

import pytest

from meshctl.compose.files import inputmounts
from tests.support import deployedshop
from tests.support.deployedshop import COMPOSE

shop = deployedshop.shop


def mount(shop, files, *mounts):
    """Write files, and give web more mounts, each as SOURCE or SOURCE:ro."""
    lines = (
        f'      - {{type: bind, source: "./{source}", target: /cache/{number}, read_only: {"true" if mode else "false"}}}\n'
        for number, (source, _, mode) in enumerate(each.partition(":") for each in mounts)
    )
    shop.write("host1", files | {"compose.yaml": COMPOSE + "".join(lines)})


def offered(refusal):
    return {line.split()[1]: line.removeprefix("hint: ") for line in refusal.splitlines() if " = [" in line}


def test_one_refusal_has_the_lines_for_all_writable_mounts_that_another_host_uses(shop):
    mount(shop, {"html/page": "1", "app.ini": "2", "empty/.gitkeep": ""}, "html", "app.ini", "empty", "new")
    shop.write("host1", {"placement.toml": 'default = "host2"\ncopy = ["./certs"]\n'})
    lines = offered(shop.run("host1", "up --all", 1))
    assert tomllib.loads("\n".join(lines.values())) == {
        "copy": ["./certs", "./html", "./app.ini"],
        "data": ["./html", "./app.ini"],
        "per_host": ["./html", "./app.ini"],
    }
    shop.write("host1", {"placement.toml": f'default = "host2"\n{lines["copy"]}\n'})
    shop.run("host1", "up --all")
    assert shop.path("host2", "html/page").read_text() == "1"


@pytest.mark.parametrize(
    ("mounts", "files", "why"),
    [
        (["conf:ro"], {f"conf/{n}": "" for n in range(9)}, "more than"),
        (["conf:ro"], {"conf/\udcff": ""}, "not UTF-8"),
        (["conf:ro", "conf/sub"], {"conf/a": ""}, "may write"),
        ([":ro"], {}, "whole folder"),
        (["..:ro"], {}, "whole folder"),
    ],
)
@pytest.mark.parametrize("host", ["host1", "host2"])
def test_a_read_only_mount_that_cannot_be_copied_must_be_declared(
    shop, monkeypatch, host, mounts, files, why
):
    monkeypatch.setattr(inputmounts, "FILES_MAX", 5)
    mount(shop, files, *mounts)
    shop.write("host1", {"placement.toml": f'default = "{host}"\n'})
    refusal = shop.run("host1", "up --all", 1)
    assert why in refusal
    assert offered(refusal).keys() == {"data", "per_host"}
    source = mounts[0].partition(":")[0] or "."
    shop.write("host1", {"placement.toml": f'default = "{host}"\nper_host = ["{source}"]\n'})
    assert "is not copied" not in shop.site.meshctl(shop.site.hosts["host1"], "shop", "up", "--all").output


@pytest.mark.parametrize("line", [pytest.param("up", marks=pytest.mark.root), "up --all"])
def test_a_writable_file_on_the_origin_must_be_declared_once_it_changes(shop, line):
    mount(shop, {"app.ini": "1", "placement.toml": 'default = "host1"\n'}, "app.ini")
    shop.run("host1", "up --all")
    shop.run("host1", line)
    shop.write("host1", {"app.ini": "2"})
    lines = offered(shop.run("host1", line, 1))
    shop.write("host1", {"placement.toml": f'default = "host1"\n{lines["copy"]}\n'})
    shop.run("host1", line)
    (container,) = shop.site.hosts["host1"].docker.containers
    assert container.started_with["app.ini"] == "2"


def test_a_writable_file_is_not_left_behind_when_its_service_moves_to_the_origin(shop):
    mount(shop, {"app.ini": "1", "placement.toml": 'default = "host1"\n'}, "app.ini")
    shop.run("host1", "up --all")
    shop.run("host2", "fetch host1")
    shop.write("host2", {"app.ini": "2", "placement.toml": 'default = "host2"\n'})
    line = offered(shop.run("host2", "up --all", 1))["copy"]
    shop.write("host2", {"placement.toml": f'default = "host1"\n{line}\n'})
    assert "host1 has its own version of app.ini" in shop.run("host2", "up --all", 1)
