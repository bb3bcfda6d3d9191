"""Encodes and decodes join tokens.

A token is ``meshd1.`` followed by the base64url encoding of compact JSON and the first 4 bytes of that JSON's
SHA-256. It holds everything that a host needs to join: the addresses of some members (seeds), a key
and the cluster's IPv6 pools. The checksum only detects accidents, such as a lost character. It adds no
security, since anyone with the token has the key.
"""

import base64
import binascii
import codecs
import contextlib
import hashlib
import hmac
import ipaddress
import json
import re
import unicodedata
from typing import Any, NamedTuple, TextIO

from meshctl.errors import WrongUsage

PREFIX = "meshd1."
DEFAULT_LIFETIME_S = 3600
CHECK_BYTES = 4
KEY_BYTES = 32
# A token's optional fields; older versions ignore unknown ones.
FURTHER = ("v6", "operator", "secret", "former", "names")
HEX = re.compile(r"([0-9a-f]{64})?")
KEY_ID = re.compile(r"[0-9a-f]{4}")
LABEL = r"\w([\w-]{0,61}\w)?"
DNS_NAME = re.compile(rf"(?=.{{1,253}}$)({LABEL}\.)*(?=[A-Za-z]){LABEL}\.?", re.ASCII)
SEEDS_MAX = 16
TOKEN_MAX_CHARACTERS = 4096
TEXT_MAX_BYTES = 4 * TOKEN_MAX_CHARACTERS  # input limit; users may paste other text along with the token
HYPHENS = {"\u2010": "-", "\u2011": "-", "\u2212": "-", "\u2013": "--", "\u2014": "--"}
UTF_16 = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)
AGAIN = "copy the whole token, as `meshctl token` or `meshctl init` printed it"


class Token(NamedTuple):
    """The contents of a join token."""

    seeds: tuple[str, ...]  # the members to contact, as ADDRESS:PORT, with IPv6 addresses in brackets
    key: str  # the ring key or the token's own key, as KEYID:BASE64
    v6: tuple[str, ...] = ()  # the cluster's IPv6 pools, as CIDRs
    operator: str = ""  # the operator's public key in hex, or ""
    # The cluster's permanent secret in hex, which ring key rotations do not change; "" if it is derived from
    # ``key``.
    secret: str = ""
    former: tuple[str, ...] = ()  # earlier operator keys that have signed expulsions
    names: tuple[str, ...] = ()  # further seeds, as NAME:PORT; older versions refuse a name in ``seeds``

    @property
    def cluster_secret(self) -> str:
        """The cluster's permanent secret: ``secret``, or derived from ``key`` (meshd/core/wire/keys.py)."""
        extracted = hmac.digest(bytes(KEY_BYTES), base64.b64decode(self.key.partition(":")[2]), "sha256")
        return self.secret or hmac.digest(extracted, b"meshd/1 cluster\1", "sha256").hex()


def token_from_fields(fields: dict[str, Any]) -> Token:
    """Build a token from the daemon's response or a token's JSON. Older versions omit some fields."""
    v6, former, names = (tuple(fields.get(name) or ()) for name in ("v6", "former", "names"))
    operator, secret = fields.get("operator", ""), fields.get("secret", "")
    return Token(tuple(fields["seeds"]), fields["key"], v6, operator, secret, former, names)


def encode(token: Token) -> str:
    """Encode a token as text. Raises ValueError if ``decode`` would reject it."""
    _validate_fields(token)
    document: dict[str, Any] = {"seeds": token.seeds, "key": token.key}
    document |= {name: value for name in FURTHER if (value := getattr(token, name))}
    body = json.dumps(document, separators=(",", ":")).encode()
    return PREFIX + base64.urlsafe_b64encode(body + _checksum(body)).decode().rstrip("=")


def read(stream: TextIO) -> Token:
    """Read lines until they contain a whole token, or until an empty line.

    Terminals and mail programs may break a token across lines. Raises WrongUsage like ``decode``.
    """
    raw = b""
    while len(raw) <= TEXT_MAX_BYTES and (line := stream.buffer.readline(TEXT_MAX_BYTES)):
        raw += line
        # UTF-16 input comes from a file, not a terminal, so reading to the end cannot block.
        if raw.startswith(UTF_16):
            return decode((raw + stream.buffer.read(TEXT_MAX_BYTES)).decode("utf-16", "replace"))
        if raw.strip() and not line.strip():
            break
        if line.rstrip().endswith(b"\\") or b"meshd" not in raw.lower():
            continue  # read on: the token has not begun, or a backslash continues the line
        with contextlib.suppress(WrongUsage):
            _extract_token_json(raw.decode(errors="replace"))
            break
    return decode(raw.decode(errors="replace"))


def decode(text: str) -> Token:
    """Decode the token in ``text``, which may be a whole pasted join command. Raises WrongUsage."""
    body, rest = _extract_token_json(text)
    if rest.startswith("--"):
        raise WrongUsage(
            f"unexpected text after the token: {rest}", "pass flags as separate arguments of this command"
        )
    try:
        token = token_from_fields(json.loads(body))
        _validate_fields(token)
    except (ValueError, KeyError, TypeError, AttributeError, RecursionError) as error:
        what = str(error) if type(error) is ValueError else "its seeds or key are malformed"
        raise WrongUsage(f"the token's content is invalid: {what}", AGAIN) from None
    return token


def _extract_token_json(text: str) -> tuple[bytes, str]:
    """Return the JSON of the token in ``text``, and the words that follow it. Raises WrongUsage."""
    words = _split_token_words(text)
    joined = "".join(words)
    # Find the token's start. Its JSON begins with "eyJ" in base64, and phones may capitalise "meshd".
    begins = (r"[Mm]eshd1\.(?=eyJ)", r"[Mm]eshd[0-9]+\.")
    start = next(filter(None, (re.search(pattern, joined) for pattern in begins)), None)
    if start is None:
        raise WrongUsage("that is not a meshd token: it does not begin with meshd1.", AGAIN)
    if start[0].lower() != PREFIX:
        raise WrongUsage(f"the token is from another version of meshd: {start[0][:-1]}", "upgrade meshd here")
    end = 0
    for at, word in enumerate(words, start=1):  # add words to the token until its checksum matches
        end += len(word)
        encoded = joined[start.end() : end].partition(".")[0]
        if len(encoded) > TOKEN_MAX_CHARACTERS:
            break
        for read_as in (encoded, encoded.rstrip("_-")):  # chat programs may wrap the token in _underscores_
            if read_as and (body := _decode_checked(read_as)) is not None:
                return body, " ".join(words[at:])
    raise WrongUsage("the token is damaged: its checksum does not match", AGAIN)


def _split_token_words(text: str) -> list[str]:
    """Split ``text`` into runs of characters that can occur in a token.

    Mail programs, chats and editors add quotes, brackets, line breaks and invisible characters around and
    inside a token, and replace its hyphens with lookalikes.
    """
    for written, meant in HYPHENS.items():
        text = text.replace(written, meant)
    return re.findall(r"[A-Za-z0-9_.-]+", unicodedata.normalize("NFKC", text))


def new_ring_key_text(entropy: bytes) -> str:
    """Return ``KEYID:BASE64`` from 34 random bytes: 2 for the id, 32 for the key."""
    return f"{entropy[:2].hex()}:{base64.b64encode(entropy[2:]).decode()}"


def _decode_checked(encoded: str) -> bytes | None:
    """Decode base64url and return the data before the checksum, or None if the checksum is wrong."""
    try:
        raw = base64.urlsafe_b64decode(encoded + "=" * (-len(encoded) % 4))
    except binascii.Error:
        return None
    body, check = raw[:-CHECK_BYTES], raw[-CHECK_BYTES:]
    # Compare the re-encoded text too: base64 decoding ignores some bits of the last character.
    whole = check == _checksum(body) and base64.urlsafe_b64encode(raw).decode().rstrip("=") == encoded
    return body if whole else None


def _validate_fields(token: Token) -> None:
    """Raise ValueError if a field of the token would be invalid in the daemon's configuration."""
    if not 0 < len(token.seeds) <= SEEDS_MAX:
        raise ValueError(f"it must have 1 to {SEEDS_MAX} seeds")
    for each in token.seeds:
        address_and_port(each)
    if not all(DNS_NAME.fullmatch(split_port(each)[0]) for each in token.names):
        raise ValueError("one of its names is not a DNS name")
    key_id, _, encoded = token.key.partition(":")
    if not KEY_ID.fullmatch(key_id):
        raise ValueError("its key is not KEYID:BASE64")
    if len(base64.b64decode(encoded, validate=True)) != KEY_BYTES:
        raise ValueError(f"its key is not {KEY_BYTES} bytes long")
    if not all(map(HEX.fullmatch, (token.operator, token.secret, *token.former))):
        raise ValueError("its operator key or secret is not a valid key")
    for prefix in token.v6:
        ipaddress.IPv6Network(prefix)


def split_port(seed: str) -> tuple[str, int]:
    """Split a seed at the colon before its port. Raises ValueError."""
    host, _, port = seed.rpartition(":")
    if not re.fullmatch(r"[1-9][0-9]{0,4}", port) or int(port) > 65535:
        raise ValueError(f"seed {seed!r} is not ADDRESS:PORT")
    return host, int(port)


def address_and_port(seed: str) -> tuple[ipaddress.IPv4Address | ipaddress.IPv6Address, int]:
    """Split a seed into its address and port. Raises ValueError."""
    host, port = split_port(seed)
    if host.startswith("[") and host.endswith("]"):
        return ipaddress.IPv6Address(host[1:-1]), port
    return ipaddress.IPv4Address(host), port


def _checksum(body: bytes) -> bytes:
    return hashlib.sha256(body).digest()[:CHECK_BYTES]
