"""Removes the znodes of peers that seem dead. A peer that is alive registers again at once."""

from __future__ import annotations

import asyncio
import logging

from paramserver.base import REREGISTER_TIMEOUT, Notifier
from paramserver.coordination.election import Election
from paramserver.coordination.members import Members
from paramserver.errors import BadVersion, NoNode, Unavailable

log = logging.getLogger(__name__)

MAX_TRACKED_REMOVALS = 1024


class Removals:
    """Tracks the peers, by name and incarnation, that this peer evicted as the leader.

    ``changes`` is notified when an evicted peer's time to re-register has elapsed.
    """

    def __init__(self, members: Members, election: Election, changes: Notifier) -> None:
        self._members = members
        self._election = election
        self._changes = changes
        self._removed_at: dict[tuple[str, int], float] = {}
        self._timer: asyncio.TimerHandle | None = None

    async def remove(self, name: str, incarnation: int) -> bool:
        """Delete a suspected peer's member and election znodes; return False if it has none.

        Raises:
            Fenced: This peer is not the leader.
            Unavailable, OutcomeUnknown, SessionExpired: Check the peer again and retry.
        """
        ops = [
            *await self._members.delete_ops(name, incarnation),
            *await self._election.delete_ops(name, incarnation),
        ]
        if not ops:
            return False
        loop = asyncio.get_running_loop()
        # Record first: the write may be applied even if its reply is lost.
        self._removed_at[name, incarnation] = loop.time()
        try:
            await self._election.fenced(ops)
        except (NoNode, BadVersion) as error:
            raise Unavailable(f"the znodes of {name} changed during its eviction") from error
        finally:
            self.close()
            self._timer = loop.call_later(REREGISTER_TIMEOUT, self._changes.notify)
        log.debug("evicted suspected peer %s", name)
        return True

    @property
    def removed(self) -> frozenset[tuple[str, int]]:
        """Evicted peers that did not re-register in time and are considered dead."""
        latest = asyncio.get_running_loop().time() - REREGISTER_TIMEOUT
        return frozenset(peer for peer, at in self._removed_at.items() if at <= latest)

    @property
    def suspects(self) -> frozenset[tuple[str, int]]:
        """Recently evicted peers that may still re-register."""
        return frozenset(self._removed_at) - self.removed

    def clear_reregistered(self) -> None:
        """Stop tracking evicted peers that have re-registered."""
        for peer in self._members.current.values():
            self._removed_at.pop(peer.id, None)
        while len(self._removed_at) > MAX_TRACKED_REMOVALS:
            del self._removed_at[next(iter(self._removed_at))]

    def close(self) -> None:
        """Cancel the pending notification."""
        if self._timer is not None:
            self._timer.cancel()
