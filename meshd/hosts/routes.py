"""The API's routes for this host, the other members, keys and tokens."""

from typing import Annotated

from meshd.endpoints import hostaccess
from meshd.errors import ConfigError
from meshd.hosts import effective_config, expel, invitations, leave, operators, ringkeys, views
from meshd.hosts.own_record import OwnRecord
from meshd.hosts.reload import Reloaded, reload
from meshd.hosts.views import DrainShape, ExpelledShape, ForgottenShape, MemberShape, TokenShape
from meshd.http.exchange import Response
from meshd.http.route import NOTHING, SWITCH, Call, Content, EmptyShape, Query, Route, json_response
from meshd.model import text_id
from meshd.runtime.cluster import Cluster

ROTATE_EVERYWHERE = ringkeys.RotateRequest()
GONE_TOO = Query("all", "0 omits hosts that left or were forgotten. The default is 1.", SWITCH)
WITHOUT = Query("without", "Further hosts that do not get the new key: names or ids, separated by spaces.")


async def _list_settings(call: Call) -> list[effective_config.Setting]:
    """List the settings in effect, and those that wait for a reload or restart."""
    return await effective_config.settings(call.cluster)


async def _reload(call: Call, body: EmptyShape = NOTHING) -> Reloaded:
    """Reload the configuration file."""
    try:
        return await reload(call.cluster)
    except ConfigError as error:
        raise ConfigError(f"{error.what}; nothing was changed", error.hint) from None


async def _drain(call: Call, body: EmptyShape = NOTHING) -> DrainShape:
    """Stop accepting new endpoints on this host."""
    return await _set_draining(call.cluster, draining=True)


async def _undrain(call: Call, body: EmptyShape = NOTHING) -> DrainShape:
    """Accept new endpoints on this host again."""
    return await _set_draining(call.cluster, draining=False)


async def _set_draining(cluster: Cluster, *, draining: bool) -> DrainShape:
    await cluster.part(OwnRecord).drain(draining)
    return DrainShape(draining, hostaccess.left_to_drain(cluster))


async def _leave(call: Call, body: EmptyShape = NOTHING) -> leave.Farewell:
    """Take this host out of the cluster.

    Its endpoints are detached, its address blocks go to other hosts, and the daemon stops."""
    return await leave.leave(call.cluster)


async def _list_members(call: Call) -> list[MemberShape]:
    """List the cluster's hosts as this host sees them."""
    return views.members(call.cluster, gone=call.switch("all", default=True))


async def _forget_host(call: Call, body: leave.ForgetRequest) -> ForgottenShape:
    """Remove a host that is permanently off, and hand its address blocks to other hosts."""
    member, blocks = await leave.forget(call.cluster, body)
    return ForgottenShape(text_id(member.id), member.facts.name, blocks, leave.awaited(call.cluster))


async def _draft_expulsion(call: Call) -> expel.Draft:
    """Get the text that the operator must sign to expel a host."""
    return expel.draft(call.cluster, call.part, call.request.query.get("without", "").split())


async def _expel_host(call: Call, body: expel.ExpelRequest) -> ExpelledShape:
    """Expel a host that is no longer trusted, and give the others a new key."""
    before = call.cluster.members.keys() - call.cluster.gone()
    member, blocks = await expel.expel(call.cluster, body)
    staying = expel.staying(call.cluster, member.id)
    left_out = sorted(map(call.cluster.host_name, (before & call.cluster.gone()) - {member.id}))
    earlier = [each.name for each in staying if not each.upgraded]
    waiting = leave.awaited(call.cluster)
    return ExpelledShape(text_id(member.id), member.facts.name, blocks, waiting, staying, earlier, left_out)


async def _get_operator(call: Call) -> operators.Operator:
    """Get the operator's public key that this host trusts, and the signed expulsions."""
    return operators.operator(call.cluster)


async def _trust_operator(call: Call, body: operators.OperatorRequest) -> operators.Operator:
    """Set the operator's public key that this host trusts."""
    return await operators.obey(call.cluster, body)


async def _list_keys(call: Call) -> list[ringkeys.ListedKey]:
    """List the ids and states of the ring keys that this host holds."""
    return ringkeys.listed(call.cluster)


async def _rotate_key(
    call: Call, body: ringkeys.RotateRequest = ROTATE_EVERYWHERE
) -> list[ringkeys.ListedKey]:
    """Give the cluster a new ring key, which invalidates existing tokens."""
    return await ringkeys.rotate(call.cluster, body)


async def _get_token(call: Call) -> TokenShape:
    """Get the contents of the shared join token, which is a secret."""
    return views.token(call.cluster)


async def _create_token(
    call: Call, body: invitations.InviteRequest
) -> Annotated[Response, Content(TokenShape, statuses=(201,))]:
    """Create a join token that works once or for a limited time."""
    return json_response(views.invitation(call.cluster, await invitations.invite(call.cluster, body)), 201)


async def _list_tokens(call: Call) -> invitations.Tokens:
    """List the join tokens, without their secrets."""
    return await invitations.listed(call.cluster)


async def _revoke_token(call: Call) -> invitations.ListedToken:
    """Revoke a join token."""
    return await invitations.revoke(call.cluster, call.part)


ROUTES = (
    Route("GET", "/v1/settings", _list_settings),
    Route("POST", "/v1/reload", _reload, "reload"),
    Route("POST", "/v1/drain", _drain, "drain"),
    Route("POST", "/v1/undrain", _undrain, "undrain"),
    Route("POST", "/v1/leave", _leave, "leave"),
    Route("GET", "/v1/members", _list_members, query=(GONE_TOO,)),
    Route("POST", "/v1/forget", _forget_host, "forget"),
    Route("GET", "/v1/expel/{host}", _draft_expulsion, query=(WITHOUT,)),
    Route("POST", "/v1/expel", _expel_host, "expel"),
    Route("GET", "/v1/operator", _get_operator),
    Route("POST", "/v1/operator", _trust_operator, "operator-trust"),
    Route("GET", "/v1/keys", _list_keys),
    Route("POST", "/v1/keys/rotate", _rotate_key, "key-rotate"),
    Route("GET", "/v1/token", _get_token, "token-read"),
    Route("POST", "/v1/invitations", _create_token, "invite"),
    Route("GET", "/v1/tokens", _list_tokens),
    Route("DELETE", "/v1/tokens/{token}", _revoke_token, "token-revoke"),
)
