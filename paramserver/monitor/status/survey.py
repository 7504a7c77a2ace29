"""Asks schedulers and shards for what only they know, while somebody reads this peer's status."""

from __future__ import annotations

import asyncio
import contextlib
import math
import time
from dataclasses import dataclass, field
from itertools import starmap

from paramserver.base import PeerId
from paramserver.cluster import ClusterMap
from paramserver.coordination import Member
from paramserver.errors import ParamserverError
from paramserver.monitor.status.messages import GetLocalStatus
from paramserver.rpc import ConnectionPool, RequestMessage
from paramserver.scheduler import EndedRun, RunDocument
from paramserver.scheduler.messages import WatchRun

TIMEOUT = 1.0
"""Seconds to wait for an answer. The page counts a peer as offline after twice that."""
FRESH_FOR = 0.5
"""Seconds for which readers share the answers, so that many readers add no load."""
OUTDATED_AFTER = 5.0
"""Seconds for which a run's status stands in for a scheduler that does not answer."""


@dataclass(slots=True)
class Answers:
    """What other peers have reported.

    Attributes:
        runs: The status of active runs, by name, with the monotonic time of its arrival.
        updates: The number of updates of each table, by name.
        last_run: The final status of the run that has ended last.
    """

    runs: dict[str, tuple[RunDocument, float]] = field(default_factory=dict)
    updates: dict[str, int] = field(default_factory=dict)
    last_run: RunDocument | None = None


class PeerSurvey:
    """Collects `Answers` on demand.

    Args:
        me: This peer, which is not asked.
        pool: Connections of its own. A failure to connect must not count as a broken link, or
            opening a page could make the leader move slices.
    """

    def __init__(self, me: PeerId, pool: ConnectionPool) -> None:
        self._me = me
        self._pool = pool
        self._answers = Answers()
        self._answered = -math.inf
        self._lock = asyncio.Lock()

    async def ask(self, cluster_map: ClusterMap, ended: EndedRun | None) -> Answers:
        """Return recent answers about the runs and tables of a map, and about the ``ended`` run."""
        async with self._lock:
            if time.monotonic() - self._answered >= FRESH_FOR:
                self._answers = await self._collect(cluster_map, ended)
                self._answered = time.monotonic()
            return self._answers

    async def _collect(self, cluster_map: ClusterMap, ended: EndedRun | None) -> Answers:
        oldest = time.monotonic() - OUTDATED_AFTER
        earlier = self._answers
        answers = Answers({name: one for name, one in earlier.runs.items() if one[1] > oldest})
        if ended is not None:
            # A script's scheduler exits with its run, so it may never be asked again.
            finished = [one for one, _ in earlier.runs.values() if one["phase"] == "finished"]
            seen = filter(None, [earlier.last_run, *finished])
            answers.last_run = next(filter(ended.is_described_by, seen), None)

        async def ask_scheduler(run: str) -> None:
            scheduler = cluster_map.scheduler_chain(run).members[0]
            if reply := await self._request(scheduler, WatchRun(run=run, after=-1)):
                answers.runs[run] = reply.state, time.monotonic()

        async def ask_peer(member: Member, last_run: str | None) -> None:
            if reply := await self._request(member, GetLocalStatus(last_run)):
                answers.last_run = reply.last_run or answers.last_run
                for table, count in reply.updates.items():
                    answers.updates[table] = max(count, answers.updates.get(table, 0))

        primaries = (c.members[0] for c in cluster_map.chains if c.owner.kind == "table")
        asked: dict[Member, str | None] = dict.fromkeys(primaries)
        if ended is not None and answers.last_run is None and not cluster_map.runs:
            asked[ended.scheduler] = ended.entry.name
        await asyncio.gather(
            *map(ask_scheduler, cluster_map.runs), *starmap(ask_peer, asked.items())
        )
        return answers

    async def _request[A](self, member: Member, message: RequestMessage[A]) -> A | None:
        """Return another peer's reply, or None if there is none in time."""
        if member.id != self._me:
            with contextlib.suppress(ParamserverError, TimeoutError):
                async with asyncio.timeout(TIMEOUT):
                    return await self._pool.request(member.address, message, timeout=TIMEOUT)
        return None
