"""Follows each local step of an asynchronous run from its worker's delta into the final weights.

Deltas are compressed and divided, so the examples cannot be counted from the weights. The `Ledger`
therefore counts them in each delta, before it is compressed, and files the `History` of each version of
a slice under the bytes of its weights. It knows nothing of replication or checkpoints. A promoted
backup or a resumed run must thus go on from weights that a primary has computed, bit for bit, and with
the divisors that those weights imply.
"""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from dataclasses import replace
from typing import Any, NamedTuple, cast
from unittest import mock

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId
from paramserver.client.deltas.exchange import DeltaExchange, PreparedDelta
from paramserver.client.results import PushResult
from paramserver.config.spec.run import TableRunSpec
from paramserver.scheduler.dispatch.evaluation import Split
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import Evaluate
from paramserver.shard.compression.slices import EncodedGradient, SliceCodec
from paramserver.shard.dense import pushes
from paramserver.shard.dense.deltas import DeltaAddition
from paramserver.shard.messages import Push
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable
from paramserver.worker.loop import RunWorker
from tests.harness.simulation.arithmetic import INITIAL_WEIGHT, Arithmetic
from tests.harness.simulation.controls import RATE_UNIT
from tests.harness.simulation.loop import InvariantViolation
from tests.harness.simulation.slow_network import ROUNDING
from tests.harness.simulation.training import RunOutcome


class PushId(NamedTuple):
    """Identifies a push among all attempts of a run."""

    attempt: int
    worker: PeerId
    sequence: int


class Delta(NamedTuple):
    """One slice's part of a push. Both arrays are float32 [slice size].

    Attributes:
        steps: For each element, the sum of the learning rates of the local steps on its example.
        sent: The change that the shard receives, after any compression.
    """

    steps: Floats
    sent: Floats


class History(NamedTuple):
    """The pushes that one version of a slice contains.

    Attributes:
        steps: The sum of their `Delta.steps`.
        pushes: Their identities.
        attempt: The attempt of the run that applied the last push.
        latest: For each worker of that attempt, the slice's update count after its last push.
        primary: The replica that applied the last push.
    """

    steps: Floats
    pushes: frozenset[PushId]
    attempt: int
    latest: dict[PeerId, int]
    primary: Slice | None


def _workers_of(message: Push) -> int:
    """Return the least divisor of a push; a worker's first and every third stand in for a task's."""
    is_task = not message.sequence or (message.incarnation + message.sequence) % 3 == 0
    return 0 if is_task else message.workers


class Ledger:
    """Checks what workers push, what slices make of it, their news, and the evaluated weights.

    Args:
        spec: The run.
        fail: Aborts the simulation with a message.
        events: Counts the deltas by what was special about them.
    """

    def __init__(
        self, spec: TableRunSpec, fail: Callable[[str], None], events: Counter[str]
    ) -> None:
        self._spec = spec
        self._fail = fail
        self._events = events
        self._spans = [*map(slice, spec.table.bounds, spec.table.bounds[1:], strict=False)]
        self._deltas: dict[tuple[PushId, int], Delta] = {}
        self._acknowledged: list[tuple[PushId, int]] = []
        self._applied_at: dict[tuple[PushId, int], int] = {}  # the slice's update count afterward
        self._committed = Counter[
            tuple[int, int]
        ]()  # the highest acknowledged, by attempt and slice
        self._histories: dict[tuple[int, int, bytes], History] = {}  # by slice, update and weights
        self._newest: dict[tuple[int, bytes], History] = {}  # by slice and weights
        self._before: dict[Slice, Floats] = {}
        self._rounds: dict[Slice, dict[int, Floats]] = {}  # what the deltas of a pull have added
        self._epochs_before: dict[tuple[int, int], int] = {}  # by attempt and pass of evaluation
        for index, span in enumerate(self._spans):
            initial = np.full(span.stop - span.start, INITIAL_WEIGHT, np.float32)
            self._file(index, 0, initial, History(0 * initial, frozenset(), 0, {}, None))

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Observe all deltas and evaluations, for the duration of a ``with`` block."""
        push = DeltaExchange.push
        publish = Slice.publish
        log_push = pushes._log_push
        plan = pushes.DeltaPush._plan
        start_pass = TableRun._evaluate
        evaluate = RunWorker._evaluate

        async def on_push(
            exchange: DeltaExchange, delta: PreparedDelta, timeout: float, **options: Any
        ) -> PushResult:
            table = exchange._table
            fragment = delta.fragment
            push_id = PushId(table.router.attempt, table.me, table._window.opened)
            for index in fragment.slices:
                self._deltas[push_id, index] = self._delta_of(exchange, delta, push_id, index)
            known = {index: self._committed[push_id.attempt, index] for index in fragment.slices}
            result = await push(exchange, delta, timeout, **options)
            for index, least in known.items():
                own = self._applied_at[push_id, index]
                if options["wants_news"] and exchange.base.versions[index] < max(least, own):
                    self._fail(f"the news of {push_id} lack an acknowledged push to slice {index}")
                key = push_id.attempt, index
                self._committed[key] = max(self._committed[key], own)
            self._events["exchanges that were repeated"] += result.duplicates > 0
            self._acknowledged += [(push_id, index) for index in fragment.slices]
            self._events["pushes of a fragment"] += len(fragment.slices) < len(self._spans)
            return result

        def mixed_plan(work: pushes.DeltaPush, slice_: Slice) -> DeltaAddition:
            mixed = replace(work._message, workers=_workers_of(work._message))
            with mock.patch.object(work, "_message", mixed):
                return plan(work, slice_)

        def on_publish(slice_: Slice, array: Floats, **options: bool) -> None:
            self._before[slice_] = slice_.weights.array.copy()
            publish(slice_, array, **options)

        def on_applied(table: ShardTable, message: Push, slices: Collection[Slice]) -> None:
            if table.name == self._spec.table_name:
                for slice_ in slices:
                    self._check_applied(table, message, slice_)
            log_push(table, message, slices)

        def on_pass(run: TableRun, split: Split, now: float) -> None:
            start_pass(run, split, now)
            if run.spec.name == self._spec.name and run.evaluations.current is not None:
                key = run.spec.attempt, run.evaluations.current.number
                self._epochs_before[key] = run.statistics.epochs_done

        async def on_evaluate(worker: RunWorker, work: Evaluate) -> None:
            await evaluate(worker, work)
            if worker.spec.name == self._spec.name:
                epochs = self._epochs_before[worker.spec.attempt, work.pass_id]
                self._check_evaluated(cast(Arithmetic, worker.compute)._weights, epochs)

        with (
            mock.patch.object(DeltaExchange, "push", on_push),
            mock.patch.object(Slice, "publish", on_publish),
            mock.patch.object(pushes, "_log_push", on_applied),
            mock.patch.object(pushes.DeltaPush, "_plan", mixed_plan),
            mock.patch.object(TableRun, "_evaluate", on_pass),
            mock.patch.object(RunWorker, "_evaluate", on_evaluate),
        ):
            yield

    def _delta_of(
        self, exchange: DeltaExchange, delta: PreparedDelta, push: PushId, index: int
    ) -> Delta:
        """Check that a prepared delta holds local steps and nothing else, such as a pull's news."""
        spec = self._spec
        change = exchange._delta[self._spans[index]].copy()
        steps = (-change * spec.batch_size / RATE_UNIT).round() * RATE_UNIT
        if abs(steps / spec.batch_size + change).max() > ROUNDING or (steps[change != 0] < 1).any():
            self._fail(f"{push} has other changes of slice {index} than local steps")
        sent = change
        if isinstance(delta.values, EncodedGradient):
            payload = np.asarray(delta.values.of([index]))
            sent = SliceCodec(spec.table).decode([index], payload)
        return Delta(steps, sent)

    def _check_applied(self, table: ShardTable, message: Push, slice_: Slice) -> None:
        """Check the push that a slice has just applied, and file the new version's history."""
        attempt = table.attempt
        old = self._before.pop(slice_)
        new = slice_.weights.array
        history = self._histories.get((slice_.index, slice_.n - 1, old.tobytes()))
        if history is None:
            self._fail(f"{slice_} had weights that no primary has computed")
            return
        worker = PeerId(message.worker, message.incarnation)
        push = PushId(attempt, worker, message.sequence)
        delta = self._deltas[push, slice_.index]
        self._applied_at[push, slice_.index] = min(
            slice_.n, self._applied_at.get((push, slice_.index), slice_.n)
        )  # a deposed primary may apply it too
        latest = history.latest if history.attempt == attempt else {}
        (pulled,) = (one.n for one in message.slices if one.slice == slice_.index)
        floor = _workers_of(message)
        since = latest.get(worker, pulled) if floor else max(latest.get(worker, 0), pulled)
        counted = max(math.ceil((slice_.n - since) / message.length), 1)
        divisor = max(counted, floor)
        change = delta.sent / divisor
        if not floor and since == pulled:
            rounds = self._rounds.get(slice_, {})
            self._events["deltas that joined a round"] += pulled in rounds
            added = rounds.pop(pulled, 0 * change)
            change = (delta.sent - added) / divisor
            self._rounds[slice_] = dict([*rounds.items()][-1:]) | {pulled: added + change}
        if push in history.pushes:
            self._fail(f"{slice_} applied {push} twice")
        if message.workers < 1:
            self._fail(f"{push} does not state the number of workers")
        if abs(new - old - change).max() > ROUNDING:
            self._fail(f"{slice_} did not divide {push} by {divisor}")
        self._events["deltas divided by their staleness"] += counted > max(floor, 1)
        self._events["deltas divided by the workers"] += _workers_of(message) > counted
        self._events["deltas after a failover"] += (
            worker in latest and slice_ is not history.primary
        )
        self._events["deltas after a resume"] += 0 < history.attempt < attempt
        following = History(
            history.steps + delta.steps,
            history.pushes | {push},
            attempt,
            {**latest, worker: slice_.n},
            slice_,
        )
        self._file(slice_.index, slice_.n, new, following)

    def _file(self, index: int, n: int, weights: Floats, history: History) -> None:
        """Record the history of the weights that a slice has after ``n`` updates."""
        key = weights.tobytes()
        self._histories[index, n, key] = history
        self._newest[index, key] = history

    def _histories_of(self, weights: Floats) -> list[History]:
        """Return the history of each slice of a model, or raise `InvariantViolation`."""
        keys = [(index, weights[span].tobytes()) for index, span in enumerate(self._spans)]
        if unknown := [key[0] for key in keys if key not in self._newest]:
            raise InvariantViolation(f"no primary has computed the model's slices {unknown}")
        return [self._newest[key] for key in keys]

    def _check_evaluated(self, weights: Floats, epochs: int) -> None:
        """Check that the weights of a validation or a test contain all steps of some ``epochs``."""
        self._events["evaluations of deltas"] += 1
        try:
            if min(one.steps.min() for one in self._histories_of(weights)) < epochs:
                self._fail(f"the evaluation after epoch {epochs} lacks some local steps")
        except InvariantViolation as error:
            self._fail(f"in the evaluation after epoch {epochs}, {error}")

    def summed(self, outcome: RunOutcome) -> RunOutcome:
        """Return the outcome with the weights that exact and undivided deltas would give.

        Raises:
            InvariantViolation: No primary has computed the weights, or they lack a push that the last
                attempt has acknowledged.
        """
        histories = self._histories_of(outcome.weights)
        for push, index in self._acknowledged:
            if push.attempt == outcome.spec.attempt and push not in histories[index].pushes:
                raise InvariantViolation(f"slice {index} lost {push}, which was acknowledged")
        steps = np.concatenate([one.steps for one in histories])
        weights = INITIAL_WEIGHT - steps / self._spec.batch_size
        return replace(outcome, weights=weights.astype(np.float32))
