"""Diagnosis: doctor, trace and ping with their queries to other hosts."""

from collections.abc import Iterator
from functools import partial

from meshd.diagnose import doctor, evidence, flushes, hostsettings, relay, sites
from meshd.diagnose.routes import ROUTES
from meshd.diagnose.targets import Context
from meshd.feature import Feature
from meshd.hosts import modulewatch
from meshd.runtime.hooks import Hooks, Job
from meshd.runtime.tables import Tables


class DiagnoseFeature(Feature):
    """Examines this host and the paths to other hosts."""

    routes = ROUTES

    def __init__(self, examiner: doctor.Doctor, context: Context) -> None:
        self.cluster, self.examiner, self.context = context.cluster, examiner, context
        self.tables: Tables = self.cluster
        self.reconciler, self.kernel = self.cluster.reconciler, self.cluster.kernel

    def hooks(self) -> Iterator[Hooks]:
        """Answer other hosts' queries, and check the host's sysctls and modules."""
        cluster = self.cluster
        relaying = relay.RELAY.answered_by(partial(relay.answer, cluster))
        yield Hooks(
            jobs=[Job(modulewatch.ModuleWatch(self.reconciler).check, every_s=modulewatch.CHECK_S)],
            checks=[partial(hostsettings.findings, cluster), flushes.findings],
            queries=[
                *doctor.handlers(self.examiner),
                *evidence.handlers(cluster),
                relaying,
                sites.handler(cluster),
            ],
        )
