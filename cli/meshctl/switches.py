"""The words, in lower case, that mean on or off."""

WORDS = dict.fromkeys(("yes", "true", "on", "1"), True) | dict.fromkeys(("no", "false", "off", "0"), False)


def means_off(word: str) -> bool:
    """Return whether a word turns a setting off."""
    return WORDS.get(word.lower()) is False
