"""A project that a user edits and deploys with real Docker, and its twin, which plain Compose runs on one host.

The twin starts from nothing each time, with a copy of the origin's files. So it shares none of meshctl's beliefs
about what must be copied, built or recreated. Each service has its own inputs, so that one edit hides no other.
"""

import itertools
import json
import re
import shlex
from concurrent.futures import ThreadPoolExecutor

from tests.support.composefolders import UP, place, write

HOSTS = ("host1", "host2")
CRASH = "crash"
# Prints what a container sees. Its first run is saved, because real programs read their files only at the start.
LOOK = (
    "env | grep -v -e ^HOSTNAME= -e ^SHLVL= | sort; "
    "find /code /base /m /run/secrets -follow -type f 2>/dev/null | sort | xargs -r grep -H ''"
)
COMMAND = f"({LOOK}) >/seen.new; mv /seen.new /seen; ! grep -q {CRASH} /seen && exec httpd -f -p 80"
SERVER = {"init": True, "stop_grace_period": "0s", "command": ["sh", "-c", COMMAND], "expose": [80]}
BUSYBOX = SERVER | {"image": "busybox"}
VALUES = ("plain", "two words", "$$dollar", "ünï=code", 'a "quote"', "")


class EditedShop:
    def __init__(self, folders, rng):
        self.origin, second, self.twin = folders
        self.hosts = (self.origin, second)
        self.rng = rng
        self.name = name = self.origin.project
        self.outside = (f"../{name}-shared", f"/etc/ssl/certs/{name}.crt")
        self.numbers = itertools.count()
        self.flags = []  # those that the next deployment needs
        self.exported = "first"
        self.revisions = {}  # what the twin has seen, by number
        self.placed = {service: rng.choice(HOSTS) for service in ("file", "folder", "keys", "bound", "db")}
        self.placed |= {"app": [*HOSTS], "core": "host2"}
        self.files = {
            ".env": "DOTENV=first",
            "app.env": "FROM_FILE=first",
            "core/Dockerfile": "FROM busybox\nCOPY base /base",
            "app/Dockerfile": "FROM busybox\nCOPY code /code",
        }
        mounted = ("site.conf", "conf/a", "conf/sub/b", "bound/a", "key", "themes/one/a", "themes/two/a")
        for path in (*mounted, "core/base", "app/code", f"{self.outside[0]}/a", self.outside[1]):
            self.files[path] = self._text()
        bound = {"driver": "local", "driver_opts": {"type": "none", "o": "bind", "device": "./bound"}}
        self.project = {
            "services": {
                "core": SERVER | {"image": f"{name}-core:1", "build": "core"},
                "app": SERVER
                | {
                    "build": "app",
                    "env_file": "app.env",
                    "environment": {"DOTENV": "${DOTENV}", "EXPORTED": None},
                },
                "file": BUSYBOX | {"volumes": ["./site.conf:/m/site.conf:ro"]},
                "folder": BUSYBOX | {"volumes": ["./conf:/m/conf:ro", "./theme:/m/theme:ro"]},
                "keys": BUSYBOX
                | {"secrets": ["key", "certificate"], "configs": [{"source": "motto", "target": "/m/motto"}]},
                "bound": BUSYBOX | {"volumes": ["bound:/m/bound:ro", f"{self.outside[0]}:/m/shared:ro"]},
                "db": BUSYBOX | {"volumes": ["rows:/data"], "networks": ["default", "back"]},
            },
            "volumes": {"bound": bound, "rows": {"name": f"{name}-rows"}},
            "networks": {"back": {"name": f"{name}-back"}},
            "secrets": {"key": {"file": "key"}, "certificate": {"file": self.outside[1]}},
            "configs": {"motto": {"content": "first"}},
        }
        self.theme = "one"
        self.check_out()

    def _text(self):
        return f"edit {next(self.numbers)}\n"

    def _type(self, line, host=None):
        host = host or self.origin
        print(f"{host.host.name}# {line}")
        print(said := host(line))
        return said

    def _host_of(self, service):
        names = self.placed[service]
        return self.hosts[HOSTS.index(names if isinstance(names, str) else self.rng.choice(names))]

    def _edit(self, path, text=None):
        """Change a file in place, as nano does, or replace it, as Git and vim do."""
        self.files[path] = text or self._text()
        self._write(path, self.files[path], in_place=self.rng.random() < 0.5)

    def _write(self, path, text, *, in_place):
        removal = "" if in_place else f"rm -f {path}; "
        self._type(f"{removal}mkdir -p $(dirname {path}); printf %s {shlex.quote(text)} >{path}")

    def check_out(self):
        """Write all files, as `git reset --hard` would after a rollback."""
        self.origin(f"rm -rf conf/*.new; ln -sfn themes/{self.theme} theme")
        for path, text in self.files.items():
            write([self.origin], path, text)

    def edit_a_mounted_file(self):
        self._edit("site.conf")

    def edit_a_mounted_folder(self):
        self._edit(self.rng.choice(["conf/a", "conf/sub/b", "conf/c.new"]))

    def delete_a_mounted_file(self):
        self.files.pop("conf/sub/b", None)
        self._type("rm -f conf/sub/b")

    def discard_an_edit(self):
        """On the origin, try an edit, perhaps with a restart, and check the file out again."""
        service, path = self.rng.choice([("file", "site.conf"), ("folder", "conf/a")])
        self._write(path, self._text(), in_place=True)
        if self.rng.random() < 0.5:
            self._type(f"docker restart {self.name}-{service}-1 || true")
        self._write(path, self.files[path], in_place=False)

    def replace_a_folder(self):
        folder = self.rng.choice(["conf", "bound"])
        self._type(f"cp -r {folder} copy; rm -r {folder}; mv copy {folder}")

    def switch_a_link(self):
        self.theme = "two" if self.theme == "one" else "one"
        self._type(f"ln -sfn themes/{self.theme} theme")

    def edit_a_bound_volume(self):
        self._edit("bound/a")

    def edit_above_the_project(self):
        self._edit(f"{self.outside[0]}/a")

    def renew_the_certificate(self):
        self._edit("key")
        self._edit(self.outside[1])

    def edit_an_inline_config(self):
        self.project["configs"]["motto"]["content"] = f"{self._text()}{self.rng.choice(VALUES)}"

    def edit_the_source(self):
        self._edit(self.rng.choice(["app/code", "core/base"]))

    def edit_the_environment(self):
        variables = self.project["services"]["app"]["environment"]
        variables.pop("B", None)
        variables[self.rng.choice("AB")] = self.rng.choice(VALUES)

    def edit_an_environment_file(self):
        path, name = self.rng.choice([(".env", "DOTENV"), ("app.env", "FROM_FILE")])
        self._edit(path, f"{name}='{self._text().strip()} $literal'")

    def export_another_value(self):
        self.exported = f"{self._text().strip()} $1"

    def rename_the_volume(self):
        self.project["volumes"]["rows"]["name"] += "x"
        self.flags += ["--abandon", "rows"]

    def rename_a_network(self):
        self.project["networks"]["back"]["name"] += "x"

    def move_a_service(self):
        service = self.rng.choice(["file", "folder", "keys", "bound"])
        self.placed[service] = HOSTS[1 - HOSTS.index(self.placed[service])]

    def change_the_replicas(self):
        self.placed["app"] = [self.rng.choice(HOSTS)] if len(self.placed["app"]) > 1 else [*HOSTS]

    def restart_a_host(self):
        self._type("docker ps -q | xargs -r docker restart", self.rng.choice(self.hosts))

    def disconnect_a_container(self):
        self._type(f"docker network disconnect {self.name}_default {self.name}-db-1", self._host_of("db"))

    def run_plain_compose(self):
        self._type("EXPORTED=other docker compose up -d --no-build", self.origin)

    def _up(self):
        write([self.origin], "compose.yaml", json.dumps(self.project, ensure_ascii=False))
        place([self.origin], **self.placed)
        flags, self.flags = self.flags, []
        return f"EXPORTED={shlex.quote(self.exported)} {UP} --all {shlex.join(flags)}"

    def deploy(self):
        """Run `up --all`, which must succeed, and compare the result with the twin."""
        said = self._type(self._up())
        self.revisions[_revision(said)] = expected = self._run_twin()
        self._compare(expected)

    def repeat(self):
        before = [each.containers() for each in self.hosts]
        said = self._type(self._up())
        assert [each.containers() for each in self.hosts] == before
        assert "draining" not in said

    def fail_and_roll_back(self):
        """Deploy a release that crashes, restart the hosts' containers, and roll back."""
        self._edit("conf/a")
        self._edit("bound/a")
        self._write("app/code", CRASH, in_place=False)
        print(self.origin.refuses(self._up()))
        self.restart_a_host()
        self._type("meshctl compose rollback --timeout 90s")
        self._compare(self.revisions[max(self.revisions)])
        self.check_out()

    def _run_twin(self):
        paths = " ".join(f"$(realpath {each})" for each in (".", *self.outside))
        archive = self.origin(f"tar -cPz --exclude compose.override.yml {paths} | base64 -w0")
        twin = self.twin
        twin(f"rm -rf ./* .env {' '.join(self.outside)}; echo {archive} | base64 -d | tar -xPz")
        try:
            twin(f"EXPORTED={shlex.quote(self.exported)} docker compose up --detach --build")
            return dict(_observe(twin))
        finally:
            twin("docker compose down --volumes --rmi local")

    def _compare(self, expected):
        with ThreadPoolExecutor() as pool:
            observed = dict(zip(HOSTS, pool.map(_observe, self.hosts), strict=True))
        found = {(host, service): view for host in HOSTS for service, view in observed[host]}
        wanted = {
            (host, service): view
            for service, view in expected.items()
            for host in HOSTS
            if host in self.placed[service]
        }
        assert found == wanted


EDITS = [
    EditedShop.edit_a_mounted_file,
    EditedShop.edit_a_mounted_folder,
    EditedShop.delete_a_mounted_file,
    EditedShop.discard_an_edit,
    EditedShop.discard_an_edit,
    EditedShop.replace_a_folder,
    EditedShop.switch_a_link,
    EditedShop.edit_a_bound_volume,
    EditedShop.edit_above_the_project,
    EditedShop.renew_the_certificate,
    EditedShop.edit_an_inline_config,
    EditedShop.edit_the_source,
    EditedShop.edit_the_environment,
    EditedShop.edit_an_environment_file,
    EditedShop.export_another_value,
    EditedShop.rename_the_volume,
    EditedShop.rename_a_network,
    EditedShop.move_a_service,
    EditedShop.change_the_replicas,
    EditedShop.restart_a_host,
    EditedShop.disconnect_a_container,
    EditedShop.run_plain_compose,
]


def _revision(output):
    return int(re.search(r"is at revision (\d+)", output)[1])


def _observe(folder):
    """Return the service of each container on a host, with what the container has and sees."""
    found = []
    for each in json.loads(folder("docker ps -aq | xargs -r docker inspect") or "[]"):
        script = f"timeout 20 sh -c 'until [ -e /seen ]; do sleep 0.1; done'; cat /seen; echo ===; {LOOK}"
        at_start, now = folder(f"docker exec {each['Name'][1:]} sh -c {shlex.quote(script)}").split("===")
        view = {
            "at the start": at_start.splitlines(),
            "now": now.strip().splitlines(),
            "networks": sorted(each["NetworkSettings"]["Networks"]),
            "volumes": {mount["Destination"]: mount.get("Name") for mount in each["Mounts"]},
        }
        found.append((each["Config"]["Labels"]["com.docker.compose.service"], view))
    return found
