"""Decides when, and to which addresses, this host sends a HELLO: the datagram that starts a handshake.

Until some peer is alive, HELLOs go to the seeds (the configured addresses) and to all known members. After
that they go only to the seeds that are not live members, since that is how two separate clusters merge. An
unanswered HELLO is retried a few times.
"""

from collections.abc import Callable, Iterable, Mapping, Sequence

from meshd.core.swim.members import Member, State
from meshd.model import Address, HostId, Rng

# How often a host without a live peer tries a handshake with the seeds and the known members.
JOIN_RETRY_S = 1.0
JOIN_TARGETS = 64  # the most addresses with which a handshake is started in one round
SEED_CHECK_S = 10.0  # how often a handshake is tried with each seed address that belongs to no live member
# The delay before an unanswered handshake request (HELLO) is first repeated; later delays double.
HELLO_RETRY_S = 0.2


class HelloSchedule:
    """Schedules HELLOs, the datagrams that start a handshake in which two hosts learn each other's session.

    ``own`` is this host's address, to which no HELLO is sent. ``hello`` is called to send a HELLO.
    ``unanswered`` is called with each address that has not answered in time. ``address_of`` returns the
    address in use for a member, which NAT may have changed.
    """

    def __init__(
        self,
        own: Address,
        seeds: Sequence[Address],
        rng: Rng,
        now: float,
        hello: Callable[[Address, float], None],
        unanswered: Callable[[Address, float], None],
        address_of: Callable[[Member], Address],
    ) -> None:
        self.own = own
        self.seeds = tuple(seeds)
        self._rng = rng
        self._hello = hello
        self._unanswered = unanswered
        self._address_of = address_of
        # For each address that has not answered a handshake request: when to retry, and the delay after that
        # retry.
        self._retries: dict[Address, tuple[float, float]] = {}
        self._greeted_at: dict[Address, float] = {}
        self._join_at = now
        self._first = True

    def deadline(self) -> float:
        """Monotonic seconds when ``tick`` is due."""
        if not self._retries:
            return self._join_at
        return min([self._join_at, *(at for at, _ in self._retries.values())])

    def restart(self, now: float) -> None:
        """Schedule a new handshake with all hosts, because this host has a new session."""
        self._greeted_at.clear()
        self._first = True
        self._join_at = now

    def expedite_next_round(self, now: float) -> None:
        """Bring the next round of handshake attempts forward, because a member's state has changed."""
        self._join_at = min(self._join_at, now + JOIN_RETRY_S)

    def start_handshake(self, address: Address, now: float) -> None:
        """Start a handshake by sending a HELLO to ``address``, unless a HELLO was just sent there."""
        if address != self.own and now - self._greeted_at.get(address, -1e9) >= HELLO_RETRY_S:
            self._greeted_at[address] = now
            self._hello(address, now)
            self._retries[address] = (now + HELLO_RETRY_S, 2 * HELLO_RETRY_S)

    def answered(self, address: Address) -> None:
        """Stop repeating the handshake request to ``address``, which has answered."""
        self._retries.pop(address, None)

    def tick(self, members: Mapping[HostId, Member], now: float) -> None:
        """Send the handshake requests (HELLOs) that are due, including retries."""
        self.join(members, now)
        for address, (at, wait) in list(self._retries.items()):
            if now >= at:
                self._greeted_at[address] = now
                self._hello(address, now)
                self._unanswered(address, now)
                if wait >= JOIN_RETRY_S:
                    del self._retries[address]  # give up; a later join, probe or message sends a new HELLO
                else:
                    self._retries[address] = (now + wait, 2 * wait)

    def join(self, members: Mapping[HostId, Member], now: float) -> None:
        """If a round is due, start handshakes with the seed addresses that belong to no live member.

        In the first round, and while no peer is alive, all seeds and known members are contacted.
        """
        if now < self._join_at:
            return
        live = [member for member in members.values() if member.state == State.ALIVE]
        alive = {*(member.address for member in live), *map(self._address_of, live)} - {self.own}
        if alive and not self._first:
            self._join_at = now + SEED_CHECK_S
            targets = [seed for seed in self.seeds if seed not in alive]
        else:
            self._join_at = now + JOIN_RETRY_S
            known = [member.address for member in members.values() if member.state != State.LEFT]
            # The seeds come first, because they may be the only ones of many addresses that still answer.
            targets = self._sample_addresses(self.seeds, JOIN_TARGETS)
            targets += self._sample_addresses(
                (each for each in known if each not in targets), JOIN_TARGETS - len(targets)
            )
        self._first = False
        for address in targets:
            self.start_handshake(address, now)

    def _sample_addresses(self, addresses: Iterable[Address], most: int) -> list[Address]:
        """Return the distinct addresses, or a random choice of them if there are more than ``most``."""
        distinct = list(dict.fromkeys(addresses))
        if len(distinct) > most:
            return self._rng.sample(distinct, most)
        return distinct
