"""The option and the helper for commands whose change every affected host must confirm."""

from collections.abc import Callable

from meshctl.group import repeatable_option
from meshctl.listing import Record
from meshctl.params import MEMBER
from meshctl.report import delete_or_note_missing, warn

# The command receives the value of the API's query parameter "offline", or None.
offline_option = repeatable_option(
    "--offline",
    type=MEMBER,
    metavar="HOST",
    callback=lambda _ctx, _option, hosts: " ".join(hosts) or None,
    text="Succeed without the confirmation of this host, which is known to be off.",
)


def delete_and_warn(delete: Callable[[], Record]) -> Record:
    """Call ``delete``, print its warnings, and return its response. A missing object is not an error."""
    answer: Record = delete_or_note_missing(delete)
    warn(*answer.get("warnings", ()))
    return answer
