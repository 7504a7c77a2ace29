"""Removes peers seen dead, and remembers them: a peer that lives registers again at once."""

from __future__ import annotations

import asyncio
import logging

from paramserver.base.timing import REREGISTER_TIMEOUT
from paramserver.base.waiting import Notifier
from paramserver.coordination.election import Election
from paramserver.coordination.members import Members
from paramserver.errors import BadVersion, NoNode, Unavailable

log = logging.getLogger(__name__)

MAX_TRACKED_REMOVALS = 1024


class Removals:
    """The peers, by name and incarnation, that this peer removed as the leader.

    ``changes`` is notified when a suspect has not come back in time.
    """

    def __init__(self, members: Members, election: Election, changes: Notifier) -> None:
        self._members = members
        self._election = election
        self._changes = changes
        self._removed_at: dict[tuple[str, int], float] = {}
        self._timer: asyncio.TimerHandle | None = None

    def __repr__(self) -> str:
        return f"<Removals {sorted(self._removed_at)}>"

    async def remove(self, name: str, incarnation: int) -> bool:
        """Remove a peer seen dead from members and election, as the leader; False if it had gone.

        Raises:
            Fenced: this peer does not lead, or no longer.
            Unavailable, OutcomeUnknown, SessionExpired: look again, and try again if need be.
        """
        ops = [
            *await self._members.delete_ops(name, incarnation),
            *await self._election.delete_ops(name, incarnation),
        ]
        if not ops:
            return False
        loop = asyncio.get_running_loop()
        # Before the write: if its answer is lost, it may have been carried out.
        self._removed_at[name, incarnation] = loop.time()
        try:
            await self._election.fenced(ops)
        except (NoNode, BadVersion) as error:
            raise Unavailable(f"{name} has changed meanwhile") from error
        finally:
            self.close()
            self._timer = loop.call_later(REREGISTER_TIMEOUT, self._changes.notify)
        log.debug("%s was seen dead: removed from the members", name)
        return True

    @property
    def removed(self) -> frozenset[tuple[str, int]]:
        """The peers removed that did not come back in time, so they are dead."""
        latest = asyncio.get_running_loop().time() - REREGISTER_TIMEOUT
        return frozenset(peer for peer, at in self._removed_at.items() if at <= latest)

    @property
    def suspects(self) -> frozenset[tuple[str, int]]:
        """The peers removed a moment ago: those that live come back at once."""
        return frozenset(self._removed_at) - self.removed

    def clear_reregistered(self) -> None:
        """Forget the peers that have come back."""
        for peer in self._members.current.values():
            self._removed_at.pop(peer.id, None)
        while len(self._removed_at) > MAX_TRACKED_REMOVALS:
            del self._removed_at[next(iter(self._removed_at))]

    def close(self) -> None:
        """Notify no more."""
        if self._timer is not None:
            self._timer.cancel()
