"""Reports the guests that have a copy with the same MAC, or that send only from a wrong address or MAC.

A tap's filter drops wrong frames without a word, and so a guest is judged by two counters: the attempts to
connect that its tap has refused (kernel/devices/taps.py), and its frames from its own addresses (rules.py).
"""

import enum
from collections.abc import Iterator
from typing import NamedTuple

from meshd.alarms import Alarm, AlarmKind
from meshd.core.plan import names
from meshd.features.guests import rules
from meshd.features.guests.keeper import GuestKeeper
from meshd.model import Endpoint, EndpointId, text_ip, text_mac
from meshd.system.agent.cluster import Cluster
from meshd.system.agent.hooks import Hooks, PeriodicJob

WRONG_SOURCE = AlarmKind("guest-source", check="guests")
COPY = AlarmKind("guest-copy", check="guests", conflict=True)
EVERY_S = 10.0


class Verdict(enum.Enum):
    """Whether a guest uses its addresses and MAC."""

    FINE = enum.auto()
    DOUBTED = enum.auto()  # a guest that boots may try an old address first
    WRONG = enum.auto()


class Observation(NamedTuple):
    """A guest's counters, and the verdict so far."""

    refused: int
    heard: int  # 0 once the guest has been silent for a while
    verdict: Verdict = Verdict.FINE

    def followed_by(self, refused: int, heard: int) -> "Observation":
        """Judge the guest by its next counters. Only a frame from its own address clears it."""
        if heard not in (0, self.heard):
            verdict = Verdict.FINE
        elif self.verdict is not Verdict.FINE:
            verdict = Verdict.WRONG
        else:
            verdict = Verdict.DOUBTED if refused > self.refused else Verdict.FINE
        return Observation(refused, heard, verdict)


class GuestMonitor:
    """Raises and clears the alarms about this host's guests."""

    def __init__(self, cluster: Cluster, keeper: GuestKeeper) -> None:
        self._cluster = cluster
        self._keeper = keeper
        self._index = keeper.index
        self._observed: dict[EndpointId, Observation] = {}  # the running guests
        self._alarms: dict[tuple[AlarmKind, str], Alarm] = {}

    def hooks(self) -> Iterator[Hooks]:
        """Poll while this host has a guest."""
        job = PeriodicJob(self._check, every_s=EVERY_S, polls=lambda: self._keeper.taps or self._alarms)
        yield Hooks(jobs=[job])

    async def _check(self) -> None:
        await self._observe()
        before = self._alarms
        self._alarms = {(alarm.kind, alarm.subject): alarm for alarm in self._find_faults()}
        for key in before.keys() - self._alarms.keys():
            self._cluster.alarms.clear(*key)
        for alarm in self._alarms.values():
            self._cluster.alarms.report(alarm)

    async def _observe(self) -> None:
        keeper = self._keeper
        running = {id_: tap for id_, tap in keeper.taps.items() if id_ not in keeper.stopped}
        if not running or keeper.rules.error is not None:
            self._observed = {}
            return
        reconciler = self._cluster.reconciler
        refusals = await reconciler.in_kernel_thread(self._cluster.kernel.taps.refused_frames)
        senders = await reconciler.learned(keeper.rules, rules.HEARD)
        before, self._observed = self._observed, {}
        for id_, tap in running.items():
            usage = senders.get(keeper.rules.key(rules.HEARD, names.veth(id_)))
            counters = (refusals.get(tap.ifindex, 0), usage.packets if usage else 0)
            self._observed[id_] = (
                before[id_].followed_by(*counters) if id_ in before else Observation(*counters)
            )

    def _find_faults(self) -> Iterator[Alarm]:
        for id_ in self._keeper.taps.keys() & self._index.keys():
            guest = self._index[id_]
            if id_ in self._observed and self._observed[id_].verdict is Verdict.WRONG:
                yield _wrong_source_alarm(id_, guest)
            if copies := self._index.with_mac(guest.network, guest.mac) - {id_}:
                copy = self._index[min(copies)]
                summary = (
                    f"guest {guest.name} has a copy with the same MAC {text_mac(guest.mac)}: {copy.name} on "
                    f"{self._cluster.host_name(copy.host)}, so other hosts reach only one of the two"
                )
                yield COPY(summary, "stop one of them, and delete its tap", subject=id_.hex())


def _wrong_source_alarm(id_: EndpointId, guest: Endpoint) -> Alarm:
    ips = " or ".join(map(text_ip, guest.ips))
    summary = (
        f"guest {guest.name} sends only frames that meshd drops, because they do not come from "
        f"the MAC {text_mac(guest.mac)} and the address {ips}"
    )
    hint = "renew its DHCP lease or correct its settings; or detach it, and attach it with its --mac and --ip"
    return WRONG_SOURCE(summary, hint, subject=id_.hex())
