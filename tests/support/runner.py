"""Runs small test files under the project's pytest plugins, to test those plugins."""

import subprocess
import sys
from pathlib import Path

PLUGINS = [f"-ptests.{name}" for name in ("progress", "retries", "skips", "workers")]
SETTINGS = "[pytest]\nmarkers =\n lab\n kernel\n real\n first\n"


def run_pytest(folder, files, *options):
    """Write ``files``, by name without "test_" and ".py", and run them with two workers."""
    (folder / "pytest.ini").write_text(SETTINGS)
    for name, text in files.items():
        (folder / f"test_{name}.py").write_text(text)
    return subprocess.run(
        [sys.executable, "-m", "pytest", "-q", *PLUGINS, "--workers=2", "--basetemp=temporary", *options],
        cwd=folder,
        env={"PYTHONPATH": str(Path(__file__).parents[2]), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )
