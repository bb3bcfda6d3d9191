"""This host's client records, and the endpoints that stand for its clients."""

from meshd.core.plan.recovered import is_recovered
from meshd.core.state.attachments import CLIENT_IFNAME, CLIENT_RUNTIME, is_wireguard_client
from meshd.core.state.store import Change
from meshd.model import Attachment, Client, ClientRemoval, EndpointId, Item, Kind, Version, text_id
from meshd.system.agent.tables import Tables

ClientId = bytes


def attachment_owner(id_: ClientId, client: Client) -> str:
    """Return the ``Attachment.owner`` of a client's endpoint."""
    return f"{CLIENT_RUNTIME}/{text_id(client.network)}/{text_id(id_)}"


class ClientTable(dict[ClientId, Client]):
    """The clients that this host serves, by id."""

    def __init__(self, tables: Tables) -> None:
        super().__init__()
        self._tables = tables
        # The local endpoints of clients, including those whose client record was lost.
        self.endpoints: set[EndpointId] = set()

    def changed(self, change: Change) -> None:
        """Follow a client's record."""
        if isinstance(change.body, Client):
            self[change.key.id] = change.body
        else:
            self.pop(change.key.id, None)

    def attachment_changed(self, change: Change) -> None:
        """Follow an attachment's record."""
        body = change.body
        if (
            isinstance(body, Attachment)
            and body.ifname == CLIENT_IFNAME
            and (is_wireguard_client(body) or is_recovered(body))
        ):
            self.endpoints.add(change.key.id)
        else:
            self.endpoints.discard(change.key.id)

    def endpoints_of(self, id_: ClientId) -> list[EndpointId]:
        """Return a client's endpoint in a list, or [] while it is not attached."""
        return [*self._tables.attachments.by_runtime_owner(attachment_owner(id_, self[id_]))]

    def obsolete_clients(self) -> list[ClientId]:
        """Return the clients that were removed, whose network is gone, or that a former identity added."""
        networks = self._tables.networks
        me = self._tables.me
        return [
            id_
            for id_, client in self.items()
            if client.host != me
            or client.network not in networks
            or networks[client.network].removing
            or self.was_removed(id_)
        ]

    def was_removed(self, id_: ClientId) -> bool:
        """Return whether the cluster knows of a client's removal, which a restore may have undone here."""
        return self._tables.store.get(Kind.CLIENT_REMOVAL, id_) is not None

    def removal(self, id_: ClientId) -> Item:
        """Build the record by which all hosts remember a client's removal."""
        return Item(
            Kind.CLIENT_REMOVAL, id_, Version(0, 0, self._tables.me), ClientRemoval(self[id_].network)
        )

    def orphaned_endpoints(self) -> set[EndpointId]:
        """Return the endpoints of clients that have no record."""
        return self.endpoints.difference(*map(self.endpoints_of, self))

    def item(self, id_: ClientId, client: Client) -> Item:
        """Build the next version of a client's record."""
        before = self._tables.store.get(Kind.LOCAL_CLIENT, id_)
        counter = 0 if before is None else before.version.counter + 1
        return Item(Kind.LOCAL_CLIENT, id_, Version(0, counter, self._tables.me), client)
