"""Validates, converts and matches the labels of endpoints.

A record holds its labels as a sorted tuple of "key=value" strings. Replicas usually have equal labels, and
then share one tuple in memory (wire/items.py).
"""

import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import takewhile

from meshd.errors import BadRequest

Labels = tuple[str, ...]

LABELS_MAX = 32  # the most labels per endpoint
LABEL_MAX_CHARS = 255  # the longest "key=value" string
# The limit on the total length of an endpoint's labels, because every host keeps them in memory.
TOTAL_MAX_CHARS = 2048

# Docker and podman network options with this prefix set an endpoint label.
OPTION_PREFIX = "label."
CONTAINER_PREFIX = "meshd.label."  # container labels with this prefix become endpoint labels
# The interface name in the record of a Docker endpoint. Docker appends a number, which meshd never learns.
DOCKER_IFNAME = "eth"

# Keys and values have no commas, spaces or "=", so a selector such as "app=web,tier=front" needs no quoting.
_KEY = re.compile(r"[A-Za-z0-9]([A-Za-z0-9_./-]*[A-Za-z0-9])?")
_VALUE = re.compile(r"[A-Za-z0-9_.:/@+-]*")


def check_label(key: str, value: str) -> str:
    """Return one label as "key=value". Raises BadRequest if it is invalid."""
    label = f"{key}={value}"
    if len(label) > LABEL_MAX_CHARS:
        raise BadRequest(f"label {key[:40]!r} has {len(label)} characters; the limit is {LABEL_MAX_CHARS}")
    if not _KEY.fullmatch(key):
        hint = "use letters, digits, '_', '.', '/' and '-', with a letter or digit at each end"
        hint = (":" in key and not value and selector_syntax_hint(key)) or hint
        raise BadRequest(f"label {label!r} has an invalid key", hint)
    if not _VALUE.fullmatch(value):
        hint = "use letters, digits, '_', '.', ':', '/', '@', '+' and '-'"
        hint = "give each label separately" if "," in value and "=" in value else hint
        raise BadRequest(f"label {label!r} has an invalid value", hint)
    return label


def from_mapping(labels: Mapping[str, str]) -> Labels:
    """Validate labels and return them as sorted "key=value" strings. Raises BadRequest."""
    if len(labels) > LABELS_MAX:
        raise BadRequest(f"{len(labels)} labels were given; the limit is {LABELS_MAX}")
    found = tuple(sorted(check_label(key, value) for key, value in labels.items()))
    if (total := sum(map(len, found))) > TOTAL_MAX_CHARS:
        raise BadRequest(f"the labels have {total} characters in total; the limit is {TOTAL_MAX_CHARS}")
    return found


def split_valid_and_errors(labels: Mapping[str, str]) -> tuple[dict[str, str], list[str]]:
    """Return the valid labels, and an error message for each of the others.

    Use this where an invalid label must not stop a container from starting. Dropping an invalid label is
    safe, because no selector can name it.
    """
    valid = {}
    problems = []
    for key, value in labels.items():
        try:
            check_label(key, value)
            valid[key] = value
        except BadRequest as error:
            problems.append(error.what)
    return valid, problems


def extract_prefixed_options(options: Mapping[str, str], prefix: str) -> dict[str, str]:
    """Return the options whose key starts with ``prefix``, with that prefix removed."""
    return {key.removeprefix(prefix): value for key, value in options.items() if key.startswith(prefix)}


def parse(texts: Iterable[str]) -> Labels:
    """Validate "key=value" strings and return them sorted, as a record stores them. Raises BadRequest."""
    labels: dict[str, str] = {}
    for text in texts:
        key, equals, value = text.partition("=")
        if not equals:
            raise BadRequest(f"label {text[:80]!r} is not of the form KEY=VALUE")
        if labels.setdefault(key, value) != value:
            raise BadRequest(f"label {key[:80]!r} was given twice, with different values")
    return from_mapping(labels)


def parse_selector(texts: Sequence[str]) -> Labels:
    """Parse selectors such as "app=web,tier==front", all of which must match. Raises BadRequest."""
    terms = (term for text in texts for term in text.split(","))
    try:
        return parse("=".join(map(str.strip, re.split("==?", term, maxsplit=1))) for term in terms)
    except BadRequest:
        for text in texts:
            if hint := selector_syntax_hint(text):
                raise BadRequest(f"{text[:80]!r} is not a selector", hint) from None
        raise


def selector_syntax_hint(text: str) -> str:
    """Say what to write instead of a selector in another program's form. Return "" for any other text."""
    text = text[:LABEL_MAX_CHARS].strip()
    if re.search(r"!|\snotin\b", text):
        return "a selector cannot exclude; give the wanted endpoints a label, and write KEY=VALUE"
    if found := re.search(r"([\w./-]+)\s+in\s*\(\s*([\w.-]+)", text):
        return f"give one value, as in {found[1]}={found[2]}; to select several, add a common label"
    if found := re.fullmatch(r"([A-Za-z][\w./-]*): *([\w.-]+)", text):
        return f"for a label, write {found[1]}={found[2]}"
    if found := re.fullmatch(r"label[=:]([\w./-]+=[\w.-]*)|[\"']([^\"']+)[\"']", text):
        return f"write {found[1] or found[2]}"
    if re.fullmatch(r"[^\s,;=]+=[^\s,;=]+([ ;]+[^\s,;=]+=[^\s,;=]+)+", text):
        return f"write {re.sub('[ ;]+', ',', text)}"
    return ""


def to_mapping(labels: Labels) -> dict[str, str]:
    """Return a record's labels by key, as the API shows them."""
    return {key: value for key, _, value in (label.partition("=") for label in labels)}


def matches_selector(labels: Labels, selector: Iterable[str]) -> bool:
    """Return whether ``labels`` include every "key=value" of the selector."""
    return all(label in labels for label in selector)


def docker_run_label_options(wanted: Iterable[str]) -> str:
    """Return the options of `docker run` that give a container's endpoints the labels ``wanted``."""
    return " ".join(f"--label {CONTAINER_PREFIX}{each}" for each in wanted)


def find_typo_matches(wanted: Iterable[str], present: Sequence[str]) -> list[str]:
    """Return the labels or names among ``present`` that ``wanted`` would match but for typing errors.

    The result is empty unless each wanted one has a counterpart that is equal or differs by one slip.
    """
    found = [
        each
        if each in present
        else next((other for other in present if _differ_by_one_typo(each, other)), "")
        for each in wanted
    ]
    return found if all(found) else []


def _differ_by_one_typo(one: str, other: str) -> bool:
    """Return whether two texts differ only in case, in one character, or by two swapped characters."""
    one = one.lower()
    other = other.lower()
    for _ in range(2):  # strip the common start, and then the common end
        same = sum(takewhile(bool, map(str.__eq__, one, other)))
        one = one[same:][::-1]
        other = other[same:][::-1]
    return max(len(one), len(other)) <= 1 or (len(one) == 2 and one == other[::-1])
