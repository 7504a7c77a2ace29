"""Reaches a peer at the address that the user gave, if the one that it advertises does not lead to it.

A shard behind ``docker -p`` or ``ssh -L`` advertises its inner address unless it is told otherwise. For
the client, nobody listens there, or another cluster's peer does. The handshake tells who has answered.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Sequence

from paramserver.base import HEDGE_DELAY, PeerId, hedged_request
from paramserver.coordination import Member
from paramserver.errors import NotReady, RequestFailed, Unreachable
from paramserver.rpc import Channel, Dialer


class ForwardingDialer:
    """A `Dialer` that falls back on the addresses that a client was given.

    Args:
        network: Makes the connections.
        seeds: Those addresses.
        members: Returns the members in the newest cluster map.
    """

    def __init__(
        self, network: Dialer, seeds: Sequence[str], members: Callable[[], Sequence[Member]]
    ) -> None:
        self._network = network
        self._seeds = seeds
        self._members = members
        self._reached: dict[str, PeerId] = {}  # who has last answered at a seed or at a member

    async def connect(self, address: str, timeout: float) -> Channel:
        """Connect to the member that advertises ``address``, or else to whoever listens there."""
        members = {member.address: member.id for member in self._members()}
        known = {*members, *self._seeds}
        self._reached = {at: peer for at, peer in self._reached.items() if at in known}
        wanted = members.get(address)
        seeds = [at for at in self._seeds if at not in members]
        seeds = [at for at in seeds if self._reached.get(at, wanted) == wanted]
        # Where a peer has answered before, a refusal means that it has died, and must not be delayed.
        if wanted is None or not seeds or self._reached.get(address) == wanted:
            return await self._dial(address, timeout)
        return await self._race(wanted, address, seeds, timeout)

    async def _dial(self, address: str, timeout: float) -> Channel:
        channel = await self._network.connect(address, timeout)
        self._reached[address] = PeerId(channel.remote.name, channel.remote.incarnation)
        return channel

    async def _race(
        self, wanted: PeerId, address: str, seeds: Sequence[str], timeout: float
    ) -> Channel:
        """Return the first connection that leads to ``wanted``; its own address has a head start."""
        opened: list[Channel] = []
        errors: dict[str, RequestFailed | NotReady] = {}

        async def attempt(at: str) -> Channel:
            try:
                opened.append(channel := await self._dial(at, timeout))
                if self._reached[at] != wanted:
                    raise Unreachable(
                        f"{wanted.name} advertises {at}, where another peer answers: if it has not "
                        "just restarted, set its cluster.advertise"
                    )
            except (RequestFailed, NotReady) as error:
                errors[at] = error.copy()
                raise
            return channel

        try:
            with contextlib.suppress(RequestFailed, NotReady):
                winner = await hedged_request(map(attempt, (address, *seeds)), HEDGE_DELAY)
                opened.remove(winner)
                return winner
            raise errors[address].copy()
        finally:
            for channel in opened:
                await channel.close()
