"""Parses and writes a service's health check, such as "http:/ready" or "https:8443:/up timeout=5s". No I/O.

The settings are part of the check's text, after a space. Earlier versions cannot parse such a text, and so do
not run the check at all, rather than run it without its settings.
"""

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

from meshd.errors import BadRequest

CHECK_MAX_CHARS = 255  # the length limit of the record's field (model.Short)
SETTINGS = ("host", "timeout", "interval", "failures", "successes")
LABEL_KEYS = ("check", *(f"check-{name}" for name in SETTINGS))
"""The check's keys in a container's label. They are also the names of its `meshctl service` flags."""
DURATION_MIN_MS, DURATION_MAX_MS = 100, 3_600_000
COUNT_MAX = 100
FORMS = "use tcp, tcp:PORT, http:/PATH, http:PORT:/PATH or the same with https, such as http:/ready"

_FORM = re.compile(r"(tcp|https?)(?::([0-9]{1,5}))?(?::(/[!-~]*))?")
_HOST = re.compile(r"[A-Za-z0-9_-]{1,63}(\.[A-Za-z0-9_-]{1,63})*(:[0-9]{1,5})?")
_DURATION = re.compile(r"([0-9]{1,7}(?:\.[0-9]{1,3})?)(ms|s|m|h|\Z)")
_UNIT_MS = {"ms": 1, "s": 1000, "": 1000, "m": 60_000, "h": 3_600_000}


class HealthCheck(NamedTuple):
    """A health check."""

    port: int  # the backend's TCP port; 0 means the port that the service's first TCP port forwards to
    path: str  # the path of an HTTP GET; "" if the check only opens a TCP connection
    tls: bool = False
    host: str = ""  # the Host header and TLS server name; "" for the backend's address
    timeout_s: float = 1.0
    interval_s: float = 1.0
    failures: int = 2  # this many failures in a row make a backend unhealthy
    successes: int = 1  # this many successes in a row make it ready
    # For a service without a check: its ports. The probes end once the backend listens on one of them.
    awaited_ports: tuple[str, ...] = ()

    def __str__(self) -> str:
        return " ".join((self.target, *(f"{name}={value}" for name, value in self.settings().items())))

    @property
    def target(self) -> str:
        """The check's text without its settings."""
        kind = "https" if self.tls else "http" if self.path else "tcp"
        return ":".join(str(part) for part in (kind, self.port, self.path) if part)

    def settings(self) -> dict[str, str]:
        """Return the settings that differ from their defaults."""
        return {name: value for name, value in _formatted_settings(self).items() if value != _DEFAULTS[name]}


def _formatted_settings(check: HealthCheck) -> dict[str, str]:
    durations = (f"{each:.3f}".rstrip("0").rstrip(".") + "s" for each in (check.timeout_s, check.interval_s))
    return dict(
        zip(SETTINGS, (check.host, *durations, str(check.failures), str(check.successes)), strict=True)
    )


_DEFAULTS = _formatted_settings(HealthCheck(0, ""))


def parse(text: str) -> HealthCheck:
    """Parse a health check as a record stores it; checkinput.py reads a user's. Raises BadRequest."""
    target, *words = text.split(" ")
    found = _FORM.fullmatch(target) if len(text) < CHECK_MAX_CHARS else None
    if found is None or not is_check_without_settings(target):
        raise invalid_check_error(text, FORMS)
    given: dict[str, str] = {}
    for word in filter(None, words):
        name, equals, value = word.partition("=")
        if name not in SETTINGS or not equals or name in given:
            names = ", ".join(SETTINGS)
            raise invalid_check_error(
                text, f"{word[:40]!r} is unknown or repeated; write NAME=VALUE for any of {names}"
            )
        given[name] = value
    values = _DEFAULTS | given
    if values["host"] and found[1] == "tcp":
        raise invalid_check_error(text, "only an http or https check has a host")
    if values["host"] and not _HOST.fullmatch(values["host"]):
        raise invalid_check_error(text, "write the host as NAME or NAME:PORT, such as shop.example.com")
    check = HealthCheck(
        port=int(found[2] or 0),
        path=found[3] or ("" if found[1] == "tcp" else "/"),
        tls=found[1] == "https",
        host=values["host"],
        timeout_s=_parse_duration(text, "timeout", values["timeout"]),
        interval_s=_parse_duration(text, "interval", values["interval"]),
        failures=_parse_count(text, "failures", values["failures"]),
        successes=_parse_count(text, "successes", values["successes"]),
    )
    if len(str(check)) >= CHECK_MAX_CHARS:
        raise invalid_check_error(text, f"shorten it to fewer than {CHECK_MAX_CHARS} characters")
    return check


def is_check_without_settings(text: str) -> bool:
    """Return whether a text is a check without settings."""
    found = _FORM.fullmatch(text)
    return found is not None and not (found[1] == "tcp" and found[3]) and 1 <= int(found[2] or 1) <= 65535


def from_label(values: Mapping[str, Iterable[str]]) -> str:
    """Return the check that a label's values for LABEL_KEYS describe, or "". Raises BadRequest."""
    target = "".join(values["check"])
    settings = [f"{name}={value}" for name in SETTINGS for value in values[f"check-{name}"]]
    if settings and not target:
        raise BadRequest(f"check-{settings[0][:80]} needs a check", "add one, such as check=http:/ready")
    return " ".join((target, *settings))


def to_label(text: str) -> list[str]:
    """Return the words of a label that declare a check."""
    target, *settings = text.split(" ")
    return [f"check={target}", *(f"check-{each}" for each in settings)] if text else []


def update_command_flags(has: str, wanted: str) -> list[str]:
    """Return the `meshctl service update` flags that turn the check ``has`` into ``wanted``."""
    if not wanted:
        return ["--no-check"] if has else []
    before, after = (
        {f"check-{name}": value for name, value in _DEFAULTS.items()}
        | dict(word.partition("=")[::2] for word in to_label(text))
        for text in (has, wanted)
    )
    return [word for key in LABEL_KEYS if before.get(key) != after[key] for word in (f"--{key}", after[key])]


def _parse_duration(text: str, name: str, value: str) -> float:
    parts = _DURATION.findall(value)
    ms = round(sum(float(number) * _UNIT_MS[unit] for number, unit in parts))
    is_whole = not _DURATION.sub("", value) and (len(parts) == 1 or all(unit for _, unit in parts))
    if not is_whole or not DURATION_MIN_MS <= ms <= DURATION_MAX_MS:
        raise invalid_check_error(text, f"the {name} is a duration from 100ms to 1h, such as 5s")
    return ms / 1000


def _parse_count(text: str, name: str, value: str) -> int:
    if not (value.isascii() and value.isdigit() and 1 <= int(value) <= COUNT_MAX):
        raise invalid_check_error(text, f"{name} is a number from 1 to {COUNT_MAX}")
    return int(value)


def invalid_check_error(text: str, hint: str) -> BadRequest:
    """Return the error for a check that is refused."""
    return BadRequest(f"check {text[:80]!r} is not valid", hint)
