"""Reports the devices on which the kernel refuses the policy barrier (plan/barrier.py)."""

import errno

from meshd import shell
from meshd.alarms import AlarmKind
from meshd.model import text_first
from meshd.system.agent.cluster import Cluster

NO_BARRIER = AlarmKind("policy-barrier", check="policy")
NAMED_MAX = 5


def update_alarm(cluster: Cluster) -> None:
    """Raise the alarm policy-barrier while a tc filter cannot be written."""
    refused = {slot.device: error for slot, error in sorted(cluster.reconciler.refused_filters().items())}
    if not refused:
        cluster.alarms.update(NO_BARRIER, None)
        return
    error = next(iter(refused.values()))
    summary = (
        f"the kernel refuses the policy's tc filters on {text_first([*refused], NAMED_MAX)} ({error.what}), "
        "so isolated endpoints would be open after a flush of the nftables ruleset"
    )
    if error.errno == errno.EINVAL:
        hint = "another program's qdisc or filter is in the way; if you can do without it, delete it"
        commands = (shell.quote_command("tc", "qdisc", "del", "dev", name, "ingress") for name in refused)
        alarm = NO_BARRIER(summary, hint, remedy="; ".join([*commands][:NAMED_MAX]))
    else:
        alarm = NO_BARRIER(summary, "use a kernel that has the modules sch_ingress and cls_bpf")
    cluster.alarms.update(NO_BARRIER, alarm)
