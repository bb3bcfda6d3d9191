"""Diagnosis: doctor, trace and ping with their queries to other hosts, and the reports of lost edits."""

from functools import partial

from meshd.diagnose import doctor, evidence, relay, replaced
from meshd.diagnose.routes import ROUTES
from meshd.feature import Feature
from meshd.model import Kind
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks, Job
from meshd.runtime.reports import Outranked
from meshd.state import edits


def _hooks(cluster: Cluster) -> Hooks:
    relaying = relay.RELAY.answered_by(partial(relay.answer, cluster))
    notices = replaced.Notices(cluster)
    return Hooks(
        parts=[notices],
        index={Kind.REPLACED: notices.load},
        on_record=dict.fromkeys(edits.KINDS, notices.changed),
        on_event={Outranked: lambda event: notices.check(event.item)},
        jobs=[Job(notices.review)],
        queries=[*doctor.handlers(cluster), *evidence.handlers(cluster), relaying],
    )


FEATURE = Feature(_hooks, (*ROUTES, replaced.ROUTE))
