"""A firewall whose rules are missing for a while still counts."""

from meshd.errors import KernelError
from meshd.features.services.ports.firewall_memory import KEEP_S, RECHECK_S, FirewallMemory


def loaded():
    return True


def missing():
    return False


def unreadable():
    raise KernelError("reading the host's firewalls")


def test_new_firewall_counts_at_once(tmp_path):
    memory = FirewallMemory(tmp_path)
    assert not memory.is_present(missing, 0)
    assert memory.is_present(loaded, 0.1)


def test_firewall_outlasts_a_reload_and_a_reboot_but_not_its_removal(tmp_path):
    memory = FirewallMemory(tmp_path)
    for now in range(0, 10 * int(KEEP_S), int(RECHECK_S)):  # every other check meets a reload
        assert memory.is_present(missing if now % (2 * RECHECK_S) else loaded, now)
    rebooted = FirewallMemory(tmp_path)
    assert rebooted.is_present(missing, 5)
    assert rebooted.is_present(missing, KEEP_S)
    assert not rebooted.is_present(missing, KEEP_S + 5)
    assert not FirewallMemory(tmp_path).is_present(missing, 0)


def test_unreadable_rules_count_as_a_firewall(tmp_path):
    assert FirewallMemory(tmp_path).is_present(unreadable, 0)


def test_firewall_is_remembered_if_its_file_cannot_be_written(tmp_path):
    memory = FirewallMemory(tmp_path / "gone")
    assert memory.is_present(loaded, 0)
    assert memory.is_present(missing, 2 * RECHECK_S)
