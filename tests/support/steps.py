"""The daemon's answer to POST /v1/endpoints/steps/ID, for tests of meshctl that have no daemon."""

import msgspec

from meshd.features.endpoints.interface import PlumbShape
from meshd.features.endpoints.steps import NamespaceState, interface_setup_steps


def steps_answer(plumb, state):
    steps = interface_setup_steps(msgspec.convert(plumb, PlumbShape), msgspec.convert(state, NamespaceState))
    return 200, msgspec.to_builtins(steps)
