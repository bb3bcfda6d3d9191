"""Helpers for edited or pasted text: file encodings, lookalikes of ASCII, and control characters."""

import json
import re
import unicodedata

ALSO = {"\u2212": "-", "\u3001": ",", "\u3002": "."}
"""Maps lookalikes of ASCII to their replacements, if their Unicode category does not identify them."""


def decode(raw: bytes) -> str:
    """Decode a file in UTF-8, or in the UTF-16 or UTF-32 that Windows saves.

    Strips the byte order mark and normalises line endings. Raises ValueError, naming the line, for invalid
    text.
    """
    encoding = json.detect_encoding(raw)  # by the byte order mark, or by where the zero bytes are
    try:
        return re.sub("\r\n?", "\n", raw.decode(encoding))
    except UnicodeDecodeError as error:
        before = re.sub("\r\n?", "\n", raw[: error.start].decode(encoding, "replace"))
        name = encoding.removesuffix("-sig").upper()
        found = f"line {before.count(chr(10)) + 1}: byte 0x{raw[error.start]:02X} is not {name} text"
        raise ValueError(found) from None


def ascii_equivalent(character: str) -> str | None:
    """Return the ASCII character that was probably meant, or "" for an invisible character.

    Returns None if the character is ASCII or does not resemble any ASCII character.
    """
    if character.isascii():
        return None
    category = unicodedata.category(character)
    name = unicodedata.name(character, "")
    if "QUOTATION MARK" in name:
        return "'" if "SINGLE" in name else '"'
    if category == "Nd":
        return str(unicodedata.decimal(character))
    if unicodedata.decomposition(character).startswith("<wide>"):  # typed with an East Asian keyboard
        return unicodedata.normalize("NFKC", character)
    return {"Cf": "", "Zs": " ", "Pd": "-"}.get(category, ALSO.get(character))


def replace_ascii_lookalikes(text: str) -> str:
    """Replace lookalikes of ASCII, such as curly quotes, with ASCII. Use only for pure ASCII formats."""
    return "".join(c if (meant := ascii_equivalent(c)) is None else meant for c in text)


def describe_first_lookalike(text: str) -> str:
    """Describe the first character that only looks like ASCII, and its replacement, or return ""."""
    for character in text:
        meant = ascii_equivalent(character)
        if meant is not None:
            remedy = f"write {meant}" if meant.strip() else "write a space" if meant else "remove it"
            name = unicodedata.name(character, "no character").lower()
            return f"U+{ord(character):04X} ({name}): {remedy}"
    return ""


def escaped(text: str) -> str:
    """Return ``text`` on one line, with unprintable characters escaped."""
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)
