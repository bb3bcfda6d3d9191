"""Reads a health check as a user types it, which may be in the form of Docker or Kubernetes. No I/O.

A record's check is read by checkspec.py alone, so that it means the same to every version of meshd.
"""

import re

from meshd.features.services.model import checkspec
from meshd.features.services.model.checkspec import HealthCheck, invalid_check_error

_ITSELF = ("", "localhost", "127.0.0.1", "0.0.0.0", "[::1]", "[::]")
_URL = re.compile(r"(tcp|https?)://(\[[0-9a-f:]+\]|[\w.-]*)(?::([0-9]{1,5}))?([/?][^\s\"']*)?", re.IGNORECASE)
_URL_PORTS = {"http": "80", "https": "443"}
# "http://health" works as a path with the many servers that merge slashes, and is an unlikely host name.
_USUAL_PATH = re.compile(r"(https?:)/(/(?:health|ready|readiness|live|ping|status|up)(?:z|ness|check)?)")
_HOST_AS_PATH = re.compile(r"https?:/(localhost|127\.0\.0\.1|[\w.-]+:[0-9]+)(/.*)?|https?:/[^?]*:[0-9]{2,5}")

_OTHER_NAMES = {
    "retries": "failures",
    "failurethreshold": "failures",
    "successthreshold": "successes",
    "timeoutseconds": "timeout",
    "period": "interval",
    "periodseconds": "interval",
    "hostname": "host",
}
_START_DELAYS = ("startperiod", "startinterval", "initialdelay", "initialdelayseconds")
_SETTING = rf"(?:check-)?(?:{'|'.join((*checkspec.SETTINGS, *_OTHER_NAMES))})"
# A setting, or another word of a label, that is joined to the path. A query may have such a key after "&".
_JOINED = re.compile(
    rf"[,;](?={_SETTING}[=:]"
    r"|(?:start.period|publish|https|lan-address|network|port)=|(?:affinity|spread)\b)",
    re.IGNORECASE,
)
# A path may have keys of its own, as in Jolokia's /read/java.lang:type=MemoryPool,name=Metaspace.
_JOINED_TO_PATH = re.compile(rf"^([^?=]*?)(?:[,&](?=[\w-]+=)|:(?={_SETTING}=))", re.IGNORECASE)
_NOT_IN_PATH = re.compile(r"[\"`]|\$[{(]|\|\||^[^']*'$")


def parse_user_check(text: str) -> HealthCheck:
    """Parse a health check. Raises BadRequest, with the check in meshd's form if that is evident."""
    if len(text) >= checkspec.CHECK_MAX_CHARS:
        raise invalid_check_error(text, f"shorten it to fewer than {checkspec.CHECK_MAX_CHARS} characters")
    target, *words = [word.rstrip(",;") for word in text.split()] or [""]
    apart = _JOINED_TO_PATH.sub(r"\1 ", _JOINED.sub(" ", text))
    if len(apart.split()) > len(text.split()):
        raise invalid_check_error(
            text, f"separate the settings with spaces (a comma in the path is %2C): {apart}"
        )
    target = _normalize_target(text, target.partition("#")[0])  # no HTTP client sends a URL's fragment
    if not checkspec.is_check_without_settings(target) or (
        words and ":" not in target and "=" not in words[0]
    ):
        raise invalid_check_error(text, _check_syntax_hint(text))
    for word in words:
        if word.partition("=")[0] not in checkspec.SETTINGS and (hint := foreign_setting_hint(word)):
            raise invalid_check_error(text, hint)
    check = checkspec.parse(" ".join((target, *words)))
    if _HOST_AS_PATH.fullmatch(target):
        raise invalid_check_error(
            text, "give no host, and put the port before the path, as in http:8000:/ready"
        )
    if odd := _NOT_IN_PATH.search(check.path):
        raise invalid_check_error(
            text, f"remove {odd[0][-1]} from the path, or write it as %{ord(odd[0][-1]):X}"
        )
    return check


def foreign_setting_hint(word: str, prefix: str = "") -> str:
    """Say how to write another program's NAME=VALUE setting of a check. Return "" if it is unknown."""
    key, _, value = word.partition("=")
    name = re.sub(r"^(health)?(check)?", "", re.sub("[^a-z]", "", key.lower()))
    if name in _START_DELAYS:
        return f"leave out {key[:40]}: a new backend gets no connections until it passes the check"
    name = _OTHER_NAMES.get(name, name)
    return f"write {prefix}{name}={value[:80] or 'VALUE'}" if name in checkspec.SETTINGS else ""


def _normalize_target(text: str, target: str) -> str:
    """Rewrite a target that can mean only one thing. Raises BadRequest for a URL that names a host."""
    kind, colon, rest = target.partition(":")
    if port_first := re.fullmatch(r"(?://)?([0-9]+):?(/.*)?", rest):
        rest = ":".join(filter(None, port_first.groups()))
    target = kind.lower() + colon + rest
    if not rest.startswith("//"):
        return target
    if usual := _USUAL_PATH.fullmatch(target):
        return usual[1] + usual[2]
    if (url := _URL.fullmatch(target)) is None:
        raise invalid_check_error(text, _check_syntax_hint(text))
    if url[2].lower() not in _ITSELF:
        as_path = "" if url[3] or url[1] == "tcp" else f", or {target.replace('//', '/', 1)} if it is a path"
        raise invalid_check_error(
            text, f"a check calls each backend, not {url[2]}; write {_check_text_from_url(url)}{as_path}"
        )
    return _check_text_from_url(url)


def _check_text_from_url(url: re.Match[str]) -> str:
    kind = url[1].lower()
    host = url[2].lower()
    path = url[4] or ""
    port = url[3] or (host and _URL_PORTS.get(kind))
    if kind != "tcp" and not path.startswith("/"):
        path = f"/{path}"
    named = f" host={host}" if kind != "tcp" and re.search(r"\.[a-z]", host) else ""
    return ":".join(part for part in (kind, port, path) if part) + named


def _check_syntax_hint(text: str) -> str:
    text = text.strip(" '\"")
    if text.lower() in ("none", "no", "off", "false", "disable"):
        return "for no check, leave it out; meshctl service update takes --no-check"
    if (url := _URL.search(text)) and url.start():
        return f"meshd runs no command; write {_check_text_from_url(url)}"
    if re.match(r"\W*(cmd|exec|curl|wget)\b", text, re.IGNORECASE):
        return f"meshd runs no command, but follows Docker's own HEALTHCHECK; or {checkspec.FORMS}"
    parts = re.fullmatch(
        r"(?i)(tcp|https?)?(?:get|socket)?[ :=]*(?:localhost:)?([0-9]+)?[ :]*(/(?!/)\S*)?", text
    )
    if parts and any(parts.groups()):
        kind = (parts[1] or ("http" if parts[3] else "tcp")).lower()
        if checkspec.is_check_without_settings(meant := ":".join(filter(None, (kind, parts[2], parts[3])))):
            return f"write {meant}"
    return checkspec.FORMS
