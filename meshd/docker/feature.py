"""Docker: the task that follows container names. daemon.py starts and stops the plugin's server."""

from meshd.docker.containernames import ContainerNames, is_dockers
from meshd.feature import Feature
from meshd.model import Attachment, Kind
from meshd.runtime.cluster import Cluster
from meshd.runtime.hooks import Hooks
from meshd.state.store import Change


def _hooks(cluster: Cluster) -> Hooks:
    names = ContainerNames(cluster)

    def attachment_changed(change: Change) -> None:
        if isinstance(change.body, Attachment) and is_dockers(change.body):
            names.wanted.set()

    return Hooks(parts=[names], on_record={Kind.ATTACHMENT: attachment_changed}, tasks=[names.run])


FEATURE = Feature(_hooks)
