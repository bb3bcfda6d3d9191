"""Diagnosis: the routes of doctor, trace and ping, and the queries by which they ask other hosts."""

from functools import partial

from meshd.diagnose import doctor, evidence, relay
from meshd.diagnose.routes import ROUTES
from meshd.feature import Feature
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks


def _hooks(cluster: Cluster) -> Hooks:
    queries = {**doctor.QUERIES, **evidence.QUERIES, relay.RELAY: relay.answer}
    return Hooks(queries={name: partial(answer, cluster) for name, answer in queries.items()})


FEATURE = Feature(_hooks, ROUTES)
