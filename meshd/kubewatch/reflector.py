"""Keeps a copy of one API collection up to date, by listing it once and then watching it."""

import math
import random
from collections.abc import Callable
from http import HTTPStatus
from typing import Generic, cast

import structlog
import trio

from meshd.kubewatch.api import OPENED, SILENT, Api, ApiError, Event, T
from meshd.kubewatch.objects import Object

log = structlog.get_logger()

Key = tuple[str, str]
"""An object's namespace and name."""

# The server ends each watch after a random time in this range. That spreads the nodes' requests, and
# limits how long a server that hangs goes unnoticed.
WATCH_S = (30, 60)
BACKOFF_S, BACKOFF_MAX_S = 0.5, 16.0
STEADY_S = 5.0  # a watch that lasts this long resets the back-off


class Reflector(Generic[T]):
    """Follows the collection at ``path``.

    Calls ``on_change`` with each new object, or with None once it is deleted. Calls ``wake`` after a change
    to the objects or to its own attributes.
    """

    def __init__(
        self,
        api: Api,
        path: str,
        kind: type[T],
        on_change: Callable[[Key, T | None], None],
        wake: Callable[[], None],
    ) -> None:
        self._api = api
        self._path = path
        self._kind = kind
        self._on_change = on_change
        self._wake = wake
        self._version = ""  # where the next watch starts; empty if the collection must be listed first
        self.versions: dict[Key, str] = {}  # the resourceVersion of each object
        self.problem = "waiting for the API server"  # why the copy may be out of date, or ""
        self.current_at = 0.0  # while there is a problem: when the copy was last known to be current

    async def run(self) -> None:
        """Follow the collection until cancelled."""
        backoff_s = BACKOFF_S
        while True:
            steady_at, retry_after_s = math.inf, 0.0
            try:
                if not self._version:
                    await self._list()
                steady_at = trio.current_time() + STEADY_S
                seconds = random.randint(*WATCH_S)
                await self._api.watch(self._path, self._kind, self._version, seconds, self._on_event)
            except ApiError as error:
                retry_after_s = error.retry_after_s
                self._on_error(error)
            if trio.current_time() >= steady_at:
                backoff_s = BACKOFF_S
                if not self.problem:
                    continue
            await trio.sleep(max(retry_after_s, random.uniform(backoff_s / 2, backoff_s)))
            backoff_s = min(2 * backoff_s, BACKOFF_MAX_S)

    def _on_error(self, error: ApiError) -> None:
        if error.status != HTTPStatus.GONE and str(error) != self.problem:
            log.warning("kubernetes.failed", path=self._path, error=str(error))
        if not self.problem and error.status != SILENT:
            self.current_at = trio.current_time()
        self.problem = str(error)
        self._wake()
        # After 410 the server no longer has the changes since our version. After most other failures it may
        # have been restored from a backup. Only a server that is merely busy is spared the list.
        if error.status != HTTPStatus.TOO_MANY_REQUESTS:
            self._version = ""

    async def _list(self) -> None:
        """Replace the copy. Nothing is reported before the last page, so it is never half old, half new."""
        objects, self._version = await self._api.list(self._path, self._kind)
        found = {key_of(each): each for each in objects}
        for key in self.versions.keys() - found.keys():
            self._change(key, None)
        for key, each in found.items():
            self._change(key, each)
        log.info("kubernetes.listed", path=self._path, objects=len(found))

    def _on_event(self, event: Event) -> None:
        self.current_at = trio.current_time()
        self._wake()
        if event.type == OPENED:
            self.problem = ""
            return
        if event.type in ("ADDED", "MODIFIED"):
            self._change(key_of(event.object), cast("T", event.object))
        elif event.type == "DELETED":
            self._change(key_of(event.object), None)
        self._version = event.object.metadata.resource_version

    def _change(self, key: Key, new: T | None) -> None:
        if new is None:
            self.versions.pop(key, None)
        else:
            self.versions[key] = new.metadata.resource_version
        self._on_change(key, new)


def key_of(found: Object) -> Key:
    """Return an object's namespace and name."""
    return found.metadata.namespace, found.metadata.name
