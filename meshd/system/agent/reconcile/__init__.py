"""The reconciler, which keeps the kernel in line with the cluster state, whichever of the two changes.

A change of the cluster state is applied at once. Kernel events and a timer trigger a full comparison, which
dumps the kernel's objects and repairs every difference. Start-up begins with the same comparison.

    reconciler.py  the loop, and the interface for features
    pending.py     what awaits writing: changed records, and endpoints that have no record yet
    schedule.py    when the next comparison and the next check of other firewalls are due
    listener.py    turns netlink events into repairs and comparisons
    writer.py      reads and writes the kernel

writer.py runs in one worker thread, the *kernel thread*, on a copy of the state. So gossip never waits for
the kernel or for a pass over 10,000 endpoints, and a dump never races with a write.
"""

from meshd.system.agent.reconcile.reconciler import Reconciler as Reconciler
