"""Static DNS names in `apply` and `export`."""

from collections.abc import Iterator

from meshd.features.apply.output import TomlWriter
from meshd.features.apply.ownership import DNS_TABLE, ObjectKey
from meshd.features.apply.section import ApplyStage, ManifestRunState, Section, Steps
from meshd.features.apply.tables import SourceFile, TomlTable
from meshd.features.dns import records
from meshd.features.dns.records import RecordRequest, StaticNames, parse_address, parse_name
from meshd.model import DnsRecord, Kind, text_ip
from meshd.system.agent.cluster import Cluster


class DnsSection(Section):
    """The table [dns]. A name in the file gets exactly the file's addresses, also without --prune."""

    keys = ("dns",)

    def __init__(self, run: ManifestRunState, cluster: Cluster, static_names: StaticNames) -> None:
        self._run = run
        self._cluster = cluster
        self._static_names = static_names

    def read(self, top: TomlTable) -> None:
        self._wanted = set(_parse_dns_table(top.table("dns"), ""))
        self._run.ownership.listed.update(ObjectKey("", "dns", name) for name, _ in self._wanted)
        if "dns" in top.values:
            self._run.ownership.listed.add(DNS_TABLE)

    def load(self) -> None:
        self._present = dict(self._static_names)

    async def compare(self, source: SourceFile) -> None:
        names = {name for name, _ in self._wanted}
        names |= {name for name in self._present.keys() - names if self._removes(name)}
        present = {(name, ip) for name, ips in self._present.items() for ip in ips}
        self._add = sorted(self._wanted - present)
        self._remove = sorted(each for each in present - self._wanted if each[0] in names)
        for name, ip in self._add:
            self._run.report("add", "dns", name, text_ip(ip))
        for name, ip in self._remove:
            self._run.report("remove", "dns", name, text_ip(ip))

    def _removes(self, name: str) -> bool:
        return self._run.prune or self._run.ownership.removes(ObjectKey("", "dns", name), f"dns {name}")

    def steps(self) -> Steps:
        return {ApplyStage.PUBLISH: self._write}

    async def _write(self) -> None:
        for name, ip in self._add:
            await records.add(self._cluster, RecordRequest(name, text_ip(ip)))
        for name, ip in self._remove:
            await records.remove(self._cluster, name, text_ip(ip))

    async def confirm(self) -> None:
        tombstones = [
            item
            for item in self._cluster.store.all(Kind.RECORD)
            if item.dead
            and isinstance(item.body, DnsRecord)
            and self._run.concerns(ObjectKey("", "dns", item.body.name))
        ]
        await self._run.rollout.confirm(tombstones)

    def export(self, output: TomlWriter) -> None:
        for name, ips in sorted(self._present.items()):
            output.assign(("dns",), {name: sorted(map(text_ip, ips))})


def _parse_dns_table(table: TomlTable, prefix: str) -> Iterator[tuple[str, bytes]]:
    for key, value in table.values.items():
        if isinstance(value, dict) and value:  # TOML reads printer.lan without quotes as nested tables
            yield from _parse_dns_table(table.table(key), f"{prefix}{key}.")
            continue
        addresses = table.texts(key)
        if not addresses:
            raise table.error("the name has no address", "add one, or delete the name", key)
        with table.source.at(*table.place, key):
            found = [(parse_name(prefix + key), parse_address(address)) for address in addresses]
        yield from found
