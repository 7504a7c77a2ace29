"""Runs that push deltas in SSP and ASP, and a model of how far each delta may move a slice."""

from __future__ import annotations

import contextlib
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from dataclasses import replace
from itertools import pairwise
from random import Random
from typing import NamedTuple
from unittest import mock

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId
from paramserver.config.spec.run import TableRunSpec
from paramserver.shard.dense import pushes
from paramserver.shard.dense.deltas import Divisor, LookAhead
from paramserver.shard.messages import Push
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable
from tests.harness.simulation.arithmetic import INITIAL_WEIGHT
from tests.harness.simulation.loop import InvariantViolation
from tests.harness.simulation.scenario import Scenario, generate_dense, with_hosts
from tests.harness.simulation.slow_network import ROUNDING, SGD
from tests.harness.simulation.training import RunOutcome


def generate_deltas(seed: int) -> Scenario:
    """Generate an SSP or ASP scenario in which unequal workers push deltas."""
    rng = Random(f"deltas {seed}")
    scenario = generate_dense(rng, seed, plain=True)
    while scenario.spec.table.consistency == "bsp":
        scenario = generate_dense(rng, seed, plain=True)
    changes = {
        "local_optimizer": SGD,
        "local_steps": rng.choice((1, 2, 3)),
        "batch_size": scenario.spec.batch_size // 2,
        "validation_examples": rng.choice((0, 0, 16)),
    }
    if scenario.spec.table.consistency == "asp" and seed % 2:
        changes["auto_local_steps"] = True
    scenario = replace(
        scenario,
        spec=scenario.spec.model_copy(update=changes),
        speeds=tuple(rng.choice((1, 1, 3)) for _ in scenario.members),
        controlled=False,  # the model assumes a learning rate of 1
    )
    return with_hosts(rng, scenario)


class History(NamedTuple):
    """The pushes that one version of a slice contains.

    Attributes:
        applied: How often each element's example was applied, float32 [slice size].
        attempt: The attempt of the run that applied the last push.
        latest: For each worker of that attempt, the slice's update count after its last push.
        recent: The slice's recent divisor in that attempt.
        primary: The replica that applied the last push.
    """

    applied: Floats
    attempt: int
    latest: dict[PeerId, int]
    recent: float
    primary: Slice


def _pace_of(message: Push) -> int:
    """Return the pace with which a push is applied; 0 if it stands in for a client's."""
    return 0 if (message.incarnation + message.sequence) % 3 == 0 else message.pace


class DeltaChecker:
    """Checks that every delta is divided by the right number, whichever replica applies it.

    The checker knows nothing of replication. It files the `History` of each version of a slice under
    the bytes of its weights. A promoted backup must therefore go on from weights that a primary has
    computed, bit for bit, and with the divisors that those weights imply.

    Workers do not look ahead, so that each element still counts one example, but they do measure their
    pace. Every third push is treated as a client's, which has none.
    """

    def __init__(
        self, spec: TableRunSpec, fail: Callable[[str], None], events: Counter[str]
    ) -> None:
        self._spec = spec
        self._fail = fail
        self._events = events
        self._histories: dict[tuple[int, int, bytes], History] = {}  # by slice, update and weights
        self._before: dict[Slice, Floats] = {}

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Observe the pushes that primaries apply, for the duration of a ``with`` block."""
        publish = Slice.publish
        log_push = pushes._log_push
        divisor_of = pushes._divisor_of
        start = LookAhead.start

        def start_in_place(
            self: LookAhead, pulled: Floats, versions: list[int], workers: int, _: object
        ) -> Floats:
            return start(self, pulled, versions, workers, ())

        def mixed_divisor(table: ShardTable, message: Push, slice_: Slice, pulled: int) -> Divisor:
            return divisor_of(table, replace(message, pace=_pace_of(message)), slice_, pulled)

        def on_publish(slice_: Slice, array: Floats, *, bounded: bool) -> None:
            self._before[slice_] = slice_.weights.array.copy()
            publish(slice_, array, bounded=bounded)

        def on_push(table: ShardTable, message: Push, slices: Mapping[Slice, Divisor]) -> None:
            if table.name == self._spec.table_name:
                for slice_ in slices:
                    self._check(table, message, slice_)
            log_push(table, message, slices)

        with (
            mock.patch.object(Slice, "publish", on_publish),
            mock.patch.object(pushes, "_log_push", on_push),
            mock.patch.object(pushes, "_divisor_of", mixed_divisor),
            mock.patch.object(LookAhead, "start", start_in_place),
        ):
            yield

    def _check(self, table: ShardTable, message: Push, slice_: Slice) -> None:
        """Check the push that a slice has just applied, and file the new version's history."""
        attempt = table.attempt
        old = self._before.pop(slice_)
        new = slice_.weights.array
        history: History | None = History(np.zeros_like(old), attempt, {}, 0.0, slice_)
        if slice_.n > 1:
            history = self._histories.get((slice_.index, slice_.n - 1, old.tobytes()))
        if history is None:
            self._fail(f"{slice_} had weights that no primary has computed")
            return
        worker = PeerId(message.worker, message.incarnation)
        latest = history.latest if history.attempt == attempt else {}
        (pulled,) = (one.n for one in message.slices if one.slice == slice_.index)
        recent = history.recent if history.attempt == attempt else 0.0
        counted = max(slice_.n - latest.get(worker, pulled), 1)
        floor = _pace_of(message) or (0 if worker in latest else math.ceil(recent))
        divisor = max(counted, floor)
        if message.pace < 1:
            self._fail(f"push {message.sequence} of {worker} has no pace")
        if table.dedup.recent_divisor(slice_.index) != recent:
            self._fail(f"{slice_} has lost its recent divisor of {recent}")
        moved = old != new
        if not np.allclose((old - new)[moved], 1 / (divisor * self._spec.batch_size), 0, ROUNDING):
            self._fail(f"{slice_} did not divide push {message.sequence} of {worker} by {divisor}")
        self._events["divided deltas"] += divisor > 1
        self._events["deltas divided by their pace"] += _pace_of(message) > counted
        self._events["deltas after a failover"] += (
            worker in latest and slice_ is not history.primary
        )
        recent = sorted((recent - 0.25, counted, recent + 1))[1]
        latest = {**latest, worker: slice_.n}
        history = History(history.applied + moved, attempt, latest, recent, slice_)
        self._histories[slice_.index, slice_.n, new.tobytes()] = history

    def summed(self, outcome: RunOutcome) -> RunOutcome:
        """Return the outcome with the weights that it would have if no delta had been divided.

        Raises:
            InvariantViolation: No primary has computed these weights.
        """
        known = {(index, weights): one for (index, _, weights), one in self._histories.items()}
        parts = []
        for index, (start, stop) in enumerate(pairwise(outcome.spec.table.bounds)):
            history = known.get((index, outcome.weights[start:stop].tobytes()))
            if history is None:
                raise InvariantViolation(f"no primary has computed the result of slice {index}")
            parts.append(history.applied)
        weights = INITIAL_WEIGHT - np.concatenate(parts) / self._spec.batch_size
        return replace(outcome, weights=weights.astype(np.float32))
