"""Feeds record changes to the policy's nftables table, and counts what the kernel has denied."""

import contextlib
import sys
from collections import Counter

from meshd import shell
from meshd.alarms import AlarmKind
from meshd.core.plan import names
from meshd.core.plan.kerneloptions import MissingOptionError
from meshd.errors import KernelError
from meshd.features.policy.model.records import PoliciesByNetwork
from meshd.features.policy.nftables.chains import OUTCOMES, OVERFLOW
from meshd.features.policy.nftables.tables import DIRECTIONS, PolicyTables
from meshd.model import text_id
from meshd.system.agent.cluster import Cluster
from meshd.system.kernel.firewall.nfttool import UnusableNftError

REFUSED = AlarmKind("policy-refused", check="policy", fatal=True)
LOST = AlarmKind("policy-lost", check="policy")
FULL = AlarmKind("policy-flows-full", check="policy")

# How long the alarm policy-flows-full stays raised after a flow last failed to fit into the nftables sets.
FULL_SHOWN_S = 300.0


class Enforcer:
    """This host's enforcement of all networks' policies."""

    def __init__(self, cluster: Cluster, policies: PoliciesByNetwork) -> None:
        self._cluster = cluster
        self.tables = PolicyTables(
            cluster.me, policies, cluster.networks, cluster.endpoints, cluster.attachments
        )
        # Denied packets since the daemon started. chains.OUTCOMES gives the key for each direction and mode.
        self._totals = Counter[int]()
        self._last_read: dict[int, int] | None = None
        self._full_at = float("-inf")

    def denied_packet_totals(self) -> dict[tuple[str, bool], int]:
        """Return the number of denied packets since the daemon started, by (direction, audit mode).

        The kernel's counters are read periodically (``run_periodic_maintenance``), so the numbers lag behind.
        """
        return {(DIRECTIONS[way], audit): self._totals[number] for (way, audit), number in OUTCOMES.items()}

    async def run_periodic_maintenance(self) -> None:
        """Remove deleted bridge ports and unneeded rules, read the drop counters, and update the alarms.

        Raises KernelError.
        """
        cluster = self._cluster
        tables = self.tables
        tables.remove_lost_policy_elements()
        tables.remove_unneeded_parts()
        self._update_alarms()
        if leaving := set(tables.leaving):
            existing = await cluster.reconciler.in_kernel_thread(cluster.kernel.links_exist, leaving)
            for name in leaving - existing:
                tables.port_deleted(name)
        await self._read_drop_counters()

    async def start(self) -> None:
        """Report lost records at once, and read the kernel's counters as the baseline for the totals."""
        self._update_alarms()
        with contextlib.suppress(
            KernelError
        ):  # the periodic job ``run_periodic_maintenance`` reads them again
            await self._read_drop_counters()

    async def _read_drop_counters(self) -> None:
        cluster = self._cluster
        tables = self.tables
        in_use = bool(tables.ports or any(tables.lost.values()))
        found = await cluster.reconciler.learned(tables, "totals") if in_use else {}
        counters = {int.from_bytes(each.key, sys.byteorder): usage.packets for each, usage in found.items()}
        for number, packets in counters.items() if self._last_read is not None else ():
            before = (self._last_read or {}).get(number, 0)
            # If the counter has fallen, the nftables table was recreated and counts from 0 again.
            added = packets - before if packets >= before else packets
            self._totals[number] += added
            if added and number == OVERFLOW:
                self._full_at = cluster.clock.now()
        self._last_read = counters

    def _update_alarms(self) -> None:
        cluster = self._cluster
        error = self.tables.error
        refused = None
        lost = None
        full = None
        fate = "are not protected" if cluster.reconciler.refused_filters() else "are cut off"
        if isinstance(error, MissingOptionError):
            refused = REFUSED(f"isolated endpoints on this host {fate}: {error.what}", error.hint)
        elif isinstance(error, UnusableNftError):
            summary = f"network policy is not up to date on this host, and newly isolated endpoints {fate}"
            refused = REFUSED(f"{summary}: {error.words}", error.hint)
        elif error is not None:
            refused = REFUSED(
                f"network policy is not up to date on this host: {error.what}",
                "isolated endpoints cannot be attached until that is fixed, and running ones may be cut off; "
                "to see the difference",
                remedy=shell.meshctl("diff"),
            )
        if self.tables.lost:
            shown = ", ".join(
                sorted(cluster.networks.display_name(id_) or text_id(id_) for id_ in self.tables.lost)
            )
            lost = LOST(
                f"the policy records of {shown} are lost: running endpoints keep the rules that they had, "
                "but new ones are not isolated",
                "restore the policy with meshctl apply -f FILE, where FILE is an earlier export, or with "
                "meshctl policy allow and isolate; then restart the containers whose names were lost, "
                "because no rule for a name or label matches them",
            )
        if cluster.clock.now() - self._full_at < FULL_SHOWN_S:
            table = f"{names.nft_table_name(cluster.settings.vxlan.port)}_{self.tables.name}"
            full = FULL(
                "isolated endpoints have more flows than this host can remember, so some are forgotten early "
                "or dropped",
                "stop the container that opens them; on any host, this counts the flows that its "
                "containers have opened, by endpoint id",
                remedy=f"nft list table bridge {table} | sed -n '/set m_.*_out[46] /,/^$/p' "
                f"| grep -oP '\"{names.VETH}\\K\\w+' | sort | uniq -c | sort -rn | head",
            )
        for kind, alarm in ((REFUSED, refused), (LOST, lost), (FULL, full)):
            cluster.alarms.update(kind, alarm)
