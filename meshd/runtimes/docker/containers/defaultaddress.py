"""Finds the address to which the calling dockerd binds a port that names none."""

import trio

from meshd.errors import Unavailable
from meshd.runtimes.docker.containers.requesters import RequesterIdentifier
from meshd.runtimes.docker.helper import bindaddress, engine
from meshd.runtimes.docker.helper.helperlink import HelperError


class DefaultBindAddress:
    """Learns the default once for each dockerd process, because dockerd reads it only when it starts."""

    def __init__(self, requesters: RequesterIdentifier) -> None:
        self.dockerd_pid = 0  # the sender of the latest call to the plugin
        self._requesters = requesters
        self._known: dict[int, str] = {}  # by process id

    async def get(self) -> str:
        """Return the address, or "" for all addresses. Raises Unavailable."""
        pid = self.dockerd_pid
        if pid not in self._known:
            try:
                self._known = {pid: await self._read(pid)}
            except (OSError, HelperError, trio.TooSlowError) as error:
                raise Unavailable(
                    f"-p: cannot read Docker's default address for ports: {engine.describe_error(error)}",
                    "see meshctl status, or name an address, as in -p 127.0.0.1:80:80 or -p 0.0.0.0:80:80",
                ) from None
        return self._known[pid]

    async def _read(self, pid: int) -> str:
        try:
            return await trio.to_thread.run_sync(bindaddress.of_process, pid)
        except OSError as error:  # meshd.service hides dockerd's process, and the file may be only for root
            if (link := await self._requesters.helper()) is None:
                raise HelperError(f"{error}, and the unit meshd-docker-names does not answer") from None
        with trio.fail_after(engine.ANSWER_S):
            return "".join(await link.ask("bind-address", str(pid)) or ())
