"""The findings of a diagnosis, their ranking, and the only function that builds a verdict. No I/O.

Code branches on a fault's cause and certainty. Its text is only for the operator.
"""

import enum
from collections.abc import Iterable, Sequence
from typing import NamedTuple

import msgspec

from meshd import shell
from meshd.features.diagnose.facts import End, State, Step, Verdict


class Cause(enum.StrEnum):
    """What a fault concerns. The value is the name of its step in the verdict."""

    ADDRESS = enum.auto()  # a host's advertised address
    ANSWER = enum.auto()  # a container does not answer its own host
    ARRIVAL = enum.auto()  # an outside client's packets do not arrive
    BACKENDS = enum.auto()
    BRIDGE = enum.auto()
    CHECKSUMS = enum.auto()
    CLIENT = enum.auto()  # a WireGuard client is not connected
    CONNTRACK = enum.auto()
    CONTAINER = enum.auto()  # something inside a container that was not found
    DAEMON = enum.auto()
    FIREWALL = enum.auto()
    FORWARDING = enum.auto()
    HOST = enum.auto()  # an alarm that cuts a host off
    INTERFACE = enum.auto()
    IPSEC = enum.auto()
    KERNEL = enum.auto()  # one of meshd's kernel objects is missing
    KEY = enum.auto()
    LINK = enum.auto()
    LOSS = enum.auto()
    MEMBER = enum.auto()
    MTU = enum.auto()
    NAME = enum.auto()
    NAT = enum.auto()
    NEIGHBOUR = enum.auto()
    PAUSED = enum.auto()
    POLICY = enum.auto()
    PORT = enum.auto()  # the target's port
    PORTS = enum.auto()  # the source's ephemeral ports
    PROBES = enum.auto()  # the daemons' probes are lost
    RECORD = enum.auto()
    RELAY = enum.auto()  # the hosts need a relay, and none works or the network cannot use it
    REPLY = enum.auto()
    RESOLVER = enum.auto()
    ROUTE = enum.auto()
    RP_FILTER = enum.auto()
    RULES = enum.auto()  # the networks' settings rule the path out
    SETTING = enum.auto()
    TC = enum.auto()
    TUNNEL = enum.auto()


class Certainty(enum.IntEnum):
    """How well a fault explains a failure. The lowest value wins, and then the first fault on the path."""

    ROOT = enum.auto()  # the other faults are its consequences, and are not shown
    SEEN = enum.auto()  # the evidence shows that it stops the probes
    REPORTED = enum.auto()  # a daemon knows of a problem that looks like a firewall from outside
    SILENCE = enum.auto()  # packets left one host, and did not reach the other
    BESIDE = enum.auto()  # a real fault, which the probes were not seen to meet
    UNASKED = enum.auto()  # a daemon does not answer; traffic flows without it
    SYMPTOM = enum.auto()  # only the failure itself


class Fault(msgspec.Struct, frozen=True):
    """A reason why a path does not work. Step describes the fields that the two types share."""

    cause: Cause
    detail: str
    host: str = ""
    remedy: str = ""
    command: str = ""
    inside: str = ""
    certainty: Certainty = Certainty.SEEN
    label: str = ""  # the step's name, if that is a port such as "UDP 4789" instead of the cause

    @classmethod
    def reported(cls, step: Step, certainty: Certainty = Certainty.SEEN) -> "Fault":
        """Convert a fault that a host has sent. A newer host may know causes that this one does not."""
        cause = Cause(step.step) if step.step in tuple(Cause) else Cause.HOST
        return cls(
            cause, step.detail, step.host, step.remedy, step.command, step.inside, certainty, label=step.step
        )

    def step(self, state: State = "wrong") -> Step:
        """Return the fault as the API and other hosts get it."""
        name = self.label or self.cause.value
        return Step(name, state, self.detail, self.host, self.remedy, self.command, self.inside)


class PassedCheck(NamedTuple):
    """A check that found nothing wrong."""

    step: str
    detail: str
    host: str = ""
    rules_out: str = ""  # what a verdict with an unknown cause lists as ruled out


class LastSeenLocation(NamedTuple):
    """Where the probes disappeared, if no check found out why."""

    detail: str
    host: str = ""
    remedy: str = ""


class VerdictSummary(NamedTuple):
    """The words of the verdict that no fault supplies. Of several summaries, the last counts."""

    success: str  # the verdict if there is no fault
    advice: str = ""  # the remedy if there is no fault, and no step has one
    prefix: str = ""


class AcceleratingHosts(NamedTuple):
    """The hosts that may accelerate the path's TCP packets while no trace watches them."""

    names: list[str]


Finding = Fault | PassedCheck | LastSeenLocation | VerdictSummary | AcceleratingHosts | Step


class FaultLocation(NamedTuple):
    """A host's network namespace or, if ``inside`` names an endpoint, that of the endpoint's container."""

    host: str
    inside: str = ""

    @classmethod
    def of(cls, end: End) -> "FaultLocation":
        """Return the namespace of the container at one end of the path."""
        return cls(end.host_name, end.name)

    def __str__(self) -> str:
        return self.inside or self.host

    def fault(self, cause: Cause, detail: str, *command: object, hint: str = "") -> Fault:
        """Return a fault in this namespace. ``command`` is the argv that fixes it."""
        return self.fault_with_shell_remedy(cause, detail, shell.quote_command(*command), hint)

    def fault_with_shell_remedy(self, cause: Cause, detail: str, command: str, hint: str = "") -> Fault:
        """Return a fault in this namespace. ``command`` is a shell line that fixes it."""
        remedy = f"in {self.inside}'s network namespace on {self.host}" if self.inside else f"on {self.host}"
        if hint:
            remedy += f", {hint}"
        if command:
            remedy += f": {command}"
        return Fault(cause, detail, self.host, remedy, command, self.inside)


def most_likely_fault(findings: Iterable[Finding]) -> Fault | None:
    """Return the fault that explains the failure best, or None if there is no fault."""
    faults = (each for each in findings if isinstance(each, Fault))
    return min(faults, key=lambda each: each.certainty, default=None)


def build_verdict(
    findings: Sequence[Finding], rtt_ms: float | None = None, path_mtu: int | None = None
) -> Verdict:
    """Build the verdict from findings in the order of the path. The best fault is the first failed step."""
    best = most_likely_fault(findings)
    summary = VerdictSummary("")
    steps = list[Step]()
    accelerating = list[str]()
    for finding in findings:
        match finding:
            case Fault() if best is not None:
                if best.step() not in steps:
                    steps.append(best.step())
                if finding is not best and best.certainty is not Certainty.ROOT:
                    steps.append(finding.step())
            case PassedCheck():
                steps.append(Step(finding.step, "ok", finding.detail, finding.host))
            case LastSeenLocation():
                steps.append(Step("last seen", "unknown", finding.detail, finding.host, finding.remedy))
            case VerdictSummary():
                summary = finding
            case AcceleratingHosts():
                accelerating = finding.names
            case Step():
                steps.append(finding)
    if best is not None:
        return Verdict(
            False, summary.prefix + best.detail, best.remedy, steps, rtt_ms, path_mtu, accelerating
        )
    remedies = [summary.advice, *(step.remedy for step in steps if step.remedy and step.state != "warn")]
    return Verdict(
        True, summary.prefix + summary.success, remedies[-1], steps, rtt_ms, path_mtu, accelerating
    )
