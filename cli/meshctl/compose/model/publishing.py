"""Chooses the hosts and addresses on which a load-balanced service publishes its ports. No I/O.

The ports open on the service's own hosts, and on the entry hosts that ``publish-on=`` names. Where the files
are silent, and the default would close a port that is open now, `up` asks and `rollback` keeps it open.
"""

import re
from collections.abc import Iterator
from dataclasses import dataclass
from typing import NamedTuple

from meshctl.compose.model.data import refusal
from meshctl.compose.model.placement import format_names, require_known_names
from meshctl.compose.model.survey import Survey
from meshctl.report import warn

KEY = "publish-on="
ALL_HOSTS, NO_OTHERS = "*", "replicas"
_ENTRY = re.compile(r"(?:(\[.*\](?:/\d+)?|\d+\.[\d./]+):)?(([\d-]+)[\d:-]*(?:/(\w+))?)(?:@(.+))?")


class Entry(NamedTuple):
    """A value of ``publish=``."""

    address: str  # "" for all addresses
    mapping: str  # such as "8080:80/tcp"
    port: str  # such as "8080/tcp"
    hosts: frozenset[str]  # names, or ALL_HOSTS; empty if the value is silent

    @classmethod
    def parse(cls, text: str) -> "Entry | None":
        """Parse a value. The daemon reports those that are invalid."""
        if not (found := _ENTRY.fullmatch(text)):
            return None
        hosts = frozenset(found[5].split(",") if found[5] else ())
        return cls(found[1] or "", found[2], f"{found[3]}/{(found[4] or 'tcp').lower()}", hosts)

    @property
    def named(self) -> frozenset[str]:
        """The hosts to which the port is limited; empty if it is not."""
        return self.hosts - {ALL_HOSTS}

    def needs_hosts(self, words: list[str]) -> bool:
        """Return whether the port names no hosts, and is not on a LAN address, which any host may hold."""
        return not self.hosts and f"lan-address={self.address.strip('[]')}" not in words

    def __str__(self) -> str:
        address = f"{self.address}:" if self.address else ""
        return address + self.mapping + (f"@{','.join(sorted(self.hosts))}" if self.hosts else "")


def named_hosts(label: str) -> set[str]:
    """Return the hosts that a label's ports name."""
    return {host for names in re.findall(r"publish=\S+@([^\s*]+)", label) for host in names.split(",")}


@dataclass(frozen=True)
class Publisher:
    """Completes the ``publish=`` words of one service's label."""

    service: str
    hosts: frozenset[str]  # those of the placement
    survey: Survey
    published: list[str]  # what the running service publishes
    all_hosts: bool
    is_rollback: bool

    def complete(self, label: str) -> str:
        """Return the label with addresses and hosts, and without ``publish-on=``. Raises Failed."""
        words = label.split()
        chosen = {host for word in words if word.startswith(KEY) for host in word[len(KEY) :].split(",")}
        require_known_names(
            f"{KEY} of {self.service}", "host", chosen - {ALL_HOSTS, NO_OTHERS}, self.survey.hosts
        )
        if chosen and not any(word.startswith("publish=") for word in words):
            raise refusal(f"{self.service} has no port that {KEY} could apply to", "remove it from [balance]")
        found = []
        for word in words:
            key, _, value = word.partition("=")
            if key == "publish" and (entry := Entry.parse(value)):
                now = [each for each in map(Entry.parse, self.published) if each and each.port == entry.port]
                if entry.needs_hosts(words):
                    entry = entry._replace(hosts=self._hosts(entry, chosen, now))
                addresses = [entry.address] if entry.address else self._default_addresses(entry, now)
                found += [f"publish={entry._replace(address=each)}" for each in addresses]
            elif not word.startswith(KEY):
                found.append(word)
        return " ".join(found)

    def _hosts(self, entry: Entry, chosen: set[str], now: list[Entry]) -> frozenset[str]:
        if chosen:
            return frozenset({ALL_HOSTS}) if ALL_HOSTS in chosen else self.hosts | (chosen - {NO_OTHERS})
        port = f"port {entry.port} of {self.service}"
        if self.is_rollback and (unlimited := [each for each in now if not each.named]):
            warn(f"{port} stays open on all hosts; the revision has no {KEY}")
            return unlimited[0].hosts
        if not (closing := {*self._entry_hosts(now)}):
            return self.hosts
        if self.is_rollback:
            warn(f"{port} stays open on {format_names(closing)}; the revision has no {KEY}")
            return self.hosts | closing
        raise refusal(
            f"{port} would close on {format_names(closing)}, where clients may enter",
            f"add one of these words to {self.service} under [balance] in the placement:",
            f"{KEY}{NO_OTHERS} for only the service's own hosts, {KEY}{min(closing)} for that host too, "
            f"or {KEY}{ALL_HOSTS} for all hosts",
        )

    def _entry_hosts(self, now: list[Entry]) -> Iterator[str]:
        """Yield the hosts on which a port is open although the service neither runs nor is placed there."""
        for host, answer in self.survey.hosts.items():
            has_replica = (
                self.survey.containers(host, self.service) or self.service in answer["last_services"]
            )
            # Without --all, a host that the port names may have just removed its replica.
            is_open = any(not each.named or (self.all_hosts and host in each.hosts) for each in now)
            if is_open and not has_replica and host not in self.hosts:
                yield host

    def _default_addresses(self, entry: Entry, now: list[Entry]) -> list[str]:
        """Return the addresses for a port that names none: the default of Docker on the service's hosts."""
        said = {host: self.survey.hosts[host].get("bind_address") for host in sorted(self.hosts)}
        known = {f"[{each}]" if ":" in each else each for each in said.values() if each is not None}
        current = {each.address for each in now}
        what = f"port {entry.port} of {self.service} names no address"
        hint = f"name one under ports, as in 127.0.0.1:{entry.mapping}, or 0.0.0.0:{entry.mapping} for all"
        if len(known) > 1:
            listed = (
                f"{each or 'all addresses'} on {host}" for host, each in said.items() if each is not None
            )
            raise refusal(f"{what}, and Docker's default differs: {', '.join(listed)}", hint)
        if known - {""} and current & {"", "0.0.0.0"}:
            if not self.is_rollback:
                raise refusal(f"{what}, so Docker's default would close it except on {min(known)}", hint)
            warn(f"{what} in the revision, and stays open on all addresses")
            return sorted(current)
        # Without a host's answer, the default is accepted only if it opens nothing new.
        unknown = [host for host, each in said.items() if each is None]
        is_new = not all(
            any(each.address in known and host in (each.named or self.hosts) for each in now)
            for host in unknown
        )
        if is_new:
            raise refusal(
                f"{what}, and Docker's default on {format_names(unknown)} is unknown",
                "upgrade or start meshd and Docker there, and check daemon.json; meshctl status shows faults",
                f"or {hint}",
            )
        return [*known]
