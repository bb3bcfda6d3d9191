"""`apply` and `export` on any host in memory."""

from types import SimpleNamespace

from meshd.features.apply.routes import ROUTES, ApplyRequest

_APPLY, _EXPORT = ROUTES


async def apply(host, text, offline="", **flags):
    call = SimpleNamespace(request=SimpleNamespace(query={"offline": offline}))
    request = ApplyRequest(text.encode(), **{"path": "/srv/mesh.toml", **flags})
    return await _APPLY.handler(*_APPLY.dependencies(host.features.apply), call, request)


async def export(host):
    return await _EXPORT.handler(*_EXPORT.dependencies(host.features.apply), None)
