"""Lets ``meshctl compose`` reach the other hosts of a lab, which run no ssh server."""

from pathlib import Path

from meshctl.errors import Failed
from meshctl.lab.cluster import Lab, current_host
from meshctl.lab.host import Host


def find_host(destination: str, folder: Path) -> Host | None:
    """Return the host of that name in this process's lab, if any. Raises Failed if it shares ``folder``."""
    origin = current_host()
    hosts = Lab.load(origin.lab.dir).hosts if origin else []
    host = next((each for each in hosts if each.name == destination), None)
    if host is not None:
        copy = Path(f"/proc/{host.keeper}/root{folder.resolve()}")
        if copy.exists() and copy.samefile(folder):  # the hosts would overwrite each other's generated files
            raise Failed(
                f"the lab's hosts share {folder}, but each needs its own copy",
                "copy the project to a folder in /opt, and run the command there",
                unchanged=True,
            )
    return host
