"""The daemon starts without the modules that it rarely needs, and they work once it does."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys
import meshd.__main__
from meshd.system.process import imports
with imports.sparingly():
    import meshd.daemon
print(*{*imports.DEFERRED, "_hashlib", "rich"} & {*sys.modules})

import hashlib, trio
from meshd.features.services.health import probe
from meshd.core.state import lookup
print(hashlib.sha256(b"abc").hexdigest()[:8], *lookup.difflib.get_close_matches("bleu", ["blue", "red"]))
import ssl
print(type(probe._tls()) is ssl.SSLContext)
"""


@pytest.mark.slow
def test_optional_modules_are_loaded_at_their_first_use():
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, check=False)
    assert (done.stdout.splitlines(), done.stderr) == (["", "ba7816bf blue", "True"], "")
