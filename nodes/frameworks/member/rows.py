"""A member's access to the sparse tables of its run.

The run's table takes one step for each step of the script. All workers know a step's whole gradient,
and each of them pushes it as the step's only microbatch. The shards apply the first push and ignore the
others, so no worker depends on another one to complete the step.

Every read names its step. A worker can push step ``t`` only after a collective at which all others have
checked in, so no member is more than one step behind the table, and the shards retain that step.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from functools import partial

import numpy as np

from nodes.frameworks.member.session import SchedulerSession
from paramserver.base import Backoff, Floats, Span
from paramserver.client import PartialSum, RowCursor, StepPush, TableClient
from paramserver.config import Keys, RowBlock, Rows
from paramserver.errors import TryAgain
from paramserver.shard.messages import SliceVersion
from paramserver.training import run_router
from paramserver.worker import TRANSIENT_ERRORS


class MemberRows:
    """Pulls and pushes rows for one member. Its coroutines raise like those of `ScriptMember`.

    The argument ``table`` is a position in `TableSpec.sparse_tables`.
    """

    def __init__(self, session: SchedulerSession) -> None:
        assert session.spec.table is not None
        self._session = session
        self._spec = session.spec.table
        self._client = TableClient(run_router(session.peer, session.spec), session.me)
        self._zeros = np.zeros(self._spec.size, np.float32)

    async def initialize(self) -> None:
        """Make the empty table ready for step 0, in an attempt that starts at the script's top."""
        await self._retry(partial(self._client.initialize, self._zeros))

    async def pull_rows(self, step: int, table: int, keys: Keys, training: bool) -> Floats:
        """Return the weights of ascending, distinct keys at the start of ``step``, float32 [n, dim].

        Unless ``training`` is True, a key without a row reads as zeros.
        """
        wanted = [keys if index == table else keys[:0] for index in range(len(self._spec.rows))]
        pulled = await self._retry(
            lambda: self._client.pull_rows(wanted, step=step, zeros=not training, in_step=training)
        )
        self._require_step(step, pulled.versions.values())
        return pulled.weights[table]

    async def push_rows(self, step: int, rows: Rows) -> None:
        """Push the whole gradient of ``step``, and wait until all replicas of the table have it."""
        router = self._client.router
        sums = [PartialSum(Span(0, 1), 1, self._zeros, rows=rows)]
        push = partial(StepPush, router, self._session.me, sums, step=step, microbatches=1)
        await self._retry(lambda: push(rows_checked=True).send(bounded=True))

    async def all_rows(self, step: int, table: int) -> RowBlock:
        """Return all keys and weights of a sparse table at the start of ``step``."""
        cursor = RowCursor(self._client.router, table, step)
        keys = []
        weights = []
        while not cursor.done:
            page, version = await self._retry(cursor.next_page)
            self._require_step(step, [version])
            keys.append(page.keys)
            weights.append(page.values)
        return RowBlock(np.concatenate(keys), np.concatenate(weights))

    def _require_step(self, step: int, versions: Iterable[SliceVersion]) -> None:
        if any(version.step != step for version in versions):
            raise TryAgain(f"the other workers have gone on from step {step} without this one")

    async def _retry[T](self, work: Callable[[], Awaitable[T]]) -> T:
        """Await ``work`` through failovers, until the session ends or it has failed for too long.

        The leader waits ``recovery_timeout`` for a lost slice, from the time at which it notices the
        loss. A worker waits longer, because giving up costs its state, and the slice may still return.
        """
        patience = 2 * self._session.spec.recovery_timeout + self._session.spec.timeout
        session = self._session
        backoff = Backoff()
        result = list[T]()

        async def run() -> None:
            deadline = None
            while not result:
                try:
                    result.append(await work())
                except TRANSIENT_ERRORS:
                    deadline = deadline or session.clock() + patience
                    if session.clock() > deadline:
                        raise
                    await backoff.sleep()
            session.changes.notify()

        session.spawn(run())
        await session.until(lambda: result)
        return result[0]
