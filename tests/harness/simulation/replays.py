"""Checks that backups store and serve only what a primary has computed, also if they miscompute."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Sequence
from random import Random
from typing import Any
from unittest import mock

import numpy as np

from paramserver.client.routing import GroupCall
from paramserver.client.steps import StepPush
from paramserver.shard.dense import pushes
from paramserver.shard.dense.steps import StepWork
from paramserver.shard.jobs import Job
from paramserver.shard.messages import Push, SliceVersion
from paramserver.shard.replication.messages import DeltaUpdates, SliceBatch, StepUpdate
from paramserver.shard.replication.replay import UpdateReplay, count_updates
from paramserver.shard.replication.replicated_table import ReplicatedTable
from paramserver.shard.replication.replicator import Replicator
from paramserver.shard.slice import Slice, SliceState
from paramserver.shard.table import ShardTable
from tests.harness.simulation.loop import InvariantViolation
from tests.harness.simulation.scenario import Scenario

FAULT_RATES = 0.0, 0.0, 0.0, 0.02, 0.1, 1.0
"""A seed's fraction of the replays whose result is wrong in the last bit of one element."""
SINGLE_DELTAS_IN_FULL = "single deltas replicated in full"


class ReplayChecker:
    """Makes some replays of steps and deltas disagree, and compares every state of a backup.

    Args:
        seed: Chooses the replays that disagree.
        fail: Aborts the simulation with a message.
        events: Counts the steps and deltas by how they were replicated.
    """

    def __init__(self, seed: int, fail: Callable[[str], None], events: Counter[str]) -> None:
        self._rng = Random(f"replays {seed}")
        self._fail = fail
        self._events = events
        self._fault_rate = self._rng.choice(FAULT_RATES)
        self._spoiled: dict[int, UpdateReplay] = {}
        self._states: dict[tuple[str, int, int, int], set[bytes]] = {}
        """The weights and state that primaries have produced, by table, attempt, slice and update."""
        self._rounds: set[tuple[Slice, int]] = set()
        self._joined: set[tuple[int, int]] = set()
        """The slices and updates of the deltas that joined a round, which a backup cannot replay."""

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Observe all steps, deltas, batches, and pulls from backups."""
        log_push = pushes._log_push
        publish_delta = pushes.DeltaPush._publish
        finish_step = StepWork.finish
        replay_all = Replicator._replay
        receive = ReplicatedTable.receive
        pull = StepPush._pull_backup

        def on_push(table: ShardTable, message: Push, slices: Collection[Slice]) -> None:
            if message.is_delta:
                self._record(table, [*slices])
            log_push(table, message, slices)

        def on_delta(push: pushes.DeltaPush, *, bounded: bool) -> None:
            publish_delta(push, bounded=bounded)
            for slice_, joined in push._rounds.items():
                if (slice_, joined.pulled) in self._rounds:
                    self._joined.add((slice_.index, slice_.n))
                self._rounds.add((slice_, joined.pulled))

        def on_step(work: StepWork, job: Job) -> None:
            before = {slice_: slice_.n for slice_ in work._closing}
            finish_step(work, job)
            if work.table.spec.has_dense_steps:
                self._record(
                    work.table, [slice_ for slice_ in work._closing if slice_.n > before[slice_]]
                )

        async def on_replay(
            replicator: Replicator, request: Any
        ) -> list[tuple[UpdateReplay, bool]]:
            results = await replay_all(replicator, request)
            for replay, matches in results:
                kind = "step" if isinstance(replay.source.update, StepUpdate) else "delta"
                self._events[f"mismatched {kind}s"] += not matches
                if self._spoiled.pop(id(replay), None) is None and not matches:
                    self._fail(f"a backup of slice {replay.index} could not reproduce a {kind}")
            return results

        def on_receive(table: ReplicatedTable, batch: SliceBatch, *rest: Any, **more: Any) -> Any:
            is_acked = receive(table, batch, *rest, **more)
            self._check_stored(table, batch)
            return is_acked

        async def on_pull(push: StepPush, call: GroupCall, *rest: Any) -> list[SliceVersion]:
            versions = await pull(push, call, *rest)
            self._events["pulls from a backup" if versions else "failed pulls from a backup"] += 1
            if versions:
                self._check_served(push, call)
            return versions

        with (
            mock.patch.object(pushes, "_log_push", on_push),
            mock.patch.object(pushes.DeltaPush, "_publish", on_delta),
            mock.patch.object(StepWork, "finish", on_step),
            mock.patch.object(UpdateReplay, "_apply_step", self._faulty(UpdateReplay._apply_step)),
            mock.patch.object(
                UpdateReplay, "_apply_deltas", self._faulty(UpdateReplay._apply_deltas)
            ),
            mock.patch.object(Replicator, "_replay", on_replay),
            mock.patch.object(ReplicatedTable, "receive", on_receive),
            mock.patch.object(StepPush, "_pull_backup", on_pull),
        ):
            yield

    def _faulty(self, apply: Callable[..., None]) -> Callable[..., None]:
        def on_apply(replay: UpdateReplay, *arguments: Any) -> None:
            apply(replay, *arguments)
            if self._rng.random() < self._fault_rate:
                self._spoiled[id(replay)] = replay
                bits = self._rng.choice(replay.new).view(np.uint32)
                bits[self._rng.randrange(bits.size)] ^= 1

        return on_apply

    def _record(self, table: ShardTable, slices: Sequence[Slice]) -> None:
        for slice_ in slices:
            states = self._states.setdefault(
                (table.name, table.attempt, slice_.index, slice_.n), set()
            )
            states.add(_bits(slice_))

    def _check_stored(self, table: ReplicatedTable, batch: SliceBatch) -> None:
        local = table.slices[batch.slice]
        update = batch.update
        states = self._states.get((table.name, table.attempt, batch.slice, local.backup.n), ())
        if not states and update is None:
            return  # initial or restored weights, or a table that has neither steps nor deltas
        if local.backup.n < batch.n or _bits(local.backup) not in states:
            self._fail(f"a backup of slice {batch.slice} differs from its primary at {batch.n}")
        kind = "steps" if table.layout.has_steps else "deltas"
        if update is not None:
            self._events[f"{kind} replicated as {'pushes' if update.encoded else 'sums'}"] += 1
            self._events[f"{kind} forwarded by a backup"] += local.replica.position.depth > 1
        elif batch.arrays and batch.prev_index is not None:
            self._events[f"{kind} replicated in full"] += 1
            if not table.layout.has_steps and count_updates(batch.changes) == 1:
                self._events[SINGLE_DELTAS_IN_FULL] += (batch.slice, batch.n) not in self._joined
        if isinstance(update, DeltaUpdates):
            self._events["batches of several deltas"] += len(update.encoded) > 1
        if isinstance(update, StepUpdate):
            self._events["steps replayed with clipping"] += table.layout.spec.optimizer.clips
            self._events["pushes handed to a backup"] += any(s.token for s in update.encoded)

    def _check_served(self, push: StepPush, call: GroupCall) -> None:
        assert push._into is not None
        step = push._step + 1
        bounds = call.group.entry.spec.bounds
        for index in call.group.indices:
            weights = push._into.weights[bounds[index] : bounds[index + 1]].tobytes()
            states = self._states.get((call.router.table, call.router.attempt, index, step), ())
            if not any(state.startswith(weights) for state in states):
                self._fail(f"a backup served weights that slice {index} never had at step {step}")


def check_deltas_stayed_compressed(scenario: Scenario, events: Counter[str]) -> None:
    """Raise `InvariantViolation` if a backup got a whole slice for one delta, without a reason.

    A slow link is a reason: a batch that is acknowledged too late is sent again in full.
    """
    is_spread = len(set(scenario.hosts)) == len(scenario.members) > 1
    may_replay = scenario.spec.table.has_compressed_deltas and not events["mismatched deltas"]
    is_quiet = scenario.is_fault_free and scenario.bandwidth is None
    if is_quiet and is_spread and may_replay and events[SINGLE_DELTAS_IN_FULL]:
        raise InvariantViolation("a backup on another host got a whole slice for one delta")


def _bits(replica: SliceState) -> bytes:
    return b"".join(array.tobytes() for array in (replica.weights.array, *replica.state))
