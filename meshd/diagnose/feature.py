"""Diagnosis: the routes of doctor, trace and ping, and the queries by which they ask other hosts."""

from functools import partial

from meshd.diagnose import doctor, evidence, relay
from meshd.diagnose.routes import ROUTES
from meshd.feature import Feature
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks


def _hooks(cluster: Cluster) -> Hooks:
    relaying = relay.RELAY.answered_by(partial(relay.answer, cluster))
    return Hooks(queries=[*doctor.handlers(cluster), *evidence.handlers(cluster), relaying])


FEATURE = Feature(_hooks, ROUTES)
