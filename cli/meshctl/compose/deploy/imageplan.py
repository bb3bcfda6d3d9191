"""Decides which hosts build, pull or receive an image. No I/O."""

from collections.abc import Iterator, Mapping, Set
from typing import Literal, NamedTuple

from meshctl.compose.model.placement import format_names
from meshctl.compose.model.project import Project
from meshctl.errors import Failed
from meshctl.listing import Record

UNCHANGED = "no container was changed"


class Image(NamedTuple):
    """One host's copy of an image."""

    digest: str  # of the layers and settings; Docker's own id depends on the host's image store
    architecture: str
    created: float
    is_local: bool  # whether it is known to have been built or loaded, and not pulled
    is_used: bool  # whether the host has a container of one of the image's services


class Inventory(NamedTuple):
    """A host's images, by their names in the project."""

    architecture: str
    images: dict[str, Image]
    buildable: list[str]  # the services whose Dockerfile the host has


class Policy(NamedTuple):
    """The ways in which a service gets its image."""

    may_build: bool
    must_build: bool
    may_pull: bool
    must_pull: bool

    @classmethod
    def of(cls, config: Record, *, build: bool, pull: str | None) -> "Policy":
        """Combine a service's configuration with the options --build and --pull."""
        own = config.get("pull_policy")
        may_build = "build" in config
        must_build = may_build and (build or own == "build")
        may_pull = "image" in config and (pull or own) not in ("never", "build")
        must_pull = may_pull and not must_build and (pull or own) == "always"
        return cls(may_build, must_build, may_pull, must_pull)


class Need(NamedTuple):
    """An image, and the hosts that will run it."""

    image: str
    platform: str
    service: str  # the one whose policy applies
    policy: Policy
    hosts: list[str]


class Step(NamedTuple):
    """One host's way to get an image."""

    host: str
    action: Literal["build", "pull or build", "pull", "receive"]
    need: Need
    source: str = ""  # the host that sends the image

    def __str__(self) -> str:
        """Describe the step for --dry-run."""
        return f"{self.action} image {self.need.image}" + (f" from {self.source}" if self.source else "")


def list_needs(
    project: Project, services: Mapping[str, list[str]], *, build: bool, pull: str | None
) -> list[Need]:
    """Return the images of the ``services`` that each host will run."""
    users: dict[tuple[str, str], dict[str, Policy]] = {}
    for name, config in project.services.items():
        if any(name in each for each in services.values()):
            policies = users.setdefault((project.image(name), config.get("platform", "")), {})
            is_periodic = config.get("pull_policy", "").startswith(("daily", "weekly", "every_"))
            policies[name] = Policy.of(
                config, build=build, pull="always" if is_periodic and not pull else pull
            )
    needs = []
    for (image, platform), policies in users.items():
        service = max(policies, key=policies.__getitem__)  # a service that builds the image comes first
        hosts = sorted(host for host in services if policies.keys() & services[host])
        needs.append(Need(image, platform, service, policies[service], hosts))
    return sorted(needs, key=lambda each: not each.policy.may_build)


class Distribution:
    """The hosts' copies of one image."""

    def __init__(self, need: Need, origin: str, inventories: Mapping[str, Inventory]) -> None:
        self.need = need
        self.origin = origin
        self.has_context = need.service in inventories[origin].buildable
        self.architectures: dict[str, str] = {}  # the one that each host needs
        self.copies: dict[str, Image] = {}
        fixed = need.platform.removeprefix("linux").strip("/").partition("/")[0]
        for host, inventory in inventories.items():
            self.architectures[host] = _docker_architecture(fixed or inventory.architecture)
            copy = inventory.images.get(need.image)
            if copy and (not fixed or copy.architecture == self.architectures[host]):
                self.copies[host] = copy

    def steps(self) -> Iterator[Step]:
        """Yield the steps that give each host the image. Raises Failed."""
        need = self.need
        policy = need.policy
        alike = [host for host in need.hosts if self.is_like_origin(host)]
        is_building = policy.may_build and any(policy.must_build or self.lacks(host) for host in alike)
        if is_building:
            pulls_first = policy.may_pull and not policy.must_build
            if not pulls_first and not self.has_context:
                raise self.refusal(self.origin)
            yield Step(self.origin, "pull or build" if pulls_first else "build", need)
        for host in need.hosts:
            source = self.source_for(host)
            if is_building and host in alike:
                if host != self.origin:
                    yield Step(host, "receive", need, self.origin)
            elif policy.must_pull or (policy.may_pull and self._prefers_pull(host, source)):
                yield Step(host, "pull", need)
            elif source:
                yield Step(host, "receive", need, source)
            elif host not in self.copies:
                raise self.refusal(host)

    def _prefers_pull(self, host: str, source: str | None) -> bool:
        is_own_image = source and (self.need.policy.may_build or self.copies[source].is_local)
        return host not in self.copies and not is_own_image

    def is_like_origin(self, host: str) -> bool:
        """Return whether a host can run an image that the origin builds or pulls."""
        return self.architectures[host] == self.architectures[self.origin]

    def lacks(self, host: str) -> bool:
        """Return whether a host neither has the image nor can receive it."""
        return host not in self.copies and not self.source_for(host)

    def source_for(self, host: str, fresh: Set[str] = frozenset()) -> str | None:
        """Return the host whose copy a host should receive. ``fresh`` hosts have just built or pulled it."""
        policy = self.need.policy
        decisive = fresh if policy.may_build or policy.must_pull else frozenset()

        def rank(name: str) -> tuple[bool, bool, float, bool, bool]:
            copy = self.copies[name]
            is_involved = name in (self.origin, *self.need.hosts) or copy.is_used
            return name in decisive, is_involved, copy.created, copy.is_used, name == self.origin

        holders = [
            name for name, each in self.copies.items() if each.architecture == self.architectures[host]
        ]
        if not holders or host in decisive or "@" in self.need.image:  # `docker save` drops a pinned digest
            return None
        source = max(holders, key=rank)
        best = self.copies[source]
        if (own := self.copies.get(host)) is None:
            return source
        if own.digest == best.digest:
            return None
        if policy.may_build or source in decisive:
            return source
        # Without --pull, a newer image from a registry replaces nothing: it might restart a database.
        is_ahead_of_registry = host in fresh and best.created > own.created
        is_made_by_hand = source == self.origin and (best.is_local or own.is_local or is_ahead_of_registry)
        return source if is_made_by_hand else None

    def refusal(self, host: str) -> Failed:
        """Return the error for a host that cannot get the image."""
        image = f"the image {self.need.image} of {self.need.service}"
        if not self.need.policy.may_build:
            what = f"{host} lacks {image}, and can neither pull it nor get it from another host"
            hint = f"check its name and root's `docker login`, or pull, load or build it on {host}"
        elif self.is_like_origin(host):
            what = f"{self.origin} lacks the Dockerfile to build {image}"
            hint = "run the command on the host that has the source code"
        else:
            what = (
                f"{host} needs {image} for {self.architectures[host]}, "
                f"but {self.origin} builds for {self.architectures[self.origin]}"
            )
            hint = f"build or load it on {host}, or push it to a registry, or set the service's `platform`"
        return Failed(f"{what}; {UNCHANGED}", hint)

    def warnings(self, fresh: Set[str] = frozenset()) -> Iterator[str]:
        """Yield warnings about the images that the hosts will run after all transfers."""
        need = self.need
        final = {host: self.copies[self.source_for(host, fresh) or host] for host in need.hosts}
        alike = {host: copy for host, copy in final.items() if self.is_like_origin(host)}
        own = self.copies.get(self.origin)
        if need.policy.must_build and (others := final.keys() - alike):
            yield (
                f"{need.image} may be outdated on {format_names(others)}: "
                f"{self.origin} builds for another architecture, so build or pull it there"
            )
        digests = {each.digest for each in final.values()}
        architectures = {each.architecture for each in final.values()}
        remedy = "add --pull, or give the right image a new tag"
        if need.policy.may_build:
            remedy = "to deploy this folder's source code, add --build"
        if len(digests) > len(architectures):
            yield f"{format_names(final)} have different images named {need.image}; {remedy}"
        elif own and alike and own.digest not in digests:
            if all(own.created > each.created for each in alike.values()):
                yield f"{self.origin} has a newer {need.image}, which is not used; {remedy}"
            elif need.policy.may_build or own.is_local:
                yield f"{need.image} on {self.origin} is outdated, and is not used; {remedy}"


def _docker_architecture(machine: str) -> str:
    names = {"x86_64": "amd64", "aarch64": "arm64", "armv6l": "arm", "armv7l": "arm", "i686": "386"}
    return names.get(machine, machine)
