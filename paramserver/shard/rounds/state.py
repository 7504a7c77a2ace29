"""DiLoCo's outer step: a slice collects pushes into a round, and applies their mean. No I/O.

A push is deduplicated like any ASP push: it is in flight while its round is open, and is acknowledged
once the round is applied and replicated. A failover loses open rounds, and their workers push again.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from paramserver.base import Floats, PeerId
from paramserver.errors import NonFinite, ParamserverError, Rejected
from paramserver.shard.jobs import Job, Merge
from paramserver.shard.memory import allocate_resident
from paramserver.shard.messages import AwaitRound, JoinRound, RoundRules
from paramserver.shard.replication.messages import (
    MAX_ENCODED_PUSHES,
    DedupEntry,
    OuterStep,
    RoundUpdate,
)
from paramserver.shard.rounds.outer_step import add_push, has_rounds
from paramserver.shard.slice import LastUpdate, Round, Slice
from paramserver.shard.table import ShardTable, Work, require_writable
from paramserver_kernels.errors import NotFinite

PAST_ROUNDS = 8
"""The number of past rounds whose example counts a slice remembers, for `share_of`."""


def require_rounds(table: ShardTable) -> None:
    """Raise `Rejected` unless the table supports DiLoCo rounds."""
    if not has_rounds(table.spec):
        raise Rejected(
            f"table {table.name!r} has no rounds: they require ASP and plain SGD or Nesterov "
            "momentum, without sparse tables"
        )


def slices_without(
    table: ShardTable, slices: Sequence[Slice], message: JoinRound | AwaitRound
) -> list[Slice]:
    """Return the slices to which a DiLoCo push is new: neither applied nor waiting in a round.

    Raises:
        Rejected, NotReady: The table has no rounds, or accepts no pushes now.
        Evicted, StaleSequence: See `paramserver.shard.dedup.DedupLog.check`.
    """
    require_rounds(table)
    require_writable(table, slices)
    table.raise_if_paused(min(slice_.n for slice_ in slices))
    worker = PeerId(message.worker, message.incarnation)
    seen = table.dedup.check(worker, message.sequence, message.acknowledged_below)
    return [s for s in slices if not (seen.applied | seen.in_flight) >> s.index & 1]


def overtaken(slices: Sequence[Slice], rules: RoundRules) -> list[Slice]:
    """Return the slices whose open DiLoCo round is older than the round that a new push is for.

    These rounds must close before the push is added. If the push joined such a round, the workers
    would stay one round apart from then on, and would wait for each other in every round.
    """
    return [s for s in slices if s.round is not None and s.round.sync < rules.sync]


def join_rounds(
    table: ShardTable,
    message: JoinRound,
    new: Sequence[Slice],
    values: Floats,
    body: memoryview,
    now: float,
) -> None:
    """Add a push to the open round of each slice in ``new``, and mark the push as in flight.

    Args:
        table: The table.
        message: The push, with its rules.
        new: The push's slices that have not received it before.
        values: The concatenated values for all of the push's slices.
        body: The request body, from which ``values`` were decoded if the push is compressed.
        now: The time in seconds.

    Raises:
        OutOfMemory: Nothing was changed.
    """
    worker = PeerId(message.worker, message.incarnation)
    examples = message.rules.examples
    entry = DedupEntry(*worker, message.sequence, message.acknowledged_below, ticket=message.ticket)
    sync = message.rules.sync
    rounds = {s.index: s.round or Round(allocate_resident(s.size), now, sync) for s in new}
    encoded = _copy_encoded(table, message, rounds, body)
    start = 0
    for index, _, version in message.slices:
        slice_ = table.slices[index]
        if (round_ := rounds.get(index)) is not None:
            slice_.round = round_
            own = values[start : start + slice_.size]
            trainable = table.trainable_size(slice_)
            add_push(round_.total, own, examples, round_.examples, trainable)
            round_.examples += examples
            round_.version = max(round_.version, version)
            round_.pushes.append(entry)
            round_.encoded = (
                [*round_.encoded, (examples, encoded[index])] if index in encoded else []
            )
        start += slice_.size
    mask = sum(1 << index for index in rounds)
    table.dedup.begin(worker, message.sequence, message.acknowledged_below, mask, message.ticket)


def _copy_encoded(
    table: ShardTable, message: JoinRound, rounds: dict[int, Round], body: memoryview
) -> dict[int, Floats]:
    """Copy a compressed push's payloads by slice index, so that backups can replay the rounds.

    A slice is left out once its round's encoded pushes would be too many, or as large as their sum.
    The backups are then sent the sum or the weights instead.
    """
    if table.codec is None or not message.encoded or not _has_backups(table):
        return {}
    words = np.frombuffer(body, np.float32)
    copies = {}
    for index, *_ in message.slices:
        payload, words = np.split(words, [table.codec.sizes[index] // 4])
        round_ = rounds.get(index)
        if round_ is not None and len(round_.encoded) == len(round_.pushes):
            count = len(round_.pushes) + 1
            if count <= MAX_ENCODED_PUSHES and count * payload.size < round_.total.size:
                copies[index] = table.gradients.copy(payload)
    return copies


def _has_backups(table: ShardTable) -> bool:
    return table.replication is not None and table.replication.has_backups


def closes_at(round_: Round, rules: RoundRules, now: float) -> float:
    """Return the time at which a round closes if no further push arrives.

    This also records in the round how many workers it waits for, and when it reached its quorum.
    """
    round_.workers = rules.workers
    if len(round_.pushes) >= rules.workers:
        return now
    if len(round_.pushes) >= rules.quorum:
        round_.quorum_at = min(round_.quorum_at, now)
    return min(round_.quorum_at + rules.grace, round_.opened_at + rules.timeout)


def share_of(round_: Round, n: int, past: Sequence[int]) -> float:
    """Return the fraction of an outer step that a closed round takes, which is normally 1.

    A whole step for only a few examples would give them too much weight, and would apply the momentum
    once too often (Liu et al. 2024). So the fraction is smaller in two cases:

    - If all pushes of the round were computed from outdated weights, the round gets the weight that
      its examples would have had in the rounds that they missed.
    - If the round closed without some workers, and has less than half of the usual number of
      examples, it gets the ratio of its examples to the usual number.

    Args:
        round_: The round.
        n: The number of updates that the slice has applied.
        past: The example counts of the slice's latest rounds, newest first. It is empty on a new
            primary.
    """
    examples = round_.examples
    pushes = len(round_.pushes)
    usual = max(past, default=examples * max(round_.workers / pushes, 1))
    missed = max(n - round_.version, 0)
    whole = examples + sum(past[:missed]) + usual * max(missed - len(past), 0)
    if pushes < round_.workers and 2 * examples < usual:
        whole = max(whole, usual)
    return examples / whole


class RoundWork(Work):
    """Closes the open rounds of slices, and applies the outer optimizer to their weighted means."""

    retry_on_oom = True

    def __init__(self, table: ShardTable, slices: Sequence[Slice]) -> None:
        super().__init__(table, slices)
        self._rounds = {slice_: slice_.round for slice_ in slices if slice_.round is not None}
        self._merges: dict[Slice, Merge] = {}
        for slice_ in slices:
            slice_.round = None

    def prepare(self) -> Job:
        """Return the job that computes the new weights and momentum."""
        table = self.table
        for slice_, round_ in self._rounds.items():
            rate, momentum, _ = table.spec.optimizer.hyperparameters_at(slice_.n)
            share = share_of(round_, slice_.n, slice_.past_rounds)
            self._merges[slice_] = Merge(
                OuterStep(float(round_.examples), share, float(rate), float(momentum)),
                round_.total,
                table.trainable_size(slice_),
                (slice_.weights.array, *slice_.state),
                [table.buffers.empty(slice_.size) for _ in range(1 + len(slice_.state))],
            )
        return Job([*self._merges.values()])

    def finish(self, job: Job) -> None:
        """Publish the new weights, and record every push of the rounds as applied."""
        table = self.table
        table.applied += 1
        for slice_, merge in self._merges.items():
            round_ = self._rounds[slice_]
            weights, *state = merge.new
            pushes = round_.pushes
            slice_.past_rounds = (round_.examples, *slice_.past_rounds)[:PAST_ROUNDS]
            slice_.replace_state(tuple(state))
            slice_.publish(weights, bounded=job.bounded)
            if _has_backups(table) and (round_.encoded or state):  # else the weights are no larger
                examples = [count for count, _ in round_.encoded]
                slice_.last_update = LastUpdate(
                    RoundUpdate(merge.step, len(pushes), examples, merge.checksum),
                    [payload for _, payload in round_.encoded] or [round_.total],
                )
            if table.replication is not None:
                for entry in pushes:
                    table.replication.record([slice_], entry)
            table.end_pushes(slice_, pushes, applied=table.holds(slice_))

    def fail(self, error: Exception) -> ParamserverError:
        """Roll back the rounds' pushes, and stop the table if the update overflowed.

        An overflow cannot be traced to a single push, so rejecting one push would not help.
        """
        for slice_, round_ in self._rounds.items():
            self.table.end_pushes(slice_, round_.pushes, applied=False)
        if isinstance(error, NotFinite):
            error = self.table.stopped = NonFinite(
                f"a round of table {self.table.name!r} overflowed: lower the learning rates"
            )
        return super().fail(error)
