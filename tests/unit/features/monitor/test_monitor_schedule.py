"""Which paths are tested when."""

import pytest

from meshd.features.monitor.schedule import NEW_PER_ROUND, Path, PathProbeSchedule


def paths(hosts, transports=(False,)):
    return {Path(number.to_bytes(16), encrypted) for number in range(hosts) for encrypted in transports}


def established(wanted):
    schedule = PathProbeSchedule(bytes(16))
    schedule.update(wanted)
    while schedule.take_untested_paths():
        pass
    return schedule


def test_new_paths_are_tested_once_in_bounded_bursts():
    schedule = established(paths(3))
    schedule.update(paths(3 + NEW_PER_ROUND + 5))
    first, second = schedule.take_untested_paths(), schedule.take_untested_paths()
    assert (len(first), len(second), schedule.has_untested_paths) == (NEW_PER_ROUND, 5, False)
    assert {*first, *second} == paths(3 + NEW_PER_ROUND + 5) - paths(3)


def test_hosts_start_their_tests_with_different_peers():
    everyone, firsts = paths(3 * NEW_PER_ROUND), set()
    for own in everyone:
        schedule = PathProbeSchedule(own.host)
        schedule.update(everyone - {own})
        firsts.add(schedule.take_untested_paths()[0])
    assert firsts == everyone


@pytest.mark.parametrize("hosts", [1, 15, 1000])
def test_each_round_tests_one_host_and_every_host_has_its_turn(hosts):
    wanted = paths(hosts, (False, True))
    schedule = established(wanted)
    rounds = [schedule.take_round_paths(()) for _ in range(hosts)]
    assert {len(each) for each in rounds} == {2}
    assert {path for each in rounds for path in each} == wanted


def test_broken_paths_are_tested_again_without_delaying_the_others():
    wanted = paths(15)
    broken, schedule = set(sorted(wanted)[5:8]), established(wanted)
    rounds = [schedule.take_round_paths(broken) for _ in range(15)]
    assert all(len(each) <= 2 and broken & set(each) for each in rounds)
    assert {path for each in rounds for path in each} == wanted


def test_a_path_that_is_no_longer_used_is_not_tested():
    schedule = established(paths(2))
    schedule.schedule_immediate_test(paths(1))
    schedule.update(set())
    assert (schedule.take_untested_paths(), schedule.take_round_paths(paths(2))) == ([], [])
