"""A user who edits and deploys the sample project on simulated hosts, and follows meshctl's hints at random."""

import contextlib
import itertools
import json
import random
import re
import shutil

from tests.support.deployrules import (
    BUILT,
    CERTIFICATE,
    COMPOSE,
    EDITABLE,
    PRODUCTION,
    REWRITTEN,
    SECRETS,
    SOURCE,
    Command,
    Rules,
    edits_in,
)
from tests.support.simulateddocker import BROKEN, CRASH, Image, with_tag

FIRST_LINES = {".env": "PASSWORD=", "certs/cert": "-----BEGIN CERTIFICATE-----"}
PRODUCTION_FILES = ("--file", "compose.yaml", "--file", "prod.yaml")
PROJECT_EDITS = (  # each is made in either direction
    ("proxy:1", "proxy:2"),
    ("target: slim", "target: full"),
    ('mail: {image: "mail:1", profiles: [mail]}', "# one service is deleted"),
)
OPTIONS = re.compile(
    r"fetch host\d|(?<=add: )-p shop|(?:--file \S+\.yaml ?)+|--build-here|--no-build|--pull missing|--remove-orphans"
    r"|(?:--(?:overwrite|keep|unset|use-image|keep-image) (?:[\w./:-]*\w|\.) ?)+"
)


class User:
    """Each step is a method that takes a random host."""

    def __init__(self, site):
        self.site = site
        self.rules = Rules(site)
        self.rng = random.Random(0)
        self.numbers = itertools.count(1)
        self.cleaned = {}  # the files that `git clean` has removed, by host and name
        self.exported = {"VERSION": "0", "DOMAIN": "example.org"}
        self.profile = ("--profile", "mail")
        self.name = ()  # the option -p, once a folder has been renamed

    def act(self, action, seed):
        self.rng.seed(seed)
        action(self, self.choose_host())

    def choose_host(self):
        ready = [each for each in self.rules.reachable if self.rules.path(each, "placement.toml").exists()]
        return self.rng.choice(ready or self.rules.reachable[:1])

    def say(self, host, what):
        self.rules.history.append(f"{host}: {what}")

    def start(self, host):
        for name in ("proxy:1", "proxy:2", "auth:1", "mail:1"):
            self.site.registry[name] = Image.make(name)
        for name in EDITABLE:
            self.write(host, name, FIRST_LINES.get(name, ""))
        self.write(host, "compose.yaml", f"# \n{COMPOSE}")
        self.store(host, "prod.yaml", PRODUCTION, in_place=True)
        auth = self.rng.choice(["host1", "host3"])
        self.place(host, services={"web": ["host1", "host2"], "proxy": ["host2"], "auth": [auth]})
        self.edit_source(host)
        self.insist(self.up_command(host, *PRODUCTION_FILES))

    # Files

    def new_edit(self, name):
        word = f"edit{next(self.numbers)}"
        self.rules.edits[word] = name
        return word

    def write(self, host, name, text, *, ending="", in_place=True):
        """Write a file, with a new edit at the end of its first line."""
        first, _, rest = text.partition("\n")
        first += f"-{self.new_edit(name)}{ending}"
        self.store(host, name, f"{first}\n{rest}", in_place=in_place)
        self.say(host, f"{'write' if in_place else 'replace'} {name}: {first}")

    def store(self, host, name, text, *, in_place):
        path = self.rules.path(host, name)
        path.parent.mkdir(parents=True, exist_ok=True)
        if not in_place:
            path.unlink(missing_ok=True)
        path.write_text(text)
        if name in ("certs/key", ".env"):
            path.chmod(0o600)

    def edit(self, host, name=None, ending=""):
        name = name or self.rng.choice(EDITABLE)
        path = self.rules.path(host, name)
        text = path.read_text() if path.is_file() else self.cleaned.get((host, name))
        if text and not path.is_dir():
            self.write(host, name, text, ending=ending, in_place=self.rng.random() < 0.5)

    def renew(self, host):
        for name in CERTIFICATE:
            self.edit(host, name)
        self.up(self.rng.choice([host, self.choose_host()]))

    def rewrite(self, _):
        for host, each in self.rules.containers():
            if each.service == "auth" and each.state == "running" and each.path(REWRITTEN).is_file():
                text = f"{each.path(REWRITTEN).read_text().strip()}-{self.new_edit(REWRITTEN)}"
                each.path(REWRITTEN).write_text(f"{text}\n")
                self.say(host, f"auth rewrites {REWRITTEN}: {text}")

    def checkout(self, host, earlier=None):
        """Restore the ``earlier`` files, or else the version of one file before its last edit."""
        files = self.rules.files(host)
        if earlier is None:
            name = self.rng.choice(sorted(files.keys() & {*EDITABLE}))
            earlier = {name: re.sub(r"(edit\d+!?)-edit\d+!?$", r"\1", files[name])}
        for name in sorted(files.keys() & earlier.keys() & {*EDITABLE}):
            if files[name] != earlier[name]:
                self.store(host, name, earlier[name], in_place=False)
                dropped = edits_in([files[name]]) - edits_in([earlier[name]])
                self.rules.give_up(dropped & self.rules.submitted)  # but not one that was only fetched
                self.say(host, f"git checkout {name}: {earlier[name].strip()}")

    def git_clean(self, host):
        files = self.rules.files(host)
        ignored = self.rng.choice([(), SECRETS])
        self.cleaned |= {(host, name): files[name] for name in ignored if name in files}
        for name in (*ignored, "compose.override.yml"):
            with contextlib.suppress(FileNotFoundError, IsADirectoryError):
                self.rules.path(host, name).unlink()
        self.say(host, f"git clean{' -x' if ignored else ''}")

    def edit_project(self, host):
        text = self.rules.files(host)["compose.yaml"]
        old, new = sorted(self.rng.choice(PROJECT_EDITS), key=text.find, reverse=True)
        self.say(host, f"change {old} to {new}")
        self.write(host, "compose.yaml", text.replace(old, new))
        self.up(host)

    def place(self, host, **changes):
        path = self.rules.path(host, "placement.toml")
        first = path.read_text().partition("\n")[0] if path.exists() else "# "
        placement = (self.rules.placement(host) if path.exists() else {"copy": []}) | changes
        services = placement["services"]
        lines = [first, f'default = "{services["auth"][0]}"', f"copy = {json.dumps(placement['copy'])}"]
        lines += ["[services]", *(f"{name} = {json.dumps(hosts)}" for name, hosts in services.items())]
        self.say(host, f"place {changes}")
        self.write(host, "placement.toml", "\n".join(lines))

    def move(self, host):
        services = self.rules.placement(host)["services"]
        service = self.rng.choice([*services])
        names = [each.name for each in self.rules.reachable]
        services[service] = self.rng.sample(names, self.rng.choice([1, 2]) if service == "web" else 1)
        self.place(host, services=services)
        self.up(host)

    def rename(self, host):
        name = f"store{next(self.numbers)}"
        for each in self.rng.choice([[host], self.rules.reachable]):
            with contextlib.suppress(FileNotFoundError):
                self.rules.path(each, "").rename(each.disk / name)
                self.say(each, f"mv {self.rules.folders[each]} {name}")
                self.rules.folders[each] = self.rules.renamed[each] = name
        text = self.rules.files(host)["compose.yaml"]
        is_recognisable = any(text == each.files["compose.yaml"] for each in self.rules.releases)
        self.name = () if is_recognisable else ("-p", "shop")
        self.up(host)
        self.name = ("-p", "shop")

    # Images

    def edit_source(self, host, ending=""):
        self.store(host, SOURCE, f"code{next(self.numbers)}{ending}", in_place=True)
        self.say(host, f"write {SOURCE}: {self.rules.path(host, SOURCE).read_text()}")

    def build_or_pull(self, host):
        """Move one of a host's tags. A build is often of an earlier version, which the cache has."""
        name = self.rng.choice([BUILT, "auth:1", "auth:1", "proxy:1"])
        docker = host.docker
        former = docker.tags.get(with_tag(name))
        if name == "proxy:1" and docker.can_pull:
            self.publish(host, name)
            docker.pull(name)
        else:
            docker.build_cache[f"own {name} 0"] = Image(f"own {name} 0", created=0)  # from before the project
            docker.build(f"own {name} {self.rng.randrange(3)}", name)
        self.say(host, f"docker build or pull {name}: {docker.find(name).content}")
        if not former or former.content != docker.find(name).content:
            self.rules.new_tags.add((host, name))
        self.rules.own_tags[host, name] = docker.find(name)
        self.up(
            self.rng.choice([host, host, self.choose_host()]),
            *self.rng.choice([(), ("--build",), ("--no-build",)]),
        )

    def publish(self, _, name=None):
        name = name or self.rng.choice([*self.site.registry])
        self.site.registry[name] = Image.make(f"release{next(self.numbers)}")
        self.say("registry", f"{name} is {self.site.registry[name].content}")

    def registry_outage(self, host):
        everyone = [*self.site.hosts.values()]
        self.open_registry(self.rng.choice([[], [], [host], [self.rng.choice(everyone)], everyone]))
        self.up(host, "--pull")

    def open_registry(self, hosts):
        for each in self.site.hosts.values():
            each.docker.can_pull = each in hosts
        self.say("registry", f"answers {hosts}")

    def prune(self, host):
        host.docker.prune()
        self.say(host, "docker image prune")

    # Hosts

    def outage(self, host):
        """Shut a host down, or let the one that is down return."""
        if down := [each for each in self.site.hosts.values() if not each.is_up]:
            down[0].is_up = True
            self.site.restart_containers(down[0])
            self.say(down[0], "boots")
        else:
            host.is_up = False
            self.say(host, "is down")

    # Commands

    def up_command(self, host, *options):
        return Command(host, ("up", "--all", *self.name, *self.profile, *options), {**self.exported})

    def up(self, host, *options):
        options = options or self.rng.choice([(), (), ("--no-build",), ("--build",), ("--pull",)])
        return self.attempt(self.up_command(host, *options))

    def edit_and_up(self, host):
        self.edit(host)
        self.up(host)

    def export(self, host):
        """Deploy with a changed variable, or from a shell that lacks one."""
        if self.rng.random() < 0.5:
            self.exported["VERSION"] = str(next(self.numbers))
            self.up(host)
        else:
            command = self.up_command(host)
            command.exported.pop(self.rng.choice(["VERSION", "VERSION", "DOMAIN"]), None)
            self.attempt(command)

    def change_options(self, host):
        if self.rng.random() < 0.5:
            self.profile = () if self.profile else ("--profile", "mail")
            self.up(host)
        else:
            self.store(host, "prod.yaml", PRODUCTION, in_place=True)
            self.up(host, *self.rng.choice([PRODUCTION_FILES, PRODUCTION_FILES[:2]]))

    def crash(self, host):
        """Deploy a release that does not build or start, often as `up --all || rollback` does."""
        if self.rng.random() < 0.6:
            self.edit_source(host, self.rng.choice([CRASH, BROKEN]))
            is_deployed = self.up(host)
        else:
            self.edit(host, self.rng.choice(EDITABLE[:-1]), CRASH)
            is_deployed = self.up(host)
        if not is_deployed and self.rng.random() < 0.8:
            self.roll_back(self.rng.choice([host, self.choose_host()]))

    def rollback(self, host):
        numbers = [each.number for each in self.rules.releases if each.number][-3:]
        self.roll_back(host, *self.rng.choice([(), *zip(numbers), (str(self.rng.randrange(1, 9)),)]))

    def roll_back(self, host, *number):
        command = Command(host, ("rollback", *self.name, *number), {})
        if (done := self.attempt(command)) and self.rng.random() < 0.3:
            self.rules.repeat(done)

    def down(self, host):
        self.attempt(Command(host, ("down", "--all", *self.name, *self.profile), self.exported))

    def attempt(self, command):
        """Run a command, in which a connection may break, and follow some hints. Return it if it succeeds."""
        for _ in range(10):
            lost_message = self.rng.randrange(1, 150) if self.rng.random() < 0.15 else None
            result = self.rules.run(command, lost_message)
            if not result.status:
                return command
            files = self.rules.files(command.origin)
            if self.rng.random() < 0.15 or not (command := self.follow_hint(command, result.output)):
                break
            if self.rng.random() < 0.3:
                self.checkout(command.origin, files)  # as a pipeline does, even after a fetch
        return None

    def follow_hint(self, command, output):
        """Do as one of the hints says. Return the command to try next, or None if there is no hint."""
        host = command.origin
        hints = "\n".join(re.findall(r"(?m)^hint: .*", output))
        if "remove it from the placement" in hints and command.words[0] == "up":
            names = {each.name for each in self.rules.reachable}
            placed = self.rules.placement(host)["services"].items()
            self.place(host, services={key: sorted({*hosts} & names) or [host.name] for key, hosts in placed})
            return command
        if line := re.search(r"copy = (\[.*\])", hints):
            self.place(host, copy=json.loads(line[1]))
            return command
        if "hint: export " in hints and self.rng.random() < 0.5:
            return command._replace(exported={**self.exported})
        if "run the command without --no-build" in hints:
            return self.up_command(host)
        if "has the source code" in hints and self.rng.random() < 0.5:
            self.edit_source(host)
            return command
        if lacking := re.search(r"lacks the files of \./([\w./]*\w)", output):
            if not self.rules.path(host, lacking[1]).is_file():
                self.rules.give_up(self.rules.edits_of(lacking[1]))
                self.write(host, lacking[1], "")
            return command
        if gone := re.search(r"(host\d): this host's containers mount .* \S*/(\w+) is missing", output):
            other = self.site.hosts[gone[1]]
            shutil.rmtree(other.disk / gone[2], ignore_errors=True)
            self.rules.path(other, "").rename(other.disk / gone[2])
            self.rules.folders[other] = gone[2]
            self.site.restart_containers(other)
            return command
        if not (choices := OPTIONS.findall(hints)):
            return None
        choice = self.rng.choice(choices).split()
        if choice == ["--no-build"]:
            command = command.without("--build", "--build-here")
        if choice[0] != "fetch":
            return command.plus(*choice)
        fetch = command._replace(words=(*choice, *(("-p", "shop") if "-p" in command.words else ())))
        for _ in range(3):
            result = self.rules.run(fetch)
            if not result.status or not (fetch := self.follow_hint(fetch, result.output)):
                break
        return command

    def insist(self, command):
        """Repair the project and follow the hints until a deployment succeeds."""
        host = command.origin
        for _ in range(20):
            result = self.rules.run(command)
            if not result.status:
                return command
            if "has exited" in result.output or "Dockerfile" in result.output:
                for name, text in self.rules.files(host).items():
                    if text.strip().endswith(CRASH):
                        self.edit(host, name)
                self.edit_source(host)
                command = self.up_command(host)
            else:
                command = self.follow_hint(command, result.output)
                self.rules.require(command, "a refusal has no hint to follow")
        return self.rules.require(False, "following the hints does not lead to a deployment")

    def recover(self, host):
        """Check that refusing everything is not how the rules were kept."""
        if len(self.rules.reachable) < len(self.site.hosts):
            self.outage(host)
        self.open_registry([*self.site.hosts.values()])
        options = () if self.insist(self.up_command(host)).builds else ("--no-build",)
        result = self.rules.repeat(self.up_command(host, *options))
        self.rules.require(not result.status, "an unchanged up is refused")
