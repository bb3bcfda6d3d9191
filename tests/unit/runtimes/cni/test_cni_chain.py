"""Whether CNI's bandwidth plugin may follow meshd in a configuration list."""

import json

import pytest

from meshd.runtimes.cni import chain


def listed(name, *plugins):
    return json.dumps({"name": name, "plugins": [{"type": each} for each in ("meshd", *plugins)]})


@pytest.mark.parametrize(
    ("content", "expected"),
    [
        (listed("blue", "tuning", "bandwidth"), True),
        (listed("blue", "portmap"), False),
        (listed("green", "bandwidth"), False),
        ("{", False),
        ("[" * 5000, False),
    ],
    ids=["follows", "absent", "another list", "cut off", "nested"],
)
def test_only_a_list_with_the_bandwidth_plugin_delays_the_barrier(tmp_path, monkeypatch, content, expected):
    monkeypatch.setattr(chain, "CONF_DIRS", (str(tmp_path / "missing"), str(tmp_path)))
    (tmp_path / "10.conflist").write_text(content)
    assert chain.may_use_bandwidth("blue") == expected
