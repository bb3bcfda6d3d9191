"""A hatchling build hook that writes the build's version (number.py) into the programs."""

import re
import tempfile
from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

# meshctl imports nothing from meshd, and the CNI plugin is a single file, so each has its own copy.
FILES = ("meshd/__init__.py", "cli/meshctl/__init__.py", "cli/meshcni/plugin.py")


class Stamp(BuildHookInterface):
    """Replaces FILES with stamped copies. The checkout stays unchanged."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Add the copies to the build. ``version`` is hatchling's word for the kind of build."""
        self._copies = tempfile.TemporaryDirectory()
        if version == "editable":
            return
        for number, name in enumerate(FILES):
            source, copy = Path(self.root, name), Path(self._copies.name, str(number))
            line = f'__version__ = "{self.metadata.version}"'
            copy.write_text(re.sub(r'^__version__ = ".*?"', line, source.read_text(), flags=re.MULTILINE))
            copy.chmod(source.stat().st_mode)
            target = name.removeprefix("cli/") if self.target_name == "wheel" else name
            build_data["force_include"][str(copy)] = target

    def finalize(self, version: str, build_data: dict[str, Any], artifact_path: str) -> None:
        """Remove the copies."""
        self._copies.cleanup()
