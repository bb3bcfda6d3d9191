"""The alarms that are active on this host. meshd/alarms.py explains how to declare one."""

from collections.abc import Callable, Iterator, Mapping

import structlog

from meshd.alarms import Alarm, AlarmKind

log = structlog.get_logger()


class ActiveAlarms(Mapping[str, str]):
    """Holds the active alarms, logs them and publishes them as events.

    It maps each alarm's key (its kind's code, followed by its subject if any) to the alarm's text.
    """

    def __init__(self, publish: Callable[..., object]) -> None:
        self._publish = publish  # EventBus.publish
        self._active: dict[str, Alarm] = {}
        self._suspended = ""

    def report(self, alarm: Alarm, *, event: bool = True) -> None:
        """Raise an alarm, or update its text. Repeating an active alarm does nothing.

        Pass ``event=False`` if the caller publishes an event of its own.
        """
        kind = alarm.kind
        key = _alarm_key(alarm.kind, alarm.subject)
        if self._active.get(key) == alarm:
            return
        if kind.ends is None:
            self._active[key] = alarm
        else:
            self._active.pop(kind.ends.code, None)
        log.warning("alarm", kind=kind.code, text=alarm.text)
        if event:
            self._publish("conflict" if kind.conflict else "alarm", alarm=kind.code, text=alarm.text)

    def clear(self, kind: AlarmKind, subject: str = "") -> None:
        """Clear an alarm, if it is active."""
        if (alarm := self._active.pop(_alarm_key(kind, subject), None)) is not None:
            log.info("alarm over", kind=kind.code, was=alarm.summary)

    def update(self, kind: AlarmKind, alarm: Alarm | None) -> None:
        """Raise ``alarm``, or, if it is None, clear the active alarm of this ``kind``."""
        if alarm is None:
            self.clear(kind)
        else:
            self.report(alarm)

    def is_active(self, kind: AlarmKind, subject: str = "") -> bool:
        """Return whether an alarm is active."""
        return _alarm_key(kind, subject) in self._active

    def active(self) -> list[Alarm]:
        """Return the active alarms, oldest first."""
        return [*self._active.values()]

    def suspend_allocation(self, reason: str) -> None:
        """Stop allocating addresses without raising an alarm, as when this host is leaving the cluster."""
        self._suspended = reason

    def resume_allocation(self) -> None:
        """Undo ``suspend_allocation``. Active alarms may still stop allocation."""
        self._suspended = ""

    @property
    def allocation_stop_reason(self) -> str:
        """The reason why this host must not allocate addresses, or "" if it may."""
        reasons = (alarm.text for alarm in self._active.values() if alarm.kind.stops_allocation)
        return self._suspended or next(reasons, "")

    @property
    def state_in_doubt(self) -> bool:
        """Whether an active alarm means that this host's stored records may be wrong or outdated."""
        return any(alarm.kind.doubts_state for alarm in self._active.values())

    def __getitem__(self, key: str) -> str:
        return self._active[key].text

    def __iter__(self) -> Iterator[str]:
        return iter(self._active)

    def __len__(self) -> int:
        return len(self._active)


def _alarm_key(kind: AlarmKind, subject: str) -> str:
    return f"{kind.code} {subject}" if subject else kind.code
