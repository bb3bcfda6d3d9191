"""`apply` and `export` on any host in memory."""

from meshd.features.apply.routes import ROUTES, ApplyRequest

_APPLY, _EXPORT = ROUTES


async def apply(host, text, **flags):
    request = ApplyRequest(text.encode(), **{"path": "/srv/mesh.toml", **flags})
    return await _APPLY.handler(*_APPLY.dependencies(host.features.apply), None, request)


async def export(host):
    return await _EXPORT.handler(*_EXPORT.dependencies(host.features.apply), None)
