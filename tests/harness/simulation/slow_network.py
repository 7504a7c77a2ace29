"""Runs with compression or DiLoCo, and the checks that stand in for their exact sums.

Every codec represents the gradients of `tests.harness.simulation.arithmetic` exactly, so a compressed
run must still end with exact weights. Its shadows are not exact, and `ShadowChecker` checks them.

A DiLoCo round applies a mean, from which the examples cannot be counted. So `Ledger` follows every
version of each slice through the rounds, and adds up the pushes that the final weights descend from.
"""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from random import Random
from typing import Any, NamedTuple
from unittest import mock

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.client.results import PushResult
from paramserver.config.spec.run import DilocoSpec, TableRunSpec
from paramserver.config.spec.table import CodecName, Compression, Optimizer, shadow_bytes
from paramserver.shard.compression.shadows import NO_SHADOW, Shadow, SliceShadows
from paramserver.shard.compression.slices import EncodedGradient, SliceCodec
from paramserver.shard.jobs import Job, Merge
from paramserver.shard.messages import RoundRules
from paramserver.shard.rounds import state as rounds
from paramserver.shard.slice import Round, Slice
from paramserver.training.worker.shadows import ShadowClient
from paramserver.training.worker.table import WorkerTable
from tests.harness.simulation.arithmetic import INITIAL_WEIGHT
from tests.harness.simulation.controls import RATE_UNIT
from tests.harness.simulation.faults import TERMINATE, Fault
from tests.harness.simulation.loop import InvariantViolation
from tests.harness.simulation.scenario import Scenario, generate_dense, with_hosts, with_rows
from tests.harness.simulation.training import RunOutcome

CODECS: tuple[CodecName, ...] = ("bf16", "int8", "int4", "top_k")
DILOCO_RATE = 0.6
"""Fraction of the runs that use DiLoCo, half of them with a codec. The others all have a codec."""
DILOCO_SIZE = 4096
"""Elements for four slices."""
SGD = Optimizer(name="sgd", learning_rate=1.0)
MOMENTUM = 0.25
NESTEROV = Optimizer(name="nesterov", learning_rate=1.0, momentum=MOMENTUM)
ROUNDING = 1e-4
"""The most by which float32 arithmetic near `INITIAL_WEIGHT` may miss an exact result."""
CONTRACTION = 0.75
"""A pull leaves at most this much of a shadow's distance to the weights; top-k may leave √½."""


def generate_slow_network(seed: int) -> Scenario:
    """Generate a scenario with compression, DiLoCo or both, and with unequal workers."""
    rng = Random(f"slow network {seed}")
    scenario = generate_dense(rng, seed, plain=True)
    compression = Compression(codec=rng.choice(CODECS), density=0.5)
    if rng.random() < DILOCO_RATE:
        outer = SGD if seed % 4 == 1 else NESTEROV
        scenario = _with_diloco(rng, scenario, rng.choice((None, compression)), outer)
    else:
        # The checks of a compressed run assume a learning rate of 1, and so no microbatch weights.
        optimizer = scenario.spec.table.optimizer.model_copy(update={"learning_rate": 1.0})
        changes = {"compression": compression, "optimizer": optimizer}
        spec = scenario.spec.model_copy(
            update={"table": scenario.spec.table.model_copy(update=changes)}
        )
        faults = tuple(fault._replace(at_pull=seed % 2 == 0) for fault in scenario.faults)
        scenario = replace(scenario, spec=spec, faults=faults)
        scenario = with_rows(rng, scenario) if rng.random() < 0.2 else scenario
    spec = scenario.spec
    faults = scenario.faults
    names = range(len(scenario.members))
    if rng.random() < 0.3:
        spec = spec.model_copy(update={"validation_examples": 16})
    if rng.random() < 0.25 and not scenario.resizes and not scenario.neighbors:
        at = rng.uniform(1.0, 2.0 + 10 * scenario.work)
        target = f"peer-{rng.choice(names)}"
        faults = (*faults, Fault(TERMINATE, at, rng.uniform(0.1, 3.0), target, "host"))
    shadows = ("paramserver.shard.compression.shadows.MAX_SHADOWS", rng.choice((1, 32, 32)))
    inline = ("paramserver.shard.compression.slices.MAX_INLINE_SIZE", rng.choice((0, 1 << 17)))
    scenario = replace(
        scenario,
        spec=spec,
        faults=tuple(sorted(faults, key=lambda fault: fault.at)),
        limits=(*scenario.limits, shadows, inline),
        shard_memory=scenario.shard_memory and scenario.shard_memory + shadow_bytes(spec.table),
        speeds=tuple(rng.choice((1, 1, 3, 10)) for _ in names),
        bandwidth=rng.choice((None, None, None, 4 * spec.table.size / 0.1)),
    )
    if rng.random() < 0.15 and not scenario.resizes and not scenario.neighbors:
        # Without faults, a stop must be graceful, and must lose and repeat nothing.
        scenario = replace(
            scenario, faults=(), lossy=0.0, controlled=False, stops_after=rng.randint(1, 4)
        )
    return with_hosts(rng, scenario)


def _with_diloco(
    rng: Random, scenario: Scenario, compression: Compression | None, outer: Optimizer
) -> Scenario:
    spec = scenario.spec
    table = {
        "size": max(spec.table.size, DILOCO_SIZE),
        "consistency": "asp",
        "microbatches": 1,
        "optimizer": outer,
        "compression": compression,
    }
    diloco = DilocoSpec(
        fragments=rng.randint(1, 4),
        overlap=rng.random() < 0.7,
        quorum=rng.choice((0.3, 0.5, 0.5, 1.0)),
        grace=rng.choice((0.0, 0.05, 0.5)),
    )
    changes = {
        "table": spec.table.model_copy(update=table),
        "diloco": diloco,
        "local_optimizer": SGD,
        "local_steps": rng.choice((1, 4, 4, 8)),
        "batch_size": spec.batch_size // 2,
        "elastic_microbatches": False,
    }
    faults = tuple(fault._replace(stalls=True) for fault in scenario.faults)
    return replace(
        scenario,
        spec=spec.model_copy(update=changes),
        work=scenario.work / 2,
        faults=faults if rng.random() < 0.5 else scenario.faults,
        shard_memory=None,
    )


class ShadowChecker:
    """Checks that each pull brings a shadow closer to the weights, and that both sides agree on it.

    Args:
        fail: Aborts the simulation with a message.
        events: Counts the lost shadows.
    """

    def __init__(self, fail: Callable[[str], None], events: Counter[str]) -> None:
        self._fail = fail
        self._events = events
        self._recorded: dict[tuple[int, int], Floats] = {}

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Observe all compressed pulls, also those from a worker's own peer."""
        knows = SliceShadows.knows
        pull = SliceShadows.pull
        advance = ShadowClient._advance
        hold = SliceShadows._hold
        newest = list[Shadow]()

        def on_hold(shadows: SliceShadows, worker: str, *held: Shadow) -> None:
            # The new shadow must be caught here: if its worker has left, the same pull frees it again.
            hold(shadows, worker, *held)
            newest[:] = shadows._held[worker][-1:]

        def on_knows(shadows: SliceShadows, name: int) -> bool:
            self._events["lost shadows"] += not (known := knows(shadows, name))
            return known

        def on_pull(
            shadows: SliceShadows, worker: str, old: int, weights: Floats, *rest: Any
        ) -> Any:
            new, payload = pull(shadows, worker, old, weights, *rest)
            self._record(shadows, old, newest.pop(), weights)
            return new, payload

        async def on_advance(client: ShadowClient, indices: Sequence[int], *rest: Any) -> None:
            await advance(client, indices, *rest)
            _, names, _, out = rest
            bounds = client._codec.bounds
            for index, name in zip(indices, names, strict=True):
                if (out[bounds[index] : bounds[index + 1]] != self._recorded[index, name]).any():
                    self._fail(f"{client._worker} and its shard differ on its shadow of {index}")

        with (
            mock.patch.multiple(SliceShadows, knows=on_knows, pull=on_pull, _hold=on_hold),
            mock.patch.object(ShadowClient, "_advance", on_advance),
        ):
            yield

    def _record(self, shadows: SliceShadows, old: int, shadow: Shadow, weights: Floats) -> None:
        index = shadows._index
        held = shadow.base
        if shadow.payload is not None:
            held = shadows._codec.advance(index, held, shadow.payload)
        self._recorded[index, shadow.name] = held
        if old != NO_SHADOW:
            before, after = (
                np.linalg.norm(v - weights) for v in (self._recorded[index, old], held)
            )
            if after > CONTRACTION * before + ROUNDING:
                self._fail(f"a shadow of slice {index} went from {before:g} to {after:g} off")


class PushId(NamedTuple):
    """Identifies a push among all attempts of a run."""

    attempt: int
    worker: str
    incarnation: int
    sequence: int


class Pushed(NamedTuple):
    """A push to one slice: its ``examples``, their exact ``change``, and the values ``sent``."""

    examples: int
    change: Floats
    sent: Floats


class Ledger:
    """Records the pushes of a DiLoCo run, and which of them each version of a slice contains.

    Versions are known by their weights, so the record also holds across failovers and checkpoints.

    Args:
        spec: The run.
        fail: Aborts the simulation with a message.
        events: Counts the rounds by why they closed.
    """

    def __init__(
        self, spec: TableRunSpec, fail: Callable[[str], None], events: Counter[str]
    ) -> None:
        self._spec = spec
        self._fail = fail
        self._events = events
        self._spans = [*map(slice, spec.table.bounds, spec.table.bounds[1:])]
        self._pushes: dict[tuple[PushId, int], Pushed] = {}
        self._acknowledged: list[tuple[PushId, int]] = []
        self._versions: dict[tuple[int, bytes], tuple[PushId, ...]] = {}
        self._changes: dict[tuple[WorkerTable, int], Floats] = {}
        for index, span in enumerate(self._spans):
            initial = np.full(span.stop - span.start, INITIAL_WEIGHT, np.float32)
            self._versions[index, initial.tobytes()] = ()

    @contextlib.contextmanager
    def installed(self) -> Iterator[None]:
        """Observe all pushes and rounds."""
        encode = WorkerTable.encode
        push = WorkerTable.push_checked
        finish = rounds.RoundWork.finish

        def on_encode(client: WorkerTable, change: Floats, slices: Any = None, *rest: Any) -> Any:
            for index in slices or ():
                self._changes[client, index] = change[self._spans[index]].copy()
            return encode(client, change, slices, *rest)

        async def on_push(client: WorkerTable, values: Any, **options: Any) -> PushResult:
            if options.get("rules") is None:
                return await push(client, values, **options)
            push_id = PushId(client.router.attempt, *client.me, client._window.opened)
            for index in options["slices"]:
                self._record_push(client, push_id, index, values, options["rules"]().examples)
            result = await push(client, values, **options)
            self._acknowledged += [(push_id, index) for index in options["slices"]]
            return result

        def on_closes_at(round_: Round, rules: RoundRules, now: float) -> float:
            if (time := rounds.closes_at(round_, rules, now)) <= now:
                why = "quorum" if round_.quorum_at + rules.grace <= now else "timeout"
                why = "all workers" if len(round_.pushes) >= rules.workers else why
                self._events[f"rounds closed by {why}"] += 1
            return time

        def on_overtaken(slices: Sequence[Slice], rules: RoundRules) -> list[Slice]:
            earlier = rounds.overtaken(slices, rules)
            self._events["rounds closed by a later push"] += len(earlier)
            return earlier

        def on_finish(work: rounds.RoundWork, job: Job) -> None:
            for slice_, merge in work._merges.items():
                round_ = work._rounds[slice_]
                pushes = [PushId(work.table.attempt, *entry[:3]) for entry in round_.pushes]
                self._record_round(slice_.index, merge, pushes)
                self._events["partial steps"] += (is_partial := merge.step.share < 1)
                if is_partial and len(pushes) >= round_.workers and round_.version == slice_.n:
                    self._fail(f"the ordinary round of {pushes} took only a partial step")
            finish(work, job)

        with (
            mock.patch.multiple(WorkerTable, encode=on_encode, push_checked=on_push),
            mock.patch("paramserver.shard.handlers.rounds.closes_at", on_closes_at),
            mock.patch("paramserver.shard.handlers.rounds.overtaken", on_overtaken),
            mock.patch.object(rounds.RoundWork, "finish", on_finish),
        ):
            yield

    def _record_push(
        self,
        client: WorkerTable,
        push: PushId,
        index: int,
        values: Floats | EncodedGradient,
        examples: int,
    ) -> None:
        """Check that a push holds the steps on its examples and nothing else, such as a rebase."""
        spec = self._spec
        unit = RATE_UNIT / self._spec.batch_size
        sent = change = self._changes.pop((client, index))
        if isinstance(values, EncodedGradient):
            sent = SliceCodec(spec.table).decode([index], np.asarray(values.of([index])))
        exact = (change / unit).round() * unit
        trained = np.floor(exact * spec.batch_size).sum() * spec.examples / len(exact)
        if abs(exact - change).max() > ROUNDING or exact.min() < 0 or trained != examples:
            self._fail(f"{push} for {examples} examples has steps on {trained:g} in slice {index}")
        self._pushes[push, index] = Pushed(examples, exact, sent)

    def _record_round(self, index: int, merge: Merge, pushes: list[PushId]) -> None:
        """Check that a round applies the weighted mean of pushes that the slice did not have."""
        old = merge.old[0]
        new = merge.new[0]
        share = merge.step.share
        merged = (*self._contents(index, old), *pushes)
        if len(set(merged)) < len(merged):
            self._fail(f"slice {index} applied one of {pushes} twice")
        own = [self._pushes[push, index] for push in pushes]
        mean = np.average([one.sent for one in own], axis=0, weights=[one.examples for one in own])
        if len(merge.old) > 1:
            mean += MOMENTUM * (merge.old[1] + share * (mean - (1 - MOMENTUM) * merge.old[1]))
        if abs(old - share * mean - new).max() > ROUNDING:
            self._fail(f"slice {index} did not apply the mean of {pushes}")
        self._versions[index, new.tobytes()] = merged

    def _contents(self, index: int, weights: Floats) -> tuple[PushId, ...]:
        pushes = self._versions.get((index, weights.tobytes()))
        if pushes is None:
            self._fail(f"slice {index} has weights that no round produced")
        return pushes or ()

    def summed(self, outcome: RunOutcome) -> RunOutcome:
        """Return the outcome with the weights that adding its pushes, not averaging them, would give.

        Raises:
            InvariantViolation: The weights lack a push that the last attempt acknowledged.
        """
        weights = np.full_like(outcome.weights, INITIAL_WEIGHT)
        applied = set()
        for index, span in enumerate(self._spans):
            for push in self._contents(index, outcome.weights[span]):
                weights[span] -= self._pushes[push, index].change
                applied.add((push, index))
        for push, index in self._acknowledged:
            if push.attempt == outcome.spec.attempt and (push, index) not in applied:
                raise InvariantViolation(f"slice {index} lost {push}, which was acknowledged")
        return replace(outcome, weights=weights)
