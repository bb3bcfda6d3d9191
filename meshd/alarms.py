"""Alarms: the problems that meshd reports to the operator.

CONTRIBUTING.md has the recipe for adding one. These types do no I/O, so the gossip core can use them too.
agent/alarms.py holds the alarms that are active.
"""

import msgspec


class AlarmKind(msgspec.Struct, frozen=True):
    """One kind of problem, and how meshd treats it."""

    code: str  # stable identifier in events and metric labels
    check: str = "health"  # the name under which `meshctl doctor` lists the alarm
    # The problem keeps the host from working, so `meshctl doctor` reports a failure instead of a warning.
    fatal: bool = False
    stops_allocation: bool = False  # the host gives out no addresses while the alarm is active
    doubts_state: bool = False  # the alarm means that this host's stored records may be wrong
    # True if the problem is a duplicate of something that must be unique, such as an address. The alarm is
    # then published as a `conflict` event.
    conflict: bool = False
    # If set, reporting this kind raises no alarm, but clears the active alarm of the kind given here.
    ends: "AlarmKind | None" = None

    def __call__(
        self, summary: str, hint: str = "", *, remedy: str = "", subject: str = "", host: str = ""
    ) -> "Alarm":
        """Describe one occurrence of this problem."""
        return Alarm(self, summary, hint, remedy, subject, host)


class Alarm(msgspec.Struct, frozen=True):
    """One occurrence of a problem."""

    kind: AlarmKind
    summary: str  # what is wrong, on one line
    hint: str = ""  # advice in words, which is printed directly before the command in ``remedy``
    remedy: str = ""  # a command line that the operator can paste, built with meshd.shell
    subject: str = ""  # distinguishes several active alarms of one kind; never a metric label
    host: str = ""  # the name of the host on which to follow the advice, if that is not this one

    @property
    def advice(self) -> str:
        """The hint followed by the remedy, or "" if the alarm has neither."""
        advice = f"{self.hint or 'run'}: {self.remedy}" if self.remedy else self.hint
        return f"on {self.host}, {advice}" if self.host else advice

    @property
    def text(self) -> str:
        """The whole alarm on one line, as ``meshctl status`` shows it."""
        return f"{self.summary}; {self.advice}" if self.advice else self.summary
