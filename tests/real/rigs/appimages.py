"""Docker images of the programs that docs/start/compose.md runs, and of a small shop that uses them. No registry is asked.

nginx, PostgreSQL and Valkey are Debian 13's. An image holds only busybox, its programs and their libraries, so that an engine imports
it quickly. Each has the name of the official image, and starts like it as far as docs/start/compose.md relies on that.
"""

import io
import os
import re
import shutil
import subprocess
import tarfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.platforms.common import apt_source, cached, call
from tests.real.rigs import webtools
from tests.real.rigs.booted import BootedHost

RELEASE = "trixie"
PACKAGES = ("nginx", "postgresql-17", "valkey-server", "valkey-tools")
POSTGRES = "/usr/lib/postgresql/17"
PATH = f"/usr/local/bin:/usr/sbin:/usr/bin:{POSTGRES}/bin:/bin"
POSTGRES_UID = 999
DATA = "/var/lib/postgresql/data"

ACCOUNTS = {
    "/etc/passwd": f"root:x:0:0::/:/bin/sh\nnobody:x:65534:65534::/:\npostgres:x:{POSTGRES_UID}:{POSTGRES_UID}::/:/bin/sh\n",
    "/etc/group": f"root:x:0:\nnogroup:x:65534:\npostgres:x:{POSTGRES_UID}:\n",
}

NGINX_CONF = """error_log stderr;
events {}
http { access_log off; include /etc/nginx/conf.d/*.conf; }
"""

NGINX_SITE = {
    "/etc/nginx/conf.d/default.conf": "server { listen 80; root /usr/share/nginx/html; }\n",
    "/usr/share/nginx/html/index.html": "<title>Welcome to nginx!</title>\n",
}

START_POSTGRES = """#!/bin/sh -e
[ "$1" = postgres ] || exec "$@"
[ "$(id -u)" != 0 ] || exec start-stop-daemon -S -p /none -c postgres -x "$0" -- "$@"
chmod 700 "$PGDATA"
if [ ! -s "$PGDATA/PG_VERSION" ]; then
  echo "$POSTGRES_PASSWORD" | initdb --no-sync --pwfile=/dev/stdin
  echo "listen_addresses = '*'" >>"$PGDATA/postgresql.conf"
  echo "host all all all scram-sha-256" >>"$PGDATA/pg_hba.conf"
fi
exec "$@"
"""

SHOP = """#!/bin/sh
printf 'Content-Type: text/plain\\r\\n\\r\\n'
[ -n "$QUERY_STRING" ] || exec echo "Welcome to the shop, version $VERSION"
exec psql "$DATABASE" -qtAc "insert into orders values ($QUERY_STRING) returning 'ordered ' || id" 2>&1
"""
"""A CGI script. ``/?NUMBER`` stores an order, over a new connection to the database. It never retries."""

MIGRATE = """#!/bin/sh -e
[ "$VERSION" != broken ]
psql "$DATABASE" -c 'create table if not exists orders (id int primary key)' \\
  -c "alter table orders add if not exists added_in_$VERSION text"
"""


@dataclass(frozen=True)
class Recipe:
    """The contents and settings of an image."""

    settings: Sequence[str]  # Dockerfile instructions, for `docker import --change`
    packaged: Sequence[str] = ()  # files and folders of PACKAGES; programs bring their libraries
    programs: Sequence[Callable[[], Path]] = ()  # functions that fetch programs which need only the C library
    texts: Mapping[str, str] = field(default_factory=dict)  # the text of further files, by place
    folders: Mapping[str, int] = field(default_factory=dict)  # the owners of empty folders, by place

    def write(self, archive: Path) -> None:
        """Write the root file system as a tar archive."""
        root = _packages()
        busybox = Path(shutil.which("busybox", path="/bin:/usr/bin") or "busybox")
        files = {place: root / place.lstrip("/") for place in self.packaged}
        files |= _libraries(root, files.values())
        files |= {f"/bin/{path.name}": path for path in (busybox, *(fetch() for fetch in self.programs))}
        with tarfile.open(archive, "w", dereference=True) as tar:
            for place, owner in {"/tmp": 0, "/run": 0, **self.folders}.items():
                tar.addfile(_entry(place, type=tarfile.DIRTYPE, mode=0o1777, uid=owner, gid=owner))
            for applet in set(call(busybox, "--list").split()) - {"busybox"}:
                tar.addfile(_entry(f"/bin/{applet}", type=tarfile.SYMTYPE, linkname="busybox"))
            for place, path in files.items():
                tar.add(path, place)
            for place, text in {**ACCOUNTS, **self.texts}.items():
                tar.addfile(_entry(place, mode=0o755, size=len(text.encode())), io.BytesIO(text.encode()))

    def import_command(self, archive: str, name: str, docker: int) -> list[str]:
        """Return the command that makes the image ``name`` from the archive, on that version of Docker."""
        # Docker 20.10 cannot import a stop signal, so there the servers get SIGTERM.
        settings = [line for line in self.settings if docker > 20 or not line.startswith("STOPSIGNAL")]
        changes = (f"--change={line}" for line in (f"ENV PATH={PATH}", *settings))
        return ["docker", "import", *changes, archive, name]

    def load(self, host: BootedHost, archive: Path, name: str, docker: int) -> None:
        """Import the archive on a booted host, as the image ``name``."""
        with archive.open("rb") as contents:
            command = host.argv(*self.import_command("-", name, docker))
            subprocess.run(command, stdin=contents, stdout=subprocess.DEVNULL, check=True)


RECIPES = {
    "nginx": Recipe(
        ['CMD ["nginx", "-g", "daemon off;"]', "EXPOSE 80", "STOPSIGNAL SIGQUIT"],
        ["/usr/sbin/nginx"],
        texts={"/etc/nginx/nginx.conf": NGINX_CONF, **NGINX_SITE},
        folders={"/var/lib/nginx": 0, "/var/log/nginx": 0},
    ),
    "postgres:17": Recipe(
        ['ENTRYPOINT ["docker-entrypoint.sh"]', 'CMD ["postgres"]', f"ENV PGDATA={DATA}", "STOPSIGNAL SIGINT"],
        [
            *(f"{POSTGRES}/bin/{name}" for name in ("postgres", "initdb", "psql", "pg_basebackup", "pg_dump", "pg_dumpall", "pg_isready")),
            *(f"{POSTGRES}/lib/{name}.so" for name in ("plpgsql", "dict_snowball", "libpqwalreceiver")),
            "/usr/share/postgresql/17",
            "/usr/share/zoneinfo/Etc",
        ],
        texts={"/usr/local/bin/docker-entrypoint.sh": START_POSTGRES},
        folders={DATA: POSTGRES_UID, "/var/run/postgresql": POSTGRES_UID},
    ),
    "valkey/valkey:8": Recipe(
        ['CMD ["valkey-server"]', "WORKDIR /data"],
        ["/usr/bin/valkey-server", "/usr/bin/valkey-cli"],
        folders={"/data": 0},
    ),
    **{
        f"shop-api:{version}": Recipe(
            # This server drops its open requests at the stop signal.
            ['CMD ["sh", "-c", "trap exit TERM; httpd -f -p 8000 -h /www & wait"]', f"ENV VERSION={version}"],
            [f"{POSTGRES}/bin/psql"],
            texts={"/www/cgi-bin/index.cgi": SHOP, "/www/metrics": "shop_open 1\n", "/usr/local/bin/migrate": MIGRATE},
        )
        for version in ("1", "2", "broken")
    },
    "traefik:v3.7": Recipe(['ENTRYPOINT ["traefik"]'], programs=[webtools.traefik]),
    "prom/prometheus": Recipe(
        ['ENTRYPOINT ["prometheus"]', 'CMD ["--config.file=/etc/prometheus/prometheus.yml"]'],
        programs=[webtools.prometheus],
    ),
}  # fmt: skip


def _packages() -> Path:
    """Return a folder with the files of PACKAGES and their dependencies. Downloads on first use."""

    def build(folder: Path) -> None:
        include = f"--include={','.join(PACKAGES)}"
        call(
            "unshare",
            "--mount",
            "mmdebstrap",
            "--variant=extract",
            include,
            RELEASE,
            folder,
            apt_source(RELEASE),
        )

    return cached(f"{RELEASE}-{'-'.join(PACKAGES)}", build)


def _libraries(root: Path, paths: Iterable[Path]) -> dict[str, Path]:
    """Return the loader and the shared libraries of the programs among ``paths``, by their place in an image."""
    (folder,) = root.glob("usr/lib/*-linux-gnu")
    loader = next(folder.glob("ld-linux*"))
    found = {}
    always = (
        folder / "libc.so.6",
        folder / "libm.so.6",
    )  # the first needs the loader, the second the C library
    for program in filter(Path.is_file, [*paths, *always]):
        for name, path in re.findall(
            r"(\S+) => (\S+)", call(loader, "--library-path", folder, "--list", program)
        ):
            found[os.path.join("/usr/lib", folder.name, name)] = Path(path)  # the loader's name is absolute
    return found


def _entry(place: str, **fields: object) -> tarfile.TarInfo:
    entry = tarfile.TarInfo(place.lstrip("/"))
    for name, value in fields.items():
        setattr(entry, name, value)
    return entry
