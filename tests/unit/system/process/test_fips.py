"""meshd stops with one line where FIPS mode withholds an algorithm."""

import os
import subprocess
import sys

import pytest
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshctl.errors import Failed
from meshctl.setup.operator import public_key

START = "from meshd.__main__ import main; raise SystemExit(main())"
NO_BLAKE2 = "import hashlib; hashlib.blake2b = lambda data=b'', *, usedforsecurity=True: 0; "
"""In FIPS mode, RHEL's Python replaces blake2b with OpenSSL's, which takes no parameters."""
FIPS_ONLY = """\
openssl_conf = init
[init]
alg_section = algorithms
[algorithms]
default_properties = fips=yes
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("prelude", "openssl", "missing"), [(NO_BLAKE2, "", "BLAKE2b"), ("", FIPS_ONLY, "X25519")]
)
def test_the_daemon_names_the_algorithm_that_is_missing(tmp_path, prelude, openssl, missing):
    (tmp_path / "openssl.cnf").write_text(openssl)
    (tmp_path / "meshd.toml").write_text(f'[host]\nstate_dir = "{tmp_path}/state"\n')
    no_daemon = "import sys; sys.modules['meshd.daemon'] = None; "  # a missed refusal must not start one
    done = subprocess.run(
        [sys.executable, "-c", no_daemon + prelude + START, "--config", tmp_path / "meshd.toml"],
        env={**os.environ, "OPENSSL_CONF": str(tmp_path / "openssl.cnf")},
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    (line,) = done.stderr.splitlines()
    assert line.startswith(f"error: meshd needs {missing}")
    assert (done.returncode, "FIPS mode" in line) == (1, True)


def test_meshctl_names_the_algorithm_too(monkeypatch):
    def refuse(_):
        raise UnsupportedAlgorithm("ed25519 is not supported by this version of OpenSSL")

    monkeypatch.setattr(Ed25519PrivateKey, "from_private_bytes", refuse)
    with pytest.raises(Failed, match=r"needs Ed25519.*FIPS mode"):
        public_key("A" * 24)
