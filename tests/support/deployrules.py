"""The rules that `meshctl compose` must keep when it deploys a sample project to simulated hosts.

1. After exit code 0, every service runs the origin's files, variables, options, images and source code.
2. What the last revision had changes only on the user's word. That includes edits on any host.

The rules know the user's commands, the disks and the containers, but do not interpret meshctl's records. Each edit
adds a unique word to a file, by which they follow it.
"""

import os
import re
import tomllib
from pathlib import Path
from typing import NamedTuple

from tests.support.simulateddocker import values_of, with_tag

COMPOSE = """
services:
  web:
    build: {context: "./src", target: slim}
    environment: {PASSWORD: "${PASSWORD:-}"}
    secrets: [{source: key}]
    volumes:
      - {type: bind, source: "./html", target: /var/lib/html, read_only: false}
  proxy:
    image: proxy:1
    environment: {VERSION: "${VERSION:-default}", MODE: development}
    volumes:
      - {type: bind, source: "./conf", target: /etc/proxy, read_only: true}
      - {type: bind, source: "./certs", target: /certs, read_only: true}
      - {type: bind, source: "./proxy.conf", target: /etc/proxy.conf, read_only: true}
  auth:
    image: auth:1
    environment: {PASSWORD: "${PASSWORD:-}"}
    volumes:
      - {type: bind, source: "./users.yml", target: /config/users.yml, read_only: false}
  mail: {image: "mail:1", profiles: [mail]}
secrets:
  key: {file: "./secrets/key"}
"""
PRODUCTION = 'services: {proxy: {environment: {MODE: production, DOMAIN: "${DOMAIN}"}}}'
BUILT = "shop-web"  # the image of web
SOURCE = "src/Dockerfile"
SECRETS = (".env", "secrets/key")
CERTIFICATE = ("certs/cert", "certs/key")
REWRITTEN = "users.yml"
INPUTS = {
    "web": (*SECRETS, "html/page"),
    "proxy": ("conf/site", "proxy.conf", *CERTIFICATE),
    "auth": (".env", REWRITTEN),
    "mail": (),
}
EDITABLE = (*INPUTS["web"], *INPUTS["proxy"], REWRITTEN)
RENEWABLE = (*CERTIFICATE, *SECRETS, "html/page", REWRITTEN)  # a rollback must ask about these
FILES = (*EDITABLE, "compose.yaml", "placement.toml")
EDIT = re.compile(r"edit\d+")


class BrokenRuleError(AssertionError):
    pass


class Command(NamedTuple):
    origin: object
    words: tuple
    exported: dict

    def __str__(self):
        variables = (f"{name}={value}" for name, value in self.exported.items())
        return " ".join([*variables, "meshctl compose", *self.words])

    @property
    def pulls(self):
        return "--pull" in self.words and "missing" not in self.words

    @property
    def builds(self):
        skipped = self.values("--keep-image") + (
            [] if "--build" in self.words else self.values("--use-image")
        )
        return self.words[0] == "up" and "--no-build" not in self.words and BUILT not in skipped

    def without(self, *flags):
        return self._replace(words=tuple(each for each in self.words if each not in flags))

    def plus(self, *words):
        return self._replace(words=(*self.words, *words))

    def values(self, option):
        return values_of(option, self.words)

    def covers(self, option, name):
        """Return whether an option names a file, or a folder above it."""
        return any(map(Path(name).is_relative_to, self.values(option)))


class Release(NamedTuple):
    """A deployment. If it has failed, only its files are known."""

    files: dict
    settings: dict | None = None  # see ``Rules._settings``
    number: str = ""  # as the command has printed it


class HostState(NamedTuple):
    disk: dict  # the content of each file
    containers: list
    tags: dict
    seen: set  # the edits that its containers see

    def edits(self, folder):
        """Return the edits in the project's folder. Backups and its former folders do not count."""
        return edits_in(text for path, text in self.disk.items() if path.startswith(f"{folder}/"))


def edits_in(texts):
    return {*EDIT.findall(" ".join(texts))}


def read_state(host):
    disk = {}
    for folder, _, names in os.walk(host.disk):
        for path in (Path(folder, name) for name in names if not name.endswith(".lock")):
            disk[str(path)[len(str(host.disk)) + 1 :]] = path.read_text(errors="replace")
    containers = host.docker.containers
    seen = edits_in(text for each in containers for text in each.inputs().values())
    return HostState(disk, [(each.id, each.state) for each in containers], {**host.docker.tags}, seen)


class Rules:
    """Runs commands, and checks their effects."""

    def __init__(self, site):
        self.site = site
        self.folders = dict.fromkeys(site.hosts.values(), "shop")  # in which the user works
        self.renamed = {}  # the name that the user has last given each host's folder
        self.history = []
        self.edits = {}  # the file of each edit that the user has not given up
        self.submitted = set()  # the edits that a deployment has tried to bring to the hosts
        self.deployed = set()  # those for which it has succeeded
        self.own_tags = {}  # the images that the user has built or pulled, by host and name
        self.new_tags = set()  # the keys of those that no `up` on their host has taken or passed over
        self.taken = set()  # the images that deployments have used; their tags are meshctl's to move
        self.builders = set()  # the host that has built last, and later ones whose deployments have failed
        self.releases = []
        self.good = []  # the last one that has succeeded, and later ones that may have completed unnoticed
        self.last = {}  # the values that each setting may have in the last revision; any, if it is not listed
        self.witnesses = set()  # the hosts that know of the last revision

    @property
    def reachable(self):
        return [each for each in self.folders if each.is_up]

    def path(self, host, name):
        return host.disk / self.folders[host] / name

    def files(self, host):
        return {name: self.path(host, name).read_text() for name in FILES if self.path(host, name).is_file()}

    def placement(self, host):
        return tomllib.loads(self.path(host, "placement.toml").read_text())

    def image_of_source(self, host):
        return f"{_build_target(self.files(host)['compose.yaml'])} {self.path(host, SOURCE).read_text()}"

    def containers(self):
        return [(host, each) for host in self.reachable for each in host.docker.containers]

    def require(self, holds, problem):
        if not holds:
            raise BrokenRuleError("\n".join([problem, *self.history]))

    def run(self, command, lost_message=None):
        origin, words, exported = command
        folder = self.folders[origin]
        before = {host: read_state(host) for host in self.folders}
        self.history.append(f"{origin}:/{folder}# {command}")
        result = self.site.meshctl(origin, folder, *words, exported=exported, lost_message=lost_message)
        self.history += [f"    {each}" for each in result.output.splitlines()]
        after = {host: read_state(host) for host in self.folders}
        self.require(result.status in (0, 1), "wrong usage")
        if result.status and "nothing was changed" in result.output:
            self.require(before == after, "the refusal has changed something")
            return result
        is_deployed = words[0] in ("up", "rollback") and not result.status
        self._check_edits(command, before, after, is_deployed)
        if words[0] == "fetch":
            return result
        self._check_secrets(origin, before, after)
        if "missing" in command.values("--pull"):  # it accepts any image in place of a lost one
            self.last = {key: values for key, values in self.last.items() if key not in self.site.registry}
        if words[0] == "down":
            self.require(result.status or not self.containers(), "down has left containers")
        elif is_deployed:
            self._check_deployment(command, before[origin].tags, result.output)
        elif before[origin].disk != after[origin].disk:
            self._note_failure(command, before[origin].tags, has_crashed="has exited" in result.output)
        self._check_own_tags(command)
        return result

    def repeat(self, command):
        """Run a command right after it has succeeded."""
        before = [each.id for _, each in self.containers()]
        result = self.run(command)
        after = [each.id for _, each in self.containers()]
        self.require(before == after, f"a repeated {command.words[0]} has recreated a container")
        return result

    def edits_of(self, *names):
        return {each for each, name in self.edits.items() if name in names}

    def give_up(self, edits):
        for each in edits:
            self.edits.pop(each, None)

    def _placed(self, origin):
        placement = self.placement(origin)
        return {self.site.hosts[name] for names in placement["services"].values() for name in names}

    def _follow_folder(self, origin, before, after, is_deployed):
        """Let the user work in the origin's folder on each host that has got its files there."""
        folder = self.folders[origin]
        for host in self.folders:
            changed = (path for path, _ in after[host].disk.items() - before[host].disk.items())
            is_in_use = is_deployed and host in self._placed(origin)
            if is_in_use or any(path.startswith(f"{folder}/") for path in changed):
                self.folders[host] = folder

    def _check_edits(self, command, before, after, is_deployed):
        origin, (verb, *_), _ = command
        had = {host: before[host].edits(folder) for host, folder in self.folders.items()}
        for host, folder in self.renamed.items():  # the manual's limit: only containers lead to such a folder
            if self.folders[host] == folder != self.folders[origin] and not before[host].containers:
                self.give_up(had[host] - had[origin])
        if REWRITTEN not in self._released_files(origin):  # then a copy that no service uses is just a file
            self.give_up(
                self.edits_of(REWRITTEN).difference(had[origin], *(each.seen for each in before.values()))
            )
        self._follow_folder(origin, before, after, is_deployed)
        has = {host: after[host].edits(folder) for host, folder in self.folders.items()}
        known = set().union(*(had[host] for host in self.reachable))
        in_effect = edits_in(self.files(origin).values()).union(
            *(after[host].seen for host in self.reachable)
        )
        confirmed = {each for each, name in self.edits.items() if command.covers("--overwrite", name)}
        if verb == "rollback":
            confirmed |= self.submitted - self.edits_of(*RENEWABLE)
        dropped = set().union(*(had[host] - has[host] for host in had))
        has_begun = is_deployed or before[origin].disk != after[origin].disk
        if has_begun and verb != "fetch":
            dropped |= known - (in_effect if is_deployed else has[origin])
        if is_deployed:
            dropped |= self.deployed - in_effect  # only a host that is down may still have them
        self.give_up(confirmed & dropped)
        lost = self.edits.keys() & known - set().union(*has.values())
        self.require(not lost, f"an edit is lost in {verb}: {self._describe(lost)}")
        if has_begun and verb == "up":
            self.submitted |= has[origin]
        if is_deployed:
            wanted = {*self.deployed}
            for host in self.reachable:
                wanted |= before[host].seen
                if before[host].containers and not after[host].containers:
                    wanted |= had[host] - self.edits_of(REWRITTEN)  # that may never have been deployed
            undone = self.edits.keys() & known & wanted - in_effect
            self.require(not undone, f"an edit is undone or left behind in {verb}: {self._describe(undone)}")
            self.deployed |= self.submitted & in_effect

    def _describe(self, edits):
        return ", ".join(sorted(f"{self.edits[each]} {each}" for each in edits))

    def _check_secrets(self, origin, before, after):
        for host in self.folders.keys() - self._placed(origin) - {origin}:
            new = edits_in(after[host].disk.values()) - edits_in(before[host].disk.values())
            self.require(
                not new & self.edits_of(*SECRETS), f"a host without services has got a secret: {host}"
            )

    def _check_own_tags(self, command):
        for (host, name), image in [*self.own_tags.items()]:
            if host.docker.find(name) != image:
                is_asked = {"--build", "--pull"} & {*command.words} or name not in self.last
                is_rebuilt = (host, name) == (command.origin, BUILT) and command.builds
                is_free = is_asked or is_rebuilt or image.content in self.taken
                self.require(is_free, f"a tag that was moved by hand is not put back: {name} on {host}")
                del self.own_tags[host, name]
                self.new_tags.discard((host, name))

    def _check_deployment(self, command, tags, output):
        origin = command.origin
        number = re.search(r"is at revision (\d+)", output)[1]
        release = Release(self._released_files(origin), self._settings(origin), number)
        is_known = not self.witnesses.isdisjoint(self.reachable)
        self._check_services(command, release)
        if command.words[0] == "rollback":
            self._check_rollback(command, release, self.good if is_known else self.releases)
        else:
            self._check_settings(command, tags, release.settings, self.last if is_known else {})
            self.new_tags -= {(origin, name) for name in release.settings}
        if command.builds:
            is_allowed = not is_known or origin in self.builders or "--build-here" in command.words
            self.require(is_allowed, "another host has built unasked")
            self.builders = {origin}
        self.taken.update(release.settings.values())
        self.releases.append(release)
        self.good = [release]
        self.last = {key: {value} for key, value in release.settings.items()}
        self.witnesses = self._placed(origin) | {origin}

    def _released_files(self, origin):
        """Return the origin's files, except a writable one that the placement leaves to its service."""
        files = self.files(origin)
        if f"./{REWRITTEN}" not in self.placement(origin)["copy"]:
            files.pop(REWRITTEN, None)
        return files

    def _settings(self, origin):
        """Return the variables of proxy, the profile, the target of `build:`, and each image by its name."""
        settings = {}
        for _, each in self.containers():
            name = each.config["image"]
            image = settings.setdefault(name, each.image.content)
            self.require(image == each.image.content, f"replicas have different images: {name}")
            if each.service == "proxy":
                settings |= each.config["environment"]
        text = self.files(origin)["compose.yaml"]
        if "mail:" in text:
            settings["profile"] = "mail:1" in settings
        return settings | {"target": _build_target(text)}

    def _check_services(self, command, release):
        """Check rule 1 for the containers and their files."""
        placement = self.placement(command.origin)
        files = self.files(command.origin) if command.words[0] == "up" else release.files
        wanted = [(host, service) for service, hosts in placement["services"].items() for host in hosts]
        if release.settings.get("profile"):
            wanted.append((placement["default"], "mail"))
        found = sorted((host.name, each.service) for host, each in self.containers())
        self.require(found == sorted(wanted), f"the containers differ from the project: {found}")
        for host, each in self.containers():
            self.require((each.project, each.state) == ("shop", "running"), f"a wrong container: {each.name}")
            inputs = each.inputs()
            for name in INPUTS[each.service]:
                if name in files or name == ".env":  # the user may give up deploying a secret
                    what = f"{name} of {each.service} on {host}"
                    text = files.get(name, "")
                    self.require(inputs.get(name) == text, f"a service sees another input: {what}")
                    self.require(each.started_with.get(name) == text, f"a service has an old input: {what}")

    def _check_settings(self, command, tags, settings, last):
        """Check that each setting is the origin's (rule 1), and has changed only if asked to (rule 2)."""
        asked = self._asked_for(command, tags)
        kept = command.values("--keep-image")
        decided = {*kept, *command.values("--use-image")}
        if command.pulls and settings.keys() & self.site.registry.keys() - decided:
            self.require(any(each.docker.can_pull for each in self.reachable), "--pull has pulled nothing")
        moved = {name for host, name in self.new_tags if host is command.origin and name not in kept}
        wanted = {name: self.own_tags[command.origin, name].content for name in moved} | asked
        for key, found in sorted(settings.items()):
            self.require(found != "", f"{key} is not set")
            if key in wanted:
                self.require(found == wanted[key], f"{key} is not deployed: {found}, not {wanted[key]}")
            if key in last and key not in asked:
                self.require(found in last[key], f"{key} has changed unasked: {found}, not {last[key]}")
        if "VERSION" not in command.exported:
            self.require(settings["VERSION"] == "default", "VERSION is not the origin's")

    def _asked_for(self, command, tags):
        """Return the settings that an `up` asks for. ``tags`` are those that the origin had before."""
        origin, words, exported = command
        asked = {**exported, "target": _build_target(self.files(origin)["compose.yaml"])}
        if "VERSION" in command.values("--unset"):
            asked.setdefault("VERSION", "default")
        if "mail" in words:
            asked["profile"] = "mail" in command.values("--profile")
        if files := command.values("--file"):
            asked["MODE"] = "production" if "prod.yaml" in files else "development"
        if "--build" in words:
            for name in (name for host, name in self.new_tags if host is origin):
                if self.own_tags[origin, name] not in origin.docker.pulled:
                    asked[name] = self.own_tags[origin, name].content
        if command.pulls:
            asked |= {name: each.content for name, each in self.site.registry.items()}
        for name in command.values("--use-image"):
            asked[name] = tags[with_tag(name)].content
        if command.builds:
            self.require(self.path(origin, SOURCE).exists(), "an origin without the source code has deployed")
            asked[BUILT] = self.image_of_source(origin)
        return {key: value for key, value in asked.items() if key not in command.values("--keep-image")}

    def _check_rollback(self, command, release, candidates):
        what = "a good release"
        if numbers := [each for each in command.words if each.isdigit()]:
            what = f"revision {numbers[0]}"
            failed = [each for each in self.releases if not each.number]
            candidates = [each for each in self.releases if each.number in numbers] or failed
        names = [each for each in FILES if not command.covers("--keep", each)]
        is_found = any(
            all(release.files.get(name) == each.files[name] for name in names if name in each.files)
            and each.settings in (release.settings, None)
            for each in candidates
        )
        self.require(is_found, f"a rollback has not restored {what}: {release.settings}")

    def _note_failure(self, command, tags, *, has_crashed):
        """Note what later commands may find after a deployment that has failed midway."""
        origin = command.origin
        release = Release(self._released_files(origin))
        self.releases.append(release)
        if has_crashed:
            self.witnesses = self._placed(origin) | {origin}
        else:
            self.good.append(release)
        if command.words[0] == "rollback":
            self.last = {}
            return
        asked = self._asked_for(command, tags)
        if command.builds:
            self.builders.add(origin)
        for key in self.last.keys() & asked.keys():
            self.last[key] = {asked[key]} if has_crashed else self.last[key] | {asked[key]}
        text = release.files["compose.yaml"]
        dropped = [name for name in self.site.registry if name not in text]
        if "mail:" not in text:
            dropped.append("profile")
        if not command.values("--profile"):
            dropped.append("mail:1")
        for key in dropped:
            self.last.pop(key, None)
        self.new_tags -= {(origin, name) for name in (BUILT, *self.site.registry) if name not in dropped}
        self.taken.update(asked.values())


def _build_target(compose):
    return re.search(r"target: (\w+)", compose)[1]
