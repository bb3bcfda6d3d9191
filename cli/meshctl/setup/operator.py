"""The operator code, a 24-character secret that authorises expelling a host, and its Ed25519 key."""

import base64
import hashlib
import os
import re
import sys
from typing import Any

import click

from meshctl.errors import Failed, WrongUsage

CODE_BYTES = 15  # 24 characters in base32
VARIABLE = "MESHD_OPERATOR_CODE"
GROUP = 4
MISREAD = str.maketrans("018", "OIB")  # corrects digits typed for similar letters; base32 has no 0, 1 or 8


def new_code(entropy: bytes) -> str:
    """Format CODE_BYTES random bytes as a code, in groups that are easy to copy by hand."""
    letters = base64.b32encode(entropy).decode()
    return "-".join(letters[at : at + GROUP] for at in range(0, len(letters), GROUP))


def public_key(code: str) -> str:
    """Return the public key, in hex, that goes with a code. Raises WrongUsage."""
    return bytes.hex(_private_key_from_code(code).public_key().public_bytes_raw())


def sign(code: str, text: str) -> str:
    """Sign the hex-encoded ``text`` from the daemon, and return the signature in hex. Raises WrongUsage."""
    return bytes.hex(_private_key_from_code(code).sign(bytes.fromhex(text)))


def read_code(operator: str) -> str:
    """Read the operator code from the environment, the terminal or standard input.

    Raises Failed if it does not match the public key ``operator``.
    """
    code = os.environ.get(VARIABLE, "")
    if not code and sys.stdin.isatty():
        code = click.prompt("operator code (not shown)", hide_input=True, err=True)
    elif not code:
        code = sys.stdin.readline()
    if public_key(code) != operator:
        raise Failed(
            "this code does not match the operator key that this host trusts",
            "use the code that `meshctl init` or `meshctl key operator` printed; if it is lost: "
            "meshctl key operator --replace",
            unchanged=True,
        )
    return code


def format_new_code_notice(code: str) -> list[str]:
    """Return the lines that show a new operator code to the user."""
    what = "the operator code, which `meshctl expel` asks for when a host is stolen"
    return [f"{what}; no host stores it, so write it down:", f"  {code}"]


def _private_key_from_code(code: str) -> Any:
    from cryptography.exceptions import UnsupportedAlgorithm
    from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey  # few commands need it

    letters = re.sub(r"[^A-Z2-7]", "", code.upper().translate(MISREAD))
    try:
        secret = base64.b32decode(letters)
    except ValueError:
        secret = b""
    if len(secret) != CODE_BYTES:
        raise WrongUsage(
            "that is not an operator code: a code has 24 letters and digits", f"in scripts: {VARIABLE}=CODE"
        )
    try:
        return Ed25519PrivateKey.from_private_bytes(hashlib.sha256(b"meshd/1 operator" + secret).digest())
    except (UnsupportedAlgorithm, ValueError):
        raise Failed(
            "meshd needs Ed25519, which this host's crypto library refuses: FIPS mode is not supported"
        ) from None
