"""Keeps a copy of one API collection up to date, by listing it once and then watching it."""

import random
from collections.abc import Callable
from http import HTTPStatus
from typing import Generic, cast

import structlog
import trio

from meshd.runtimes.kubewatch.api import (
    OPENED,
    SILENT,
    Api,
    ApiError,
    Disconnected,
    PagedListProgress,
    T,
    WatchEvent,
)
from meshd.runtimes.kubewatch.decoding import UnreadableObject
from meshd.runtimes.kubewatch.objects import Object

log = structlog.get_logger()

Key = tuple[str, str]
"""An object's namespace and name."""

# The server ends each watch after a random time in this range. That spreads the nodes' requests, and
# limits how long a server that hangs goes unnoticed.
WATCH_S = (30, 60)
# The length of the watch after one that fell silent. If it ends on time, only a connection was lost.
TRIAL_S = 3
BACKOFF_S, BACKOFF_MAX_S = 0.5, 16.0
STEADY_S = 0.9  # a watch that ends sooner, and has brought no event, has failed
PACE_S = 0.1  # the least time between the starts of two watches
QUIET_RETRIES = 2  # how often a watch is tried again before its failure counts as an outage
PAGE_RETRIES = 10  # how often a page is tried again before the list starts anew
RESUME_S = 5.0  # a longer gap between two watches counts as an outage too
SUSPECT_S = 1.0  # how long a watch must have been silent before ``renew`` replaces it


class Reflector(Generic[T]):
    """Follows the collection at ``path``.

    Calls ``on_change`` with each new object, or with None once it is deleted or cannot be read. Calls
    ``wake`` after a change to the objects or to its own attributes.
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
        self.watching = False  # whether a watch is open
        self.current_at = 0.0  # while there is a problem: when the copy was last known to be current
        self._problem = "waiting for the API server"
        self._listing = PagedListProgress(kind)
        self._failures = 0  # since the last page, or the last watch that worked
        self._on_trial = False  # the previous watch fell silent
        self._opened_at = self._closed_at = 0.0
        self._renewal = trio.CancelScope()

    @property
    def problem(self) -> str:
        """Why the copy may be out of date, or "". A short gap between two watches is no problem."""
        overdue = not self.watching and trio.current_time() > self._closed_at + RESUME_S
        return self._problem or ("the API server does not answer" if overdue else "")

    async def run(self) -> None:
        """Follow the collection until cancelled."""
        while True:
            try:
                if not self._version:
                    await self._relist_collection()
                await self._watch()
            except ApiError as error:
                self._on_error(error)
                backoff_s = min(BACKOFF_S * 2 ** min(self._failures, 16), BACKOFF_MAX_S)
                self._failures += 1
                await trio.sleep(max(error.retry_after_s, random.uniform(backoff_s / 2, backoff_s)))
            else:
                self._failures = 0
                await trio.sleep_until(self._opened_at + PACE_S)

    def renew(self) -> None:
        """Replace a silent watch, because an event is overdue. A load balancer may have dropped it."""
        silent_s = trio.current_time() - max(self.current_at, self._opened_at)
        if self.watching and not self._on_trial and silent_s > SUSPECT_S:
            self._renewal.cancel()

    async def _watch(self) -> None:
        """Run one watch. Return if the next can simply resume it, and otherwise raise ApiError."""
        start = self._version
        silent = True
        seconds = TRIAL_S if self._on_trial else random.randint(*WATCH_S)
        try:
            with trio.CancelScope() as self._renewal:
                await self._api.watch(self._path, self._kind, start, seconds, self._on_event)
                silent = False
        except ApiError as error:
            silent = error.status == SILENT
            hangs = silent and self._on_trial and self._version == start
            if hangs or not (self.watching and isinstance(error, Disconnected)):
                raise
        finally:
            if self.watching:
                self.watching, self._on_trial, self._closed_at = False, silent, trio.current_time()
                if self._closed_at >= self._opened_at + STEADY_S and not silent:
                    self.current_at = self._closed_at
                    self._failures = 0
        if self._version == start and self._closed_at < self._opened_at + STEADY_S:
            raise Disconnected("the API server, or a load balancer before it, closes each watch at once")

    def _on_error(self, error: ApiError) -> None:
        # A load balancer may send a request or two to a server that has just stopped.
        unlucky = error.status in (HTTPStatus.BAD_GATEWAY, HTTPStatus.SERVICE_UNAVAILABLE)
        unlucky |= isinstance(error, Disconnected) and error.status != SILENT
        if unlucky and not (self._problem or error.retry_after_s) and self._failures < QUIET_RETRIES:
            return
        if error.status != HTTPStatus.GONE and str(error) != self._problem:
            log.warning("kubernetes.failed", path=self._path, error=str(error))
        self._problem = str(error)
        self._wake()
        # After 410 the server no longer has the changes since our version. After an outage it may have been
        # restored from a backup. Only a server that is merely busy is spared the list.
        busy = error.status == HTTPStatus.SERVICE_UNAVAILABLE and error.retry_after_s
        if not busy and error.status != HTTPStatus.TOO_MANY_REQUESTS:
            self._version = ""

    async def _relist_collection(self) -> None:
        """Replace the copy. Nothing is reported before the last page, so it is never half old, half new."""
        listing = self._listing
        page = self._listing.next_page
        try:
            self._version = await self._api.list(self._path, listing)
        except ApiError as error:
            # The token has expired, or the server may fail because of it, as after a restore.
            stuck = listing.next_page == page and self._failures >= PAGE_RETRIES
            if error.status in (HTTPStatus.GONE, HTTPStatus.BAD_REQUEST) or (
                stuck and error.status != HTTPStatus.TOO_MANY_REQUESTS
            ):
                self._listing = PagedListProgress(self._kind)
            elif listing.next_page != page:
                self._failures = 0
            raise
        self._listing = PagedListProgress(self._kind)
        found = {namespace_and_name(each): each for each in listing.objects}
        for key in self.versions.keys() - found.keys():
            self._apply_object_change(key, None)
        for key, each in found.items():
            self._apply_object_change(key, each)
        log.info("kubernetes.listed", path=self._path, objects=len(found))

    def _on_event(self, event: WatchEvent) -> None:
        self._wake()
        if event.type == OPENED:
            self._opened_at = trio.current_time()
            if self._problem:
                self.current_at = self._opened_at
            self.watching = True
            self._problem = ""
            return
        self.current_at = trio.current_time()
        if event.type in ("ADDED", "MODIFIED"):
            self._apply_object_change(namespace_and_name(event.object), event.object)
        elif event.type == "DELETED":
            self._apply_object_change(namespace_and_name(event.object), None)
        self._version = event.object.metadata.resource_version or self._version

    def _apply_object_change(self, key: Key, new: Object | None) -> None:
        if new is None:
            self.versions.pop(key, None)
        else:
            self.versions[key] = new.metadata.resource_version
        if isinstance(new, UnreadableObject):
            log.warning("kubernetes.unreadable", path=self._path, object="/".join(key), error=new.problem)
            new = None
        self._on_change(key, cast("T | None", new))


def namespace_and_name(found: Object) -> Key:
    """Return an object's namespace and name."""
    return found.metadata.namespace, found.metadata.name
