"""Connects network policy to the daemon: records, routes, queries and events. enforce.py adds nftables."""

from functools import partial

from meshd.feature import Feature
from meshd.model import Isolation, Kind, Rule, Service, text_id
from meshd.policy import barrier, denied, enforceable, propagation, records, requests
from meshd.policy.apply import routes as apply
from meshd.policy.editor import Editor
from meshd.policy.enforce import Enforcer
from meshd.policy.metrics import METRICS
from meshd.policy.recorder import Recorder
from meshd.policy.records import Policies
from meshd.policy.routes import ROUTES
from meshd.policy.served import owner_labels, served
from meshd.policy.twins import Merger
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks, Job
from meshd.services.dataplane import DataPlane
from meshd.services.spec import settings_of
from meshd.state.store import Change


def _hooks(cluster: Cluster) -> Hooks:
    policies, recorder, merger = Policies(), Recorder(cluster), Merger(cluster)

    def entry_changed(change: Change) -> None:
        _publish(cluster, change)
        merger.record_changed(change)

    def index_service(change: Change) -> None:
        if isinstance(now := change.body, Service):
            policies.put_service(
                now.network,
                now.name,
                served(now.name, settings_of(now), now.ips)._replace(owner=owner_labels(now)),
            )
        elif isinstance(gone := change.former, Service):
            policies.put_service(gone.network, gone.name, None)

    async def programmed() -> str:
        await cluster.part(DataPlane).settled()
        await cluster.reconciler.settled()
        error = cluster.part(Enforcer).tables.error
        return "" if error is None else error.what

    return Hooks(
        parts=[policies, Editor(cluster, policies), recorder, merger],
        index={
            **dict.fromkeys(records.KINDS, policies.follow),
            **dict.fromkeys((Kind.SERVICE, Kind.LOCAL_SERVICE), index_service),
        },
        on_record={
            **dict.fromkeys(records.KINDS, entry_changed),
            **dict.fromkeys((Kind.NETWORK, Kind.LOCAL_NETWORK, Kind.SERVICE), merger.record_changed),
            **dict.fromkeys((Kind.ENDPOINT, Kind.LOCAL_ENDPOINT), recorder.endpoint_changed),
        },
        tasks=[recorder.run, merger.run],
        jobs=[
            Job(partial(enforceable.update_alarms, cluster, policies)),
            Job(partial(barrier.update_alarm, cluster)),
            Job(recorder.read),
        ],
        queries=[
            propagation.QUERY.answered_by(partial(propagation.answer, cluster, programmed)),
            enforceable.QUERY.answered_by(partial(enforceable.answer, cluster)),
            denied.QUERY.answered_by(partial(denied.answer, cluster)),
        ],
    )


def _publish(cluster: Cluster, change: Change) -> None:
    """Publish the event for a rule or an isolation that was added or removed."""
    entry = change.body or change.former
    if not isinstance(entry, (Rule, Isolation)) or (change.body and change.former):
        return
    id_, text = text_id(change.key.id), requests.described(entry)
    network = cluster.networks.shown(entry.network) or text_id(entry.network)
    what = "rule" if isinstance(entry, Rule) else "isolation"
    if change.body:
        cluster.events.publish("policy-added", network=network, id=id_, entry=what, text=text)
    else:
        cluster.events.publish("policy-removed", network=network, id=id_, entry=what, text=text)


FEATURE = Feature(_hooks, (*ROUTES, *apply.ROUTES), METRICS)
