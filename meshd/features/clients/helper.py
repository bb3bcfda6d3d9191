"""Tells the root helper (cli/meshctl/wgclients) which clients to serve.

Each client needs a network namespace, which the daemon may not create. A request lists all clients, and the
helper stops serving any other. Request and answer are one line of JSON each. The helper keeps running through
an upgrade, so fields may be added but not changed.
"""

import os
from pathlib import Path

import msgspec
import trio

from meshd.errors import Unavailable

SOCKET = "clients.sock"
ANSWER_MAX_BYTES = 1 << 20
ANSWER_S = 120.0  # after a reboot, the helper attaches every client before it answers


class DesiredClient(msgspec.Struct, frozen=True):
    """A client that the helper is to serve. JSON has the keys in base64, as WireGuard writes them."""

    private_key: bytes  # this host's key for the client, never the client's own
    public_key: bytes  # the client's key
    port: int
    # The network's MTU, although the client's is lower. A bridge that tracks connections reassembles
    # fragments, and a device with a lower MTU would then refuse the IPv6 packets for ever.
    mtu: int
    subnets: list[str]
    gateways: list[str]


class ClientReport(msgspec.Struct, frozen=True):
    """The helper's report on one client."""

    problem: str = ""  # why the client cannot connect, or ""
    hint: str = ""
    handshake: int = 0  # the Unix time of the latest handshake, or 0 if there was none
    received_bytes: int | None = None  # from the client, with keepalives; an earlier helper omits it


class HelperUnavailable(Unavailable):
    """The helper does not answer."""

    def __init__(self, why: str) -> None:
        under_systemd = "NOTIFY_SOCKET" in os.environ
        self.remedy = (
            "systemctl restart meshd-clients.socket" if under_systemd else "meshctl client serve --background"
        )
        super().__init__(f"the helper that serves clients {why}", f"run: {self.remedy}")


async def sync_clients(
    run_dir: str, clients: dict[str, DesiredClient], *, handshakes: bool
) -> dict[str, ClientReport]:
    """Have the helper serve exactly these clients. Return its reports by id. Raises HelperUnavailable.

    The reports have ``handshake`` and ``received_bytes`` only if ``handshakes`` is set.
    """
    request = msgspec.json.encode({"clients": clients, "handshakes": handshakes})
    answer = b""
    try:
        with trio.fail_after(ANSWER_S):
            async with await trio.open_unix_socket(str(Path(run_dir, SOCKET))) as stream:
                await stream.send_all(request + b"\n")
                while len(answer) < ANSWER_MAX_BYTES and (more := await stream.receive_some()):
                    answer += more
        return msgspec.json.decode(answer, type=dict[str, ClientReport])
    except trio.TooSlowError:
        raise HelperUnavailable(f"did not answer within {ANSWER_S:g} s") from None
    except OSError:
        raise HelperUnavailable("is not running") from None
    except (trio.BrokenResourceError, msgspec.DecodeError):
        raise HelperUnavailable("stopped before it answered") from None
