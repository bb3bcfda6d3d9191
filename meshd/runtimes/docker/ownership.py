"""Tells Docker's endpoints from those of other runtimes."""

from meshd.core.plan.recovered import is_recovered
from meshd.model import Attachment

OWNER = "docker"


def may_be_dockers(attachment: Attachment) -> bool:
    """Return whether an endpoint is Docker's, or was rebuilt after state loss and has no known runtime."""
    return attachment.owner.startswith(f"{OWNER}/") or is_recovered(attachment)
