"""Checks that the backups of a DiLoCo run are bit-identical to a primary, also if they miscompute."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from random import Random
from typing import Any
from unittest import mock

from paramserver.base.arrays import Floats
from paramserver.shard.jobs import Job
from paramserver.shard.replication.messages import SliceBatch
from paramserver.shard.replication.replay import Replay
from paramserver.shard.replication.replicated_table import ReplicatedTable
from paramserver.shard.rounds.state import RoundWork

FAULT_RATES = 0.0, 0.0, 0.1, 0.1, 1.0
"""A seed's fraction of the replays that start from a wrong weight or momentum."""


class ReplayChecker:
    """Makes some replays of rounds disagree, and compares every state that a backup stores.

    Args:
        seed: Chooses the replays that disagree.
        fail: Aborts the simulation with a message.
        events: Counts the rounds by how they were replicated.
    """

    def __init__(self, seed: int, fail: Callable[[str], None], events: Counter[str]) -> None:
        self._rng, self._fail, self._events = Random(f"replays {seed}"), fail, events
        self._fault_rate = self._rng.choice(FAULT_RATES)
        self._states: dict[str, set[tuple[int, int, bytes]]] = {}

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Observe all rounds and batches."""
        finish, run, receive = RoundWork.finish, Replay.run, ReplicatedTable.receive

        def on_finish(work: RoundWork, job: Job) -> None:
            finish(work, job)
            self._states.setdefault(work.table.name, set()).update(
                (s.index, s.n, _bits([s.weights.array, *s.state])) for s in work._rounds
            )

        def on_run(replay: Replay, *runners: Any) -> bool:
            old = [array.copy() for array in replay.old]
            if self._rng.random() < self._fault_rate:
                self._rng.choice(old)[self._rng.randrange(old[0].size)] += 1
            result = run(replace(replay, old=old), *runners)
            self._events["mismatched rounds"] += not result
            if not result and not self._fault_rate:
                self._fail(f"a backup of slice {replay.index} could not reproduce a round")
            return result

        def on_receive(table: ReplicatedTable, batch: SliceBatch, *rest: Any, **more: Any) -> Any:
            is_acked = receive(table, batch, *rest, **more)
            if table.name in self._states and batch.n:
                self._check(table, batch)
            return is_acked

        with (
            mock.patch.object(RoundWork, "finish", on_finish),
            mock.patch.object(Replay, "run", on_run),
            mock.patch.object(ReplicatedTable, "receive", on_receive),
        ):
            yield

    def _check(self, table: ReplicatedTable, batch: SliceBatch) -> None:
        local = table.slices[batch.slice]
        state = batch.slice, local.backup.n, _bits(local.backup.arrays)
        if local.backup.n < batch.n or state not in self._states[table.name]:
            self._fail(f"a backup of slice {batch.slice} differs from its primary at {batch.n}")
        if batch.update is not None:
            self._events[
                f"rounds replicated as {'pushes' if batch.update.encoded else 'sums'}"
            ] += 1
            self._events["rounds forwarded by a backup"] += local.replica.position.depth > 1
        elif batch.arrays and batch.prev_index is not None:
            self._events["rounds replicated in full"] += 1


def _bits(arrays: Sequence[Floats]) -> bytes:
    return b"".join(array.tobytes() for array in arrays)
