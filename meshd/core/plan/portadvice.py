"""Rewrites a refused port in meshd's form, for the error message. No I/O."""

import re

_PROTOCOL = re.compile(r"\b(?:protocol[=:] ?)?(tcp|udp|sctp)\b")
_PORTS = r"[0-9]{1,5}(?:-[0-9]{1,5})?"
_MAPPING = rf"{_PORTS}(?::{_PORTS})?"
_LISTED = rf"{_MAPPING}(?:/(?:tcp|udp|sctp))?"
# The long forms of Swarm, Compose and Kubernetes. Any other key, such as an address, has no rewriting.
_CALLED = re.compile(rf"\b(?:published|hostport|port)[=:] ?({_PORTS})")
_TARGET = re.compile(rf"\b(?:target|targetport|containerport)[=:] ?({_PORTS})")
_FILLING = " ,:/\"'"


def to_meshd_port_syntax(text: str) -> str:
    """Return PORT[:PORT][/PROTOCOL] for a text such as "udp:53" or "published=80,target=8000", or else ""."""
    text = text[:255].lower().replace("mode=ingress", "")
    suffix = f"/{found[1]}" if (found := _PROTOCOL.search(text)) else ""
    rest = _PROTOCOL.sub("", text, count=1)
    if (called := _CALLED.search(rest)) and (target := _TARGET.search(rest)):
        others = rest.replace(target[0], "", 1).replace(called[0], "", 1)
        return "" if others.strip(_FILLING) else f"{called[1]}:{target[1]}{suffix}"
    rest = re.sub(r" *([:-]) *", r"\1", rest.replace("->", ":").replace("..", "-")).strip(_FILLING)
    return rest + suffix if re.fullmatch(_MAPPING, rest) else ""


def port_syntax_hint(text: str, *, mapping: bool = True) -> str:
    """Say how to write a refused port, or return "". ``mapping`` says whether PORT:PORT is allowed."""
    if re.fullmatch(rf"{_LISTED}([,; ]+{_LISTED})+", text[:255], re.IGNORECASE):
        return f"give each port separately: {' and '.join(re.split('[,; ]+', text[:255]))}"
    meant = to_meshd_port_syntax(text)
    return f"write {meant}" if meant not in ("", text.lower()) and (mapping or ":" not in meant) else ""
