"""Reading the cgroup freezer, in both versions, from a made-up /proc and /sys."""

import pytest

from meshd.system.kernel.host import freezer


@pytest.mark.parametrize(
    ("line", "file", "frozen", "thawed"),
    [
        ("6:freezer:/{}", "freezer/{}/freezer.state", "FROZEN\n", "THAWED\n"),
        ("0::/{}", "{}/cgroup.events", "populated 1\nfrozen 1\n", "populated 1\nfrozen 0\n"),
    ],
    ids=["v1", "v2"],
)
def test_a_socket_is_held_only_if_all_its_processes_are_frozen(
    tmp_path, monkeypatch, line, file, frozen, thawed
):
    proc, cgroups = tmp_path / "proc", tmp_path / "cgroup"
    monkeypatch.setattr(freezer, "PROC", proc)
    monkeypatch.setattr(freezer, "CGROUPS", cgroups)
    (proc / "thread-self/ns").mkdir(parents=True)
    (proc / "thread-self/ns/net").touch()
    for pid, state, inodes in (("1", frozen, (7, 8)), ("2", thawed, (8, 9))):
        (proc / pid / "fd").mkdir(parents=True)
        (proc / pid / "ns").symlink_to("../thread-self/ns")
        (proc / pid / "cgroup").write_text(f"1:cpu:/\n{line.format(f'box{pid}')}\n")
        for inode in inodes:
            (proc / pid / "fd" / str(inode)).symlink_to(f"socket:[{inode}]")
        (cgroups / file.format(f"box{pid}")).parent.mkdir(parents=True)
        (cgroups / file.format(f"box{pid}")).write_text(state)
    assert [freezer.frozen_cgroup([inode]) for inode in (7, 8, 9, 10)] == ["/box1", "", "", ""]
