"""Real Traefik and Prometheus, and a certificate for them to serve."""

import datetime
import shutil
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.real.rigs import conda


def traefik() -> Path:
    """Return Traefik's program, which needs the C library's loader. The first call downloads it."""
    return conda.install("traefik", "traefik=3.7") / "bin/traefik"


def prometheus() -> Path:
    """Return the program of Debian's package, which `make setup` installs. It needs the C library."""
    return Path(shutil.which("prometheus") or pytest.skip("needs Debian's package prometheus"))


def certificate(folder: Path, *names: str) -> Path:
    """Write cert.pem and key.pem, self-signed for these host names. Return the certificate's path."""
    key, now = ec.generate_private_key(ec.SECP256R1()), datetime.datetime.now(datetime.UTC)
    subject, day = x509.Name([x509.NameAttribute(x509.NameOID.COMMON_NAME, names[0])]), datetime.timedelta(1)
    made = (
        x509.CertificateBuilder(subject, subject, key.public_key(), x509.random_serial_number(), now - day, now + day)
        .add_extension(x509.SubjectAlternativeName([*map(x509.DNSName, names)]), critical=False)
        .sign(key, hashes.SHA256())
    )  # fmt: skip
    pem = serialization.Encoding.PEM
    (folder / "key.pem").write_bytes(
        key.private_bytes(pem, serialization.PrivateFormat.PKCS8, serialization.NoEncryption())
    )
    (folder / "cert.pem").write_bytes(made.public_bytes(pem))
    return folder / "cert.pem"
