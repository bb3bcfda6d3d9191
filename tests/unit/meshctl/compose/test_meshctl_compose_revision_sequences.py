"""Random sequences of edits, deployments, failures, outages and rollbacks on simulated hosts.

The rules: after exit code 0, every service has the origin's inputs and the expected image, and no edit is lost or
undone unless the user has confirmed it. Each edit adds a unique word to a file, so the rules can follow it without
reading meshctl's records.
"""

import contextlib
import itertools
import json
import os
import random
import re
import shutil
import tomllib
from pathlib import Path
from typing import NamedTuple

import pytest

from meshctl.compose.checks import renames
from meshctl.compose.deploy import conflicts, fetching, imageplan, revisions
from meshctl.compose.files import inputdigests, inputedits
from meshctl.compose.remote.hosts import Group
from tests.support.deployhosts import Site
from tests.support.simulateddocker import CRASH, Image

pytestmark = pytest.mark.slow

STEPS = 25
EDIT = re.compile(r"edit\d+")
SECRETS = (".env", "secrets/key")
REWRITTEN = "users.yml"
INPUTS = {"web": SECRETS, "proxy": ("conf/site", "conf/cert", "proxy.conf"), "auth": (".env", REWRITTEN)}
EDITABLE = (*SECRETS, *INPUTS["proxy"], REWRITTEN)
FILES = (*EDITABLE, "compose.yaml", "placement.toml")
SOURCE = "src/Dockerfile"
COMPOSE = """
services:
  web:
    build: {context: "./src"}
    environment: {PASSWORD: "${PASSWORD}"}
    secrets: [{source: key}]
  proxy:
    image: proxy:1
    volumes:
      - {type: bind, source: "./conf", target: /etc/proxy, read_only: true}
      - {type: bind, source: "./proxy.conf", target: /etc/proxy.conf, read_only: true}
  auth:
    image: auth:1
    environment: {PASSWORD: "${PASSWORD}"}
    volumes:
      - {type: bind, source: "./users.yml", target: /config/users.yml, read_only: false}
secrets:
  key: {file: "./secrets/key"}
"""


class BrokenRuleError(AssertionError):
    pass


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
        self.images = {}  # by service and image name: the versions that it may get without --build or --pull
        self.witnesses = set()  # the hosts of the last deployment
        self.own_tags = {}  # the images that were tagged by hand, by host and name
        self.versions = []  # the files and images of all deployments that may have completed
        self.undo = []  # the last of those, as far as it is certain which ones a rollback must choose
        self.has_failed = False

    @property
    def reachable(self):
        return [each for each in self.folders if each.is_up]

    def path(self, host, name):
        return host.disk / self.folders[host] / name

    def files(self, host):
        return {name: self.path(host, name).read_text() for name in FILES if self.path(host, name).is_file()}

    def placement(self, host):
        return tomllib.loads(self.path(host, "placement.toml").read_text())["services"]

    def require(self, holds, problem):
        if not holds:
            raise BrokenRuleError("\n".join([problem, *self.history]))

    def run(self, origin, *words, lost_message=None):
        before = {host: read_state(host) for host in self.folders}
        self.history.append(f"{origin}:/{self.folders[origin]}# meshctl compose {' '.join(words)}")
        result = self.site.meshctl(origin, self.folders[origin], *words, lost_message=lost_message)
        self.history += [f"    {each}" for each in result.output.splitlines()]
        after = {host: read_state(host) for host in self.folders}
        self.require(result.status in (0, 1), "wrong usage")
        if result.status and "nothing was changed" in result.output:
            self.require(before == after, "the refusal has changed something")
            return result
        is_deployed = words[0] in ("up", "rollback") and not result.status
        self._check_edits(origin, words, before, after, is_deployed)
        if words[0] != "fetch":
            self._check_secrets(origin, before, after)
            self._check_own_tags(origin, words)
        if is_deployed:
            self._check_services(origin)
            self._check_images(origin, words)
        elif words[0] == "down":
            self.require(result.status or not self._containers(), "down has left containers")
            self.undo = []
        elif words[0] != "fetch":
            self._note_failure(origin, words, has_crashed="has exited" in result.output)
        return result

    def _placed(self, origin):
        return {self.site.hosts[name] for names in self.placement(origin).values() for name in names}

    def _containers(self):
        return [(host, each) for host in self.reachable for each in host.docker.containers]

    def _follow_folder(self, origin, before, after, is_deployed):
        """Let the user work in the origin's folder on each host that has got its files there."""
        folder = self.folders[origin]
        for host in self.folders:
            changed = (path for path, _ in after[host].disk.items() - before[host].disk.items())
            is_in_use = is_deployed and host in self._placed(origin)
            if is_in_use or any(path.startswith(f"{folder}/") for path in changed):
                self.folders[host] = folder

    def _check_edits(self, origin, words, before, after, is_deployed):
        had = {host: before[host].edits(folder) for host, folder in self.folders.items()}
        for host, folder in self.renamed.items():  # the manual's limit: only containers lead to such a folder
            if self.folders[host] == folder != self.folders[origin] and not before[host].containers:
                for each in had[host] - had[origin]:
                    self.edits.pop(each, None)
        self._follow_folder(origin, before, after, is_deployed)
        has = {host: after[host].edits(folder) for host, folder in self.folders.items()}
        known = set().union(*(had[host] for host in self.reachable))
        in_effect = edits_in(self.files(origin).values()).union(
            *(after[host].seen for host in self.reachable)
        )
        paths = [path for option, path in itertools.pairwise(words) if option == "--overwrite"]
        confirmed = {each for each, name in self.edits.items() if any(map(Path(name).is_relative_to, paths))}
        if words[0] == "rollback":
            confirmed |= self.submitted
        dropped = set().union(*(had[host] - has[host] for host in had))
        has_begun = is_deployed or before[origin].disk != after[origin].disk
        if has_begun and words[0] != "fetch":
            dropped |= known - (in_effect if is_deployed else has[origin])
        if is_deployed:
            dropped |= self.deployed - in_effect  # only a host that is down may still have them
        for each in confirmed & dropped:
            self.edits.pop(each, None)
        lost = self.edits.keys() & known - set().union(*has.values())
        self.require(not lost, f"an edit is lost: {lost}")
        if has_begun and words[0] == "up":
            self.submitted |= has[origin]
        if is_deployed:
            wanted = {*self.deployed}
            for host in self.reachable:
                wanted |= before[host].seen
                if before[host].containers and not after[host].containers:
                    wanted |= had[host]
            undone = self.edits.keys() & known & wanted - in_effect
            self.require(not undone, f"an edit is undone or left behind: {undone}")
            self.deployed |= self.submitted & in_effect

    def _check_secrets(self, origin, before, after):
        secrets = {each for each, name in self.edits.items() if name in SECRETS}
        for host in self.folders.keys() - self._placed(origin) - {origin}:
            new = edits_in(after[host].disk.values()) - edits_in(before[host].disk.values())
            self.require(not new & secrets, f"a host without services has got a secret: {host}")

    def _check_own_tags(self, origin, words):
        if "--build" in words:  # it deploys an image that was built by hand on the origin
            self.own_tags.pop((origin, "auth:1"), None)
        for (host, name), image in [*self.own_tags.items()]:
            is_kept = host.docker.tags.get(name) == image
            if not is_kept and ({"--build", "--pull"} & {*words} or name not in self._kept_names()):
                del self.own_tags[host, name]
            else:
                self.require(is_kept, f"a tag that was moved by hand is not put back: {name} on {host}")

    def _kept_names(self):
        return {name if ":" in name else f"{name}:latest" for _, name in self.images}

    def _check_services(self, origin):
        files = self.files(origin)
        wanted = sorted(
            (host, service) for service, hosts in self.placement(origin).items() for host in hosts
        )
        found = sorted((host.name, each.service) for host, each in self._containers())
        self.require(found == wanted, f"the containers differ from the placement: {found}")
        for host, each in self._containers():
            self.require((each.project, each.state) == ("shop", "running"), f"a wrong container: {each.name}")
            for name in {*INPUTS[each.service]} & {*files, ".env"}:  # the user may give up deploying a secret
                what = f"{name} of {each.service} on {host}"
                now = each.inputs().get(name, "")
                if name == REWRITTEN:
                    missed = self.edits.keys() & self.submitted & edits_in([files[name]]) - edits_in([now])
                    self.require(not missed, f"a service misses an edit: {what} lacks {missed}")
                else:
                    self.require(
                        now == files.get(name, ""), f"a service sees another input: {what} is {now!r}"
                    )
                    first = each.started_with.get(name, "")
                    self.require(
                        first == now, f"a service has started with another input: {what} was {first!r}"
                    )

    def _expected_images(self, origin, words):
        """Return the versions that each service and image name may have. Others may have any."""
        expected = {} if self.witnesses.isdisjoint(self.reachable) else {**self.images}
        if "--build" in words and self.path(origin, SOURCE).exists():
            expected["web", "shop-web"] = {self.path(origin, SOURCE).read_text()}
        own = origin.docker.tags.get("auth:1")
        if "--build" in words and own and own not in origin.docker.pulled and ("auth", "auth:1") in expected:
            expected["auth", "auth:1"] = expected["auth", "auth:1"] | {own.content}  # it was built by hand
        if "--pull" in words:
            expected |= {
                (name.split(":")[0], name): {each.content} for name, each in self.site.registry.items()
            }
        return expected

    def _check_images(self, origin, words):
        images = {}
        for _, each in self._containers():
            images.setdefault((each.service, each.config["image"]), set()).add(each.image.content)
        self.require(
            sum(map(len, images.values())) == len(INPUTS), f"replicas have different images: {images}"
        )
        version = (self.files(origin), images)
        is_certain = len(self.reachable) == len(self.folders)
        if words[0] == "rollback":
            if not self.has_failed:
                self.undo = self.undo[:-1]
            allowed = self.undo[-1:] if self.undo and is_certain else self.versions
            is_allowed = any(self._is_alike(version, each) for each in allowed)
            self.require(is_allowed, f"the rollback has chosen another version: {images}")
        else:
            for key, allowed in self._expected_images(origin, words).items():
                self.require(
                    images.get(key, allowed) <= allowed, f"a wrong image: {images.get(key)}, not {allowed}"
                )
            if version not in self.undo[-1:]:
                self.undo.append(version)
        if not is_certain:
            self.undo = []
        self.versions.append(version)
        self.images = {**images}
        self.witnesses = self._placed(origin) | {origin}
        self.has_failed = False

    def _is_alike(self, version, other):
        files, images = other
        has_files = all(version[0].get(name) == files[name] for name in files.keys() - {REWRITTEN})
        return has_files and images in (version[1], None)

    def _note_failure(self, origin, words, *, has_crashed):
        """Note what later commands may find after a failed deployment."""
        self.has_failed = True
        if not has_crashed or words[0] == "rollback":
            self.undo = []
            self.versions.append((self.files(origin), None))
        expected = self._expected_images(origin, words)
        names = re.findall(r"image: (\S+)", self.files(origin)["compose.yaml"])
        for key in [*self.images]:
            if words[0] == "rollback" or key not in expected or key[1] not in (*names, "shop-web"):
                del self.images[key]
            elif has_crashed:
                self.images[key] = expected[key]
            else:
                self.images[key] = self.images[key] | expected[key]
        if has_crashed:
            self.witnesses = self._placed(origin) | {origin}


class User:
    def __init__(self, site):
        self.site = site
        self.rules = Rules(site)
        self.rng = random.Random(0)
        self.numbers = itertools.count(1)
        self.cleaned = {}  # the files that `git clean` has removed, by host and name
        first = site.hosts["host1"]
        for name in ("proxy:1", "proxy:2", "auth:1"):
            site.registry[name] = Image.make(name)
        for name in EDITABLE:
            self.write(first, name, "PASSWORD=" if name == ".env" else "")
        self.write(first, "compose.yaml", f"# \n{COMPOSE}")
        self.place(first, {"web": ["host1", "host2"], "proxy": ["host2"], "auth": ["host3"]})
        self.edit_source(first)
        assert self.rules.run(first, "up", "--all").status == 0, self.rules.history

    def act(self, action, seed):
        self.rng.seed(seed)
        action(self, self.choose_host())

    def choose_host(self):
        ready = [each for each in self.rules.reachable if self.rules.path(each, "placement.toml").exists()]
        return self.rng.choice(ready)

    def say(self, host, what):
        self.rules.history.append(f"{host}: {what}")

    def new_edit(self, name):
        word = f"edit{next(self.numbers)}"
        self.rules.edits[word] = name
        return word

    def write(self, host, name, text, *, ending="", in_place=True):
        """Write a file, with a new edit at the end of its first line."""
        first, _, rest = text.partition("\n")
        first += f"-{self.new_edit(name)}{ending}"
        path = self.rules.path(host, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        if not in_place:
            path.unlink(missing_ok=True)
        path.write_text(f"{first}\n{rest}")
        self.say(host, f"{'write' if in_place else 'replace'} {name}: {first}")

    def edit(self, host, name=None, ending=""):
        name = name or self.rng.choice(EDITABLE)
        path = self.rules.path(host, name)
        text = path.read_text() if path.is_file() else self.cleaned.get((host, name))
        if text and not path.is_dir():
            self.write(host, name, text, ending=ending, in_place=self.rng.random() < 0.5)

    def rewrite(self, _):
        for host in self.rules.reachable:
            for each in host.docker.containers:
                if each.service == "auth" and each.state == "running" and each.path(REWRITTEN).is_file():
                    text = f"{each.path(REWRITTEN).read_text().strip()}-{self.new_edit(REWRITTEN)}"
                    each.path(REWRITTEN).write_text(f"{text}\n")
                    self.say(host, f"auth rewrites {REWRITTEN}: {text}")

    def edit_source(self, host, ending=""):
        path = self.rules.path(host, SOURCE)
        path.parent.mkdir(exist_ok=True)
        path.write_text(f"code{next(self.numbers)}{ending}")
        self.say(host, f"write {SOURCE}: {path.read_text()}")

    def name_other_image(self, host):
        text = self.rules.files(host)["compose.yaml"]
        old, new = ("proxy:1", "proxy:2") if "proxy:1" in text else ("proxy:2", "proxy:1")
        self.say(host, f"use {new}")
        self.write(host, "compose.yaml", text.replace(old, new))

    def move_tag(self, host):
        name = self.rng.choice(["shop-web:latest", "auth:1"])
        image = self.rules.own_tags[host, name] = Image.make(f"own{next(self.numbers)}")
        host.docker.tag(image, name)
        self.say(host, f"docker tag {image.content} {name}")

    def publish(self, _):
        name = self.rng.choice([*self.site.registry])
        self.site.registry[name] = Image.make(f"release{next(self.numbers)}")
        self.say("registry", f"{name} is {self.site.registry[name].content}")

    def prune(self, host):
        host.docker.prune()
        self.say(host, "docker image prune")

    def git_clean(self, host):
        files = self.rules.files(host)
        self.cleaned |= {(host, name): files[name] for name in SECRETS if name in files}
        for name in (*SECRETS, "compose.override.yml"):
            with contextlib.suppress(FileNotFoundError, IsADirectoryError):
                self.rules.path(host, name).unlink()
        self.say(host, "git clean -x")

    def place(self, host, services):
        path = self.rules.path(host, "placement.toml")
        first = path.read_text().partition("\n")[0] if path.exists() else "# "
        lines = [first, f'default = "{services["auth"][0]}"', "[services]"]
        lines += [f"{name} = {json.dumps(hosts)}" for name, hosts in services.items()]
        self.say(host, f"place {services}")
        self.write(host, "placement.toml", "\n".join(lines))

    def move(self, host):
        service = self.rng.choice([*INPUTS])
        names = [each.name for each in self.rules.reachable]
        chosen = self.rng.sample(names, self.rng.choice([1, 2]) if service == "web" else 1)
        self.place(host, self.rules.placement(host) | {service: chosen})
        self.up(host)

    def outage(self, host):
        """Shut a host down, or let the one that is down return."""
        if down := [each for each in self.site.hosts.values() if not each.is_up]:
            down[0].is_up = True
            self.site.restart_containers(down[0])
            self.say(down[0], "boots")
        else:
            host.is_up = False
            self.say(host, "is down")

    def rename(self, host):
        name = f"store{next(self.numbers)}"
        for each in self.rng.choice([[host], self.rules.reachable]):
            with contextlib.suppress(FileNotFoundError):
                self.rules.path(each, "").rename(each.disk / name)
                self.say(each, f"mv {self.rules.folders[each]} {name}")
                self.rules.folders[each] = self.rules.renamed[each] = name
        self.up(host)

    def up(self, host, *options):
        options = options or self.rng.choice([(), (), (), ("--build",), ("--pull",)])
        self.command(host, "up", "--all", *options)

    def edit_and_up(self, host):
        self.edit(host)
        self.up(host)

    def crash(self, host):
        if self.rng.random() < 0.5:
            self.edit_source(host, CRASH)
            self.up(host, "--build")
        else:
            self.edit(host, self.rng.choice(EDITABLE[:-1]), CRASH)
            self.up(host)
        if self.rng.random() < 0.7:
            self.rollback(self.rng.choice([host, self.choose_host()]))

    def rollback(self, host):
        self.command(host, "rollback")

    def down(self, host):
        self.command(host, "down", "--all")

    def command(self, host, *words):
        """Run a command, in which a connection may break, and follow some of its hints."""
        while words:
            lost_message = self.rng.randrange(1, 150) if self.rng.random() < 0.15 else None
            result = self.rules.run(host, *words, lost_message=lost_message)
            if not result.status or self.rng.random() < 0.2:
                return
            words = self.follow_hint(host, words, result.output)

    def follow_hint(self, host, words, output):
        """Do as one of the hints says. Return the command to try next, or None if there is no hint."""
        hints = "\n".join(re.findall(r"(?m)^hint: .*", output))
        if "remove it from the placement" in hints and words[0] == "up":
            names = [each.name for each in self.rules.reachable]
            placed = self.rules.placement(host).items()
            self.place(host, {key: sorted({*hosts} & {*names}) or [host.name] for key, hosts in placed})
            return words
        if "copy it here" in hints and (host, "secrets/key") in self.cleaned:
            self.edit(host, "secrets/key")
            return words
        if gone := re.search(r"(host\d): this host's containers mount .* \S*/(\w+) is missing", output):
            other = self.site.hosts[gone[1]]
            shutil.rmtree(other.disk / gone[2], ignore_errors=True)
            self.rules.path(other, "").rename(other.disk / gone[2])
            self.rules.folders[other] = gone[2]
            self.site.restart_containers(other)
            return words
        choices = re.findall(
            r"(?<=add: )-p shop|fetch host\d|(?:--overwrite [\w./]*\w ?)+|--overwrite \.", hints
        )
        if not choices:
            return None
        choice = self.rng.choice(choices).split()
        if choice[0] != "fetch":
            return (*words, *choice)
        fetch = (*choice, *(("-p", "shop") if "-p" in words else ()))
        for _ in range(3):
            result = self.rules.run(host, *fetch)
            if not result.status or not (fetch := self.follow_hint(host, fetch, result.output)):
                break
        return words

    def recover(self, host):
        """Check that refusing everything is not how the rules were kept."""
        if len(self.rules.reachable) < len(self.site.hosts):
            self.outage(host)
        words = ("up", "--all")
        for _ in range(20):
            result = self.rules.run(host, *words)
            if not result.status:
                return
            if "has exited" in result.output or "Dockerfile" in result.output:
                for name, text in self.rules.files(host).items():
                    if text.strip().endswith(CRASH):
                        self.edit(host, name)
                self.edit_source(host)
                words = (*words, "--build")
            else:
                words = self.follow_hint(host, words, result.output)
                self.rules.require(words, "a refusal has no hint to follow")
        self.rules.require(False, "following the hints does not lead to a deployment")


ACTIONS = [User.edit_and_up] * 4 + [User.up, User.edit, User.move, User.rollback] * 3
ACTIONS += [User.rewrite, User.crash, User.outage, User.edit_source] * 2
ACTIONS += [
    User.name_other_image,
    User.move_tag,
    User.publish,
    User.prune,
    User.git_clean,
    User.rename,
    User.down,
]


def make_steps(seed):
    """Return actions with a seed for each, so that any of them can be left out to shorten a failing sequence."""
    rng = random.Random(seed)
    return [(action, rng.getrandbits(32)) for action in (*rng.choices(ACTIONS, k=STEPS), User.recover)]


def play(steps, folder):
    with pytest.MonkeyPatch.context() as monkeypatch, contextlib.closing(Site(folder, monkeypatch)) as site:
        user = User(site)
        for step in steps:
            user.act(*step)


@pytest.mark.seeds(6)
def test_services_get_the_origins_inputs_and_no_edit_is_lost(seed, tmp_path):
    play(make_steps(seed), tmp_path)


def nothing(*_, **__):
    return {}


def merge_blindly(*arguments, plan=fetching._plan_merge):
    return [each._replace(deployed=each.present and each.present.digest) for each in plan(*arguments)]


SAFEGUARDS = {
    "an outdated origin": (revisions.Revisions, "_check_host", nothing, "an edit is"),
    "edits on other hosts": (conflicts, "check_edits", nothing, "an edit is lost"),
    "edits that are left behind": (inputedits, "left_behind", nothing, "an edit is undone or left behind"),
    "deleted secrets": (conflicts, "check_deletions", nothing, "an edit is"),
    "local edits in a fetch": (fetching, "_plan_merge", merge_blindly, "an edit is lost"),
    "recreating for changed files": (inputdigests, "_digest", lambda *_: "0", "a service (sees|has started)"),
    "keeping the image": (imageplan.Distribution, "pinned", lambda *_: None, "a wrong image"),
    "putting tags back": (imageplan.Distribution, "keeps_own_tag", nothing, "a tag"),
    "renamed folders": (renames, "check", nothing, "the containers differ"),
    "no files for a leaving host": (Group, "is_leaving", nothing, "a host without services"),
}


@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.parametrize("safeguard", SAFEGUARDS)
def test_a_rule_is_broken_without_a_safeguard(safeguard, monkeypatch, tmp_path):
    *replacement, symptom = SAFEGUARDS[safeguard]
    monkeypatch.setattr(*replacement)
    for seed in range(1, 200):
        try:
            play(make_steps(seed), tmp_path / str(seed))
        except BrokenRuleError as error:
            if re.match(symptom, str(error)):
                return
    pytest.fail("no sequence broke the rule")
