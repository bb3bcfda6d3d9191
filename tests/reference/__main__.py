"""Generate the reference pages of the manual from the code.

python -m tests.reference            # fails if a page in docs/reference is stale
python -m tests.reference --write    # rewrites them
"""

import sys
from pathlib import Path

from tests.reference import alarms, api, commands, events, kerneloptions, metrics, resources, settings

DOCS = Path(__file__).parents[2] / "docs/reference"
PAGES = {
    "alarms.md": alarms.page,
    "api.md": api.page,
    "openapi.json": api.description,
    "commands.md": commands.page,
    "events.md": events.page,
    "kernel.md": kerneloptions.page,
    "metrics.md": metrics.page,
    "resources.md": resources.page,
    "settings.md": settings.page,
}

if __name__ == "__main__":
    pages = {DOCS / name: generate() for name, generate in PAGES.items()}
    stale = [path for path, text in pages.items() if not path.exists() or path.read_text() != text]
    if sys.argv[1:] == ["--write"]:
        for path in stale:
            path.write_text(pages[path])
    elif stale:
        names = ", ".join(f"docs/reference/{path.name}" for path in stale)
        sys.exit(f"error: out of date with the code: {names}\nhint: make reference")
