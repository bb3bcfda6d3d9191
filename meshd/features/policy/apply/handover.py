"""Finds the ports that `apply` can pass from one service to another without closing them. No I/O.

Normally a port is closed first and opened last, which takes seconds. If a LAN address moves to another
service, that service instead publishes the address's ports while the former one still has them. Only one of
the two gets connections (services/balancing/publishing.py), and each host switches over in one transaction.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress

from meshd.core.plan import portranges
from meshd.errors import BadRequest
from meshd.features.policy.apply.plan import Target
from meshd.features.policy.model.order import order
from meshd.features.services.model import lanspec, spec
from meshd.features.services.model.spec import Settings


def early_services(target: Target, targets: Sequence[Target]) -> Mapping[str, Settings]:
    """Return a network's present services, with the LAN addresses and ports that they take over.

    A port opens early only if it then admits nothing that it will not admit in the end. So the network's
    policy must stay the same, and so must the backends and ports of a service that exists.
    """
    found = dict(target.present.services)
    in_use = {
        text for each in targets for one in each.present.services.values() for text in one.lan_addresses
    }
    if target.create is not None or target.updates or not in_use:
        return found
    steps = order(target.present.policy, target.policy)
    if any(step.add or step.remove for step in (*steps.before, *steps.after)):
        return found
    for name, after in target.services.items():
        before = found.get(name) or after._replace(published=(), lan_addresses=())
        taken = tuple(in_use.intersection(after.lan_addresses).difference(before.lan_addresses))
        if taken and (before.ports, before.selector) == (after.ports, after.selector):
            ranges = portranges.parse_known(after.published)
            ports = (str(each) for each in ranges if any(map(each.has_address, lanspec.packed(taken))))
            early = before._replace(
                published=(*before.published, *ports), lan_addresses=(*before.lan_addresses, *taken)
            )
            with suppress(BadRequest):  # the old and the new ports overlap, or are too many together
                found[name] = spec.parse_settings(early, interim=True, stored=before)
    return found
