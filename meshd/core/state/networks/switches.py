"""The words that turn a network's option on or off. Records hold only "yes" and "no"."""

_WORDS = dict.fromkeys(("yes", "true", "on", "1"), True) | dict.fromkeys(("no", "false", "off", "0"), False)


def parse_on_off(text: str) -> bool | None:
    """Return whether a word means on or off, or None if it means neither."""
    return _WORDS.get(text.lower())
