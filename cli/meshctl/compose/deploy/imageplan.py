"""Decides which image each service gets, and which hosts build, pull or receive it. No I/O.

A service with `build` gets the image that the origin builds. Any other keeps its image until the user asks
for another. If its tag has moved on the origin, the user must choose.
"""

from collections.abc import Iterator, Mapping, Set
from typing import Literal, NamedTuple

from meshctl.compose.model.placement import format_names
from meshctl.compose.model.plan import UpOptions
from meshctl.compose.model.project import Project
from meshctl.compose.model.revision import Tag
from meshctl.errors import Failed
from meshctl.listing import Record

UNCHANGED = "no container was changed"
BUILD = "to build it, run the command without --no-build, --keep-image and --use-image"
NO_BUILD = "to deploy without building, add: --no-build"
RESTORE = "restore the former files and image yourself, and run meshctl compose up --all"


class Image(NamedTuple):
    """One host's copy of an image."""

    digest: str  # of the layers and settings; Docker's own id depends on the host's image store
    architecture: str
    is_local: bool  # whether it is known to have been built or loaded, and not pulled
    id: str = ""  # Docker's own id on this host
    is_from_compose: bool = False  # whether Compose has built it


class Inventory(NamedTuple):
    """A host's images, by their names in the project."""

    architecture: str
    images: dict[str, Image]
    buildable: list[str]  # the services whose Dockerfile the host has
    running: Mapping[str, list[Image]] = {}  # by service: its containers' images, unless it names another now


class Policy(NamedTuple):
    """The ways in which a service gets its image."""

    may_build: bool
    must_build: bool
    may_pull: bool
    must_pull: bool

    @classmethod
    def of(cls, image: str, config: Record, options: UpOptions) -> "Policy":
        """Combine a service's configuration with the command's options."""
        own = config.get("pull_policy", "")
        is_periodic = options.all_hosts and own.startswith(("daily", "weekly", "every_"))
        pull = options.pull or ("always" if is_periodic else own)
        is_used, is_kept = image in options.use_image, image in options.keep_image
        build = options.build or own == "build" or (options.all_hosts and not is_used)
        may_build = "build" in config
        must_build = may_build and build and not (options.no_build or is_kept)
        may_pull = "image" in config and own != "never" and pull not in ("never", "build")
        must_pull = may_pull and pull == "always" and not (must_build or is_used or is_kept)
        return cls(may_build, must_build, may_pull, must_pull)


class Request(NamedTuple):
    """What the user asks for, and what the hosts remember."""

    options: UpOptions
    recorded: Mapping[str, Mapping[str, str]] = {}  # the latest revision's images, or a rollback's
    is_binding: bool = False  # whether they count for more than the containers, as after a failure
    is_rollback: bool = False
    behind: Set[str] = frozenset()  # the hosts that lack the latest revision
    known: Set[str] = frozenset()  # the digests of all revisions' images
    seen: Mapping[str, Tag] = {}  # the origin's tags, by name
    builders: Set[str] = frozenset()  # the hosts whose source code may be running


class Need(NamedTuple):
    """An image, and the hosts that will run it."""

    image: str
    platform: str
    service: str  # the one whose policy applies
    policy: Policy
    hosts: list[str]
    users: dict[str, list[str]]  # the hosts of each service whose containers run it, unlike its hooks


class Step(NamedTuple):
    """One host's way to get an image."""

    host: str
    action: Literal["build", "pull", "receive"]
    need: Need
    source: str = ""  # the host that sends the image

    def __str__(self) -> str:
        """Describe the step for --dry-run."""
        return f"{self.action} image {self.need.image}" + (f" from {self.source}" if self.source else "")


def list_needs(project: Project, services: Mapping[str, list[str]], options: UpOptions) -> list[Need]:
    """Return the images of the ``services`` that each host will run, and of their hooks and image volumes."""
    needs: dict[tuple[str, str], Need] = {}
    for name in project.services:
        hosts = sorted(host for host in services if name in services[host])
        for service, image, config in image_sources(project, name) if hosts else ():
            policy = Policy.of(image, config, options)
            key = (image, config.get("platform", ""))
            need = needs.get(key, Need(*key, service, policy, [], {}))
            if policy > need.policy:  # a service that builds the image comes first
                need = need._replace(service=service, policy=policy)
            users = need.users | ({name: hosts} if image == project.image(name) else {})
            needs[key] = need._replace(hosts=sorted({*need.hosts, *hosts}), users=users)
    return [*needs.values()]


def image_sources(project: Project, name: str) -> Iterator[tuple[str, str, Record]]:
    """Yield each image that a service needs, between the service and the settings that provide it."""
    config = project.services[name]
    yield name, project.image(name), config
    for image in project.extra_images(name):
        owners = [each for each in project.services if project.image(each) == image]
        if builder := next((each for each in owners if "build" in project.services[each]), None):
            yield builder, image, project.services[builder]
        else:
            policy = config.get("pull_policy", "missing").replace("build", "missing")
            yield name, image, {"image": image, "pull_policy": policy}


class Distribution:
    """The hosts' copies of one image."""

    def __init__(
        self, need: Need, origin: str, inventories: Mapping[str, Inventory], request: Request
    ) -> None:
        self.need = need
        self.origin = origin
        self.request = request
        self.is_used = need.image in request.options.use_image
        self.is_kept = need.image in request.options.keep_image
        self.has_context = need.service in inventories[origin].buildable
        self.architectures: dict[str, str] = {}  # the one that each host needs
        self.copies: dict[str, Image] = {}  # the image to which the name leads on each host
        self.running: dict[str, list[Image]] = {}  # by host
        self.stock: dict[str, dict[str, Image]] = {}  # by host and digest, under any name
        fixed = need.platform.removeprefix("linux").strip("/").partition("/")[0]
        for host, inventory in inventories.items():
            self.architectures[host] = _docker_architecture(fixed or inventory.architecture)
            copy = inventory.images.get(need.image)
            if copy and (not fixed or copy.architecture == self.architectures[host]):
                self.copies[host] = copy
            self.running[host] = [each for name in need.users for each in inventory.running.get(name, ())]
            self.stock[host] = {
                each.digest: each for each in (*inventory.images.values(), *self.running[host])
            }

    def steps(self) -> Iterator[Step]:
        """Yield the steps that give each host the image. Raises Failed."""
        need = self.need
        policy = need.policy
        self._check_request()
        free = [host for host in need.hosts if not self._find(self.pinned(host))]
        if self.request.is_rollback and any(map(self.pinned, free)):
            raise self.lost()
        alike = [host for host in free if self.is_like_origin(host)]
        if policy.must_build and alike:
            yield Step(self.origin, "build", need)
        for host in need.hosts:
            if policy.must_build and host in alike:
                if host != self.origin:
                    yield Step(host, "receive", need, self.origin)
            elif host in free and (policy.must_pull or (policy.may_pull and self._prefers_pull(host))):
                yield Step(host, "pull", need)
            elif source := self.source_for(host):
                yield Step(host, "receive", need, source)
            elif self.lacks(host):
                raise self.refusal(host)

    def _check_request(self) -> None:
        """Raise Failed if the command would leave a host without the image that it asks for."""
        need = self.need
        policy = need.policy
        others = [host for host in need.hosts if not self.is_like_origin(host)]
        if policy.must_build and others != need.hosts and not self.has_context:
            raise Failed(
                f"{self.origin} lacks the Dockerfile to build the image of {need.service}; {UNCHANGED}",
                f"run the command on the host that has the source code\n{NO_BUILD}",
            )
        if self.is_used:
            if others != need.hosts and self.origin not in self.copies and not policy.must_build:
                raise Failed(
                    f"{self.origin} has no image {need.image}; {UNCHANGED}", "pull, load or build it"
                )
        elif others and (policy.must_build or self._is_made_by_hand()) and not self.request.is_rollback:
            raise Failed(
                f"{self.origin} cannot build {need.image} for {format_names(others)}, "
                f"whose architecture differs; {UNCHANGED}",
                f"build or pull the new version there, and add: --use-image {need.image}\n"
                f"to keep the running one, add: --keep-image {need.image}",
            )

    def _has_moved(self) -> bool:
        """Return whether the origin's tag leads to an image that no deployment has taken or passed over."""
        if not (own := self.copies.get(self.origin)):
            return False
        if self.need.image in self.request.seen:
            return own.digest != self.request.seen[self.need.image].digest
        return own.is_local or own.digest not in self.request.known

    def is_declined(self) -> bool:
        """Return whether the user has chosen not to deploy the origin's image."""
        declined = Tag(self.copies[self.origin].digest, is_declined=True)
        return (
            self.is_kept or self.need.policy.must_pull or self.request.seen.get(self.need.image) == declined
        )

    def _is_made_by_hand(self) -> bool:
        """Return whether --build deploys the origin's image as it is."""
        if not (self.request.options.build and self._has_moved()) or self.is_kept:
            return False
        own = self.copies[self.origin]
        # If no deployment has seen the tag, nothing says that its image is new, and ``check`` refuses it.
        is_running = own.digest in self._running_digests(self.origin)
        return own.is_local and (self.need.image in self.request.seen or is_running)

    def _prefers_pull(self, host: str) -> bool:
        best = self.choice(host)
        return host not in self.copies and not (best and (self.need.policy.may_build or best.is_local))

    def is_like_origin(self, host: str) -> bool:
        """Return whether a host can run an image that the origin builds or pulls."""
        return self.architectures[host] == self.architectures[self.origin]

    def lacks(self, host: str) -> bool:
        """Return whether a host neither has the image nor can receive it."""
        return not self.choice(host)

    def pinned(self, host: str) -> str | None:
        """Return the digest that a host must keep, or None if the name decides."""
        request = self.request
        policy = self.need.policy
        recorded = request.recorded.get(self.need.image, {}).get(self.architectures[host])
        if request.is_rollback and recorded:
            return recorded
        if policy.must_build or policy.must_pull or "@" in self.need.image:
            return None
        if self.is_used or self._is_made_by_hand():
            return self.copies[self.origin].digest if self.is_like_origin(host) else None
        running = self._running_digests(host)
        if len(running) == 1 and not (recorded and request.is_binding):
            return running.pop()  # the user may have changed it on its own host
        return recorded

    def _running_digests(self, host: str) -> set[str]:
        return {
            each.digest
            for name in self.running.keys() - self.request.behind
            for each in self.running[name]
            if self.architectures[name] == self.architectures[host]
        }

    def _find(self, digest: str | None) -> Image | None:
        return (
            next((each[digest] for each in self.stock.values() if digest in each), None) if digest else None
        )

    def choice(self, host: str, fresh: Set[str] = frozenset()) -> Image | None:
        """Return the image that a host will run. ``fresh`` hosts have just built or pulled theirs."""
        policy = self.need.policy
        if kept := self._find(self.pinned(host)):
            return kept
        if policy.must_build and self.origin in fresh and self.is_like_origin(host):
            return self.copies.get(self.origin)
        is_asked = policy.must_build or policy.must_pull or self.is_used
        if "@" in self.need.image:  # `docker save` drops a pinned digest
            return self.copies.get(host)
        if host in self.copies and len(self._running_digests(host)) > 1 and not is_asked:
            # No revision says which of the images is right.
            return next(iter(self.running[host]), self.copies[host])

        def rank(name: str) -> tuple[bool, ...]:
            is_decisive = name in fresh and (policy.may_build or is_asked)
            return is_decisive, name == self.origin, name in fresh, name in self.need.hosts, name == host

        holders = [
            name
            for name, each in self.copies.items()
            if name == host or each.architecture == self.architectures[host]
        ]
        return self.copies[max(holders, key=rank)] if holders else None

    def source_for(self, host: str, fresh: Set[str] = frozenset()) -> str | None:
        """Return the host from which a host must receive the image."""
        chosen = self.choice(host, fresh)
        holders = [name for name in self.stock if chosen and chosen.digest in self.stock[name]]
        if host in holders:
            return None
        return self.origin if self.origin in holders else min(holders, default=None)

    def keeps_own_tag(self, host: str, chosen: Image) -> bool:
        """Return whether a host's tag leads to another image that its user or another project may need."""
        own = self.copies.get(host)
        if not own or own.digest == chosen.digest or own.digest in self.request.known:
            return False
        if self.need.image in self.request.recorded or self.is_kept or not own.is_local:
            return True
        # The first revision replaces the image that the project has built or run here until now.
        return not (own.is_from_compose or own in self.running[host])

    def lost(self) -> Failed:
        """Return the error for a revision's image that no host has any more."""
        what = f"no host has the image {self.need.image} that {self.need.service} ran; {UNCHANGED}"
        if self.request.is_rollback:
            return Failed(what, RESTORE)
        hint = "to accept the image that now has this name, add --pull missing"
        return Failed(what, BUILD if self.need.policy.may_build else hint)

    def refusal(self, host: str) -> Failed:
        """Return the error for a host that cannot get the image."""
        image = f"the image {self.need.image} of {self.need.service}"
        if not self.need.policy.may_build:
            what = f"{host} lacks {image}, and can neither pull it nor get it from another host"
            hint = f"check its name and root's `docker login`, or pull, load or build it on {host}"
        elif self.is_like_origin(host):
            what = f"no host has {image}"
            hint = RESTORE if self.request.is_rollback else BUILD
        else:
            what = (
                f"{host} needs {image} for {self.architectures[host]}, "
                f"but {self.origin} builds for {self.architectures[self.origin]}"
            )
            hint = f"build or load it on {host}, or push it to a registry, or set the service's `platform`"
        return Failed(f"{what}; {UNCHANGED}", hint)

    def check(self, final: Mapping[str, Image]) -> None:
        """Raise Failed if the hosts' ``final`` images differ from each other, or from the origin's."""
        need = self.need
        request = self.request
        if "@" in need.image:  # a digest may cover several variants
            return
        own = self.copies.get(self.origin)
        update = BUILD if need.policy.may_build else "to pull it again for all hosts, add: --pull"
        use = f"to deploy the image on {self.origin}, add: --use-image {need.image}"
        kinds = {(self.architectures[host], each.digest) for host, each in final.items()}
        if len(kinds) > len(dict(kinds)):
            what = f"{format_names(final)} have different images named {need.image}; {UNCHANGED}"
            raise Failed(what, RESTORE if request.is_rollback else f"{update}\n{use}")
        architecture = self.architectures[self.origin]
        chosen = dict(kinds).get(architecture)
        if not own or chosen in (None, own.digest) or request.is_rollback or self.is_declined():
            return
        # A tag that has not moved is merely outdated, if a revision has replaced its image.
        is_recorded = chosen == request.recorded.get(need.image, {}).get(architecture)
        if self._has_moved() or not is_recorded or (request.options.build and own.is_local):
            raise Failed(
                f"{self.origin} has another {need.image} than the one that {need.service} runs; {UNCHANGED}",
                f"{use}\nto keep the running one, add: --keep-image {need.image}",
            )


def _docker_architecture(machine: str) -> str:
    names = {"x86_64": "amd64", "aarch64": "arm64", "armv6l": "arm", "armv7l": "arm", "i686": "386"}
    return names.get(machine, machine)
