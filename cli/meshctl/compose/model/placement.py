"""The placement file, which says on which hosts a project's services run."""

import json
import re
import tomllib
from collections.abc import Collection, Iterable, Mapping
from pathlib import Path

import msgspec

from meshctl.errors import Failed, os_error_text
from meshctl.report import closest_match

FILE = "placement.toml"
DESTINATION = re.compile(r"\w[\w.@:/%+\[\]-]*")
EXAMPLE = 'default = "{host}"\n[services]\nSERVICE = "HOST"\nREPLICATED_SERVICE = ["HOST", "HOST"]'


class Placement(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The content of the file."""

    default: str  # the host of every service that ``services`` does not name
    encrypted: bool = False
    per_host: tuple[str, ...] = ()  # the volumes and folders of which each host may have its own
    services: dict[str, str | tuple[str, ...]] = {}
    balance: dict[str, bool | str] = {}  # by service: words for its label meshd.service, or on or off
    ssh: dict[str, str] = {}  # by host: its ssh destination, if that is not its name
    copy: tuple[str, ...] = ()  # the mounts that `up --all` copies, whatever they look like
    data: tuple[str, ...] = ()  # the mounts that stay with their service, whatever they look like

    def hosts(self, service: str) -> frozenset[str]:
        """Return the hosts that run a service."""
        placed = self.services.get(service, self.default)
        return frozenset([placed] if isinstance(placed, str) else placed)

    def all_hosts(self) -> frozenset[str]:
        """Return every host that the file names."""
        return frozenset([self.default]).union(*map(self.hosts, self.services))


def read(path: Path, me: str) -> Placement:
    """Read a placement file. ``me`` is this host's name, for the example in an error. Raises Failed."""
    example = EXAMPLE.format(host=me)
    try:
        document = tomllib.loads(path.read_bytes().decode("utf-8-sig"))
        placement = msgspec.convert(document, Placement)
    except OSError as error:
        what = f"{path} cannot be read: {os_error_text(error)}"
        raise Failed(what, f"write it in this form:\n{example}", unchanged=True) from None
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        why = "it is not UTF-8 text" if isinstance(error, UnicodeError) else str(error).replace("$.", "")
        hint = f"default and the other settings come before [services] and all tables, as in:\n{example}"
        raise Failed(f"{path} is invalid: {why}", hint, unchanged=True) from None
    for service in placement.services:
        if not placement.hosts(service):
            raise Failed(f"{path} gives {service} no host", "name at least one host", unchanged=True)
    for host, destination in placement.ssh.items():
        if not DESTINATION.fullmatch(destination):
            what = f"{path} has an invalid ssh destination for {host}"
            raise Failed(
                what,
                "write [USER@]HOST or ssh://[USER@]HOST:PORT; options belong in ~/.ssh/config",
                unchanged=True,
            )
    return placement


def chooses_clear_text(path: Path) -> bool:
    """Return whether a valid placement file says ``encrypted = false``, rather than nothing."""
    return tomllib.loads(path.read_bytes().decode("utf-8-sig")).get("encrypted") is False


def require_known_names(where: str, kind: str, given: Iterable[str], known: Collection[str]) -> None:
    """Raise Failed if a file or option names an unknown host, service or volume."""
    if unknown := sorted({*given}.difference(known)):
        hint = f"choose from: {format_names(known)}" if known else "remove it"
        if unknown[0] in Placement.__struct_fields__:
            hint = f"move the setting {unknown[0]} to the top of the file"
        elif meant := closest_match(unknown[0], [*known]):
            hint = f"did you mean {meant}?\n{hint}"
        raise Failed(f"{where} names an unknown {kind}: {format_names(unknown)}", hint, unchanged=True)


def services_table_lines(default: str, hosts: Mapping[str, frozenset[str]]) -> list[str]:
    """Write the [services] table that gives each service these hosts."""
    found = ["[services]"]
    for service, on in sorted(hosts.items()):
        if on != {default}:
            key = service if re.fullmatch(r"[\w-]+", service) else json.dumps(service)
            found.append(f"{key} = {json.dumps(sorted(on) if len(on) > 1 else min(on))}")
    return found


def format_names(names: Iterable[str]) -> str:
    """List names in a message."""
    return ", ".join(sorted(names))
