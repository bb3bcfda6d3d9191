"""The API's routes for this host, the other members, keys and tokens."""

from typing import Annotated

from meshd.errors import ConfigError
from meshd.features.endpoints import hostaccess
from meshd.features.endpoints.context import EndpointContext
from meshd.features.hosts import (
    effective_config,
    expel,
    forget,
    invitations,
    leave,
    operators,
    ringkeys,
    views,
)
from meshd.features.hosts.expiry import FailedHostExpiry
from meshd.features.hosts.heirs import Heirs
from meshd.features.hosts.own_record import OwnRecordPublisher
from meshd.features.hosts.ownaddress import OwnAddressWatch
from meshd.features.hosts.reload import Reloaded, preview_reload, reload
from meshd.features.hosts.ringkeys import KeyringFile
from meshd.features.hosts.seeds import Seeds
from meshd.features.hosts.views import DrainShape, ExpelledShape, ForgottenShape, MemberShape, TokenShape
from meshd.model import Kind, text_id
from meshd.system.agent.cluster import Cluster
from meshd.system.http.exchange import Response
from meshd.system.http.route import (
    NOTHING,
    OFFLINE,
    SWITCH,
    EmptyShape,
    QueryParameter,
    RequestContext,
    ResponseContent,
    Route,
    json_response,
    offline_hosts,
)

ROTATE_EVERYWHERE = ringkeys.RotateRequest()
GONE_TOO = QueryParameter("all", "0 omits hosts that left or were forgotten. The default is 1.", SWITCH)
WITHOUT = QueryParameter(
    "without", "Further hosts that do not get the new key: names or ids, separated by spaces."
)


async def _list_settings(cluster: Cluster, call: RequestContext) -> list[effective_config.Setting]:
    """List the settings in effect, and those that wait for a reload or restart."""
    return await effective_config.settings(cluster)


async def _preview_reload(cluster: Cluster, call: RequestContext) -> Reloaded:
    """Show what a reload would change, and which networks it may cut off."""
    return await preview_reload(cluster)


async def _reload(
    cluster: Cluster,
    seeds: Seeds,
    own_address: OwnAddressWatch,
    expiry: FailedHostExpiry,
    call: RequestContext,
    body: EmptyShape = NOTHING,
) -> Reloaded:
    """Reload the configuration file."""
    try:
        return await reload(cluster, seeds, own_address, expiry)
    except ConfigError as error:
        raise ConfigError(error.what, error.hint, unchanged=True) from None


async def _drain(
    cluster: Cluster, own_record: OwnRecordPublisher, call: RequestContext, body: EmptyShape = NOTHING
) -> DrainShape:
    """Stop accepting new endpoints on this host, and move its LAN addresses to other hosts."""
    await own_record.drain(True)
    warnings = await cluster.hooks.hand_over(leaving=False)
    return DrainShape(True, hostaccess.count_undrained_endpoints(cluster), warnings)


async def _undrain(
    cluster: Cluster, own_record: OwnRecordPublisher, call: RequestContext, body: EmptyShape = NOTHING
) -> DrainShape:
    """Accept new endpoints on this host again."""
    await own_record.drain(False)
    return DrainShape(False, hostaccess.count_undrained_endpoints(cluster))


async def _leave(
    cluster: Cluster,
    endpoint_ctx: EndpointContext,
    heirs: Heirs,
    call: RequestContext,
    body: EmptyShape = NOTHING,
) -> leave.Farewell:
    """Take this host out of the cluster.

    Its endpoints are detached, its address blocks go to other hosts, and the daemon stops."""
    return await leave.leave(cluster, endpoint_ctx, heirs)


async def _list_members(cluster: Cluster, call: RequestContext) -> list[MemberShape]:
    """List the cluster's hosts as this host sees them."""
    return views.list_members(cluster, gone=call.switch("all", default=True))


async def _forget_host(cluster: Cluster, call: RequestContext, body: forget.ForgetRequest) -> ForgottenShape:
    """Remove a host that is permanently off, and hand its address blocks to other hosts."""
    member, blocks = await forget.forget(cluster, body)
    return ForgottenShape(
        text_id(member.id), member.facts.name, blocks, forget.members_blocking_takeover(cluster)
    )


async def _draft_expulsion(cluster: Cluster, call: RequestContext) -> expel.Draft:
    """Get the text that the operator must sign to expel a host."""
    return expel.draft_expulsion(cluster, call.path_value, call.request.query.get("without", "").split())


async def _expel_host(
    cluster: Cluster, ring_file: KeyringFile, call: RequestContext, body: expel.ExpelRequest
) -> ExpelledShape:
    """Expel a host that is no longer trusted, and give the others a new key."""
    offline = offline_hosts(cluster, call)
    before = cluster.members.keys() - cluster.gone()
    member, blocks = await expel.expel(cluster, ring_file, body)
    expulsion = cluster.store.get(Kind.FORGOTTEN, member.id)
    rollout = await ringkeys.confirm_ring_key(cluster, offline, expulsion, leave_out=body.leave_out)
    rollout.finish(f"host {member.facts.name} is expelled")
    unconfirmed = sorted(map(cluster.host_name, rollout.lagging()))
    staying = expel.staying(cluster, member.id)
    left_out = sorted(map(cluster.host_name, (before & cluster.gone()) - {member.id}))
    earlier = [each.name for each in staying if not each.upgraded]
    waiting = forget.members_blocking_takeover(cluster)
    return ExpelledShape(
        text_id(member.id), member.facts.name, blocks, waiting, staying, earlier, left_out, unconfirmed
    )


async def _get_operator(cluster: Cluster, call: RequestContext) -> operators.Operator:
    """Get the operator's public key that this host trusts, and the signed expulsions."""
    return operators.trusted_operator_key(cluster)


async def _trust_operator(
    cluster: Cluster, own_record: OwnRecordPublisher, call: RequestContext, body: operators.OperatorRequest
) -> operators.Operator:
    """Set the operator's public key that this host trusts."""
    return await operators.trust_new_key(cluster, own_record, body)


async def _list_keys(cluster: Cluster, call: RequestContext) -> list[ringkeys.ListedKey]:
    """List the ids and states of the ring keys that this host holds."""
    return ringkeys.list_keys(cluster)


async def _rotate_key(
    cluster: Cluster,
    ring_file: KeyringFile,
    call: RequestContext,
    body: ringkeys.RotateRequest = ROTATE_EVERYWHERE,
) -> list[ringkeys.ListedKey]:
    """Give the cluster a new ring key, which invalidates existing tokens."""
    offline = offline_hosts(cluster, call)
    keys = await ringkeys.rotate(cluster, ring_file, body)
    rollout = await ringkeys.confirm_ring_key(cluster, offline, leave_out=body.leave_out)
    rollout.finish("the ring key is replaced")
    return keys


async def _get_token(cluster: Cluster, seeds: Seeds, call: RequestContext) -> TokenShape:
    """Get the contents of the shared join token, which is a secret."""
    return views.with_public_seeds(cluster, seeds, views.shared_join_token(cluster))


async def _create_token(
    cluster: Cluster, call: RequestContext, body: invitations.InviteRequest
) -> Annotated[Response, ResponseContent(TokenShape, statuses=(201,))]:
    """Create a join token that works once or for a limited time."""
    return json_response(views.invitation_token(cluster, await invitations.create_token(cluster, body)), 201)


async def _list_tokens(cluster: Cluster, call: RequestContext) -> invitations.Tokens:
    """List the join tokens, without their secrets."""
    return await invitations.list_tokens(cluster)


async def _revoke_token(cluster: Cluster, call: RequestContext) -> invitations.ListedToken:
    """Revoke a join token."""
    return await invitations.revoke_token(cluster, call.path_value)


ROUTES = (
    Route("GET", "/v1/settings", _list_settings),
    Route("GET", "/v1/reload", _preview_reload),
    Route("POST", "/v1/reload", _reload, "reload"),
    Route("POST", "/v1/drain", _drain, "drain"),
    Route("POST", "/v1/undrain", _undrain, "undrain"),
    Route("POST", "/v1/leave", _leave, "leave"),
    Route("GET", "/v1/members", _list_members, query=(GONE_TOO,)),
    Route("POST", "/v1/forget", _forget_host, "forget"),
    Route("GET", "/v1/expel/{host}", _draft_expulsion, query=(WITHOUT,)),
    Route("POST", "/v1/expel", _expel_host, "expel", (OFFLINE,)),
    Route("GET", "/v1/operator", _get_operator),
    Route("POST", "/v1/operator", _trust_operator, "operator-trust"),
    Route("GET", "/v1/keys", _list_keys),
    Route("POST", "/v1/keys/rotate", _rotate_key, "key-rotate", (OFFLINE,)),
    Route("GET", "/v1/token", _get_token, "token-read"),
    Route("POST", "/v1/invitations", _create_token, "invite"),
    Route("GET", "/v1/tokens", _list_tokens),
    Route("DELETE", "/v1/tokens/{token}", _revoke_token, "token-revoke"),
)
