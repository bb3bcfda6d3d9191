"""Diagnosis: doctor, trace and ping with their queries to other hosts, and the reports of lost edits."""

from collections.abc import Iterator
from functools import partial

from meshd.diagnose import doctor, evidence, relay, replaced
from meshd.diagnose.routes import ROUTES
from meshd.diagnose.targets import Context
from meshd.feature import Feature
from meshd.model import Kind
from meshd.runtime.hooks import Hooks, Job
from meshd.runtime.reports import Outranked
from meshd.runtime.tables import Tables
from meshd.state import edits


class DiagnoseFeature(Feature):
    """Examines this host and the paths to other hosts."""

    routes = (*ROUTES, replaced.ROUTE)

    def __init__(self, examiner: doctor.Doctor, context: Context) -> None:
        self.cluster, self.examiner, self.context = context.cluster, examiner, context
        self.tables: Tables = self.cluster
        self.reconciler, self.kernel = self.cluster.reconciler, self.cluster.kernel
        self.notices = replaced.Notices(self.cluster)

    def hooks(self) -> Iterator[Hooks]:
        """Answer other hosts' queries, and follow edits that were replaced."""
        cluster, notices = self.cluster, self.notices
        relaying = relay.RELAY.answered_by(partial(relay.answer, cluster))
        yield Hooks(
            index={Kind.REPLACED: notices.load},
            on_record=dict.fromkeys(edits.KINDS, notices.changed),
            on_event={Outranked: lambda event: notices.check(event.item)},
            jobs=[Job(notices.review)],
            queries=[*doctor.handlers(self.examiner), *evidence.handlers(cluster), relaying],
        )
