"""Predicts a recipe's speed for each mode, codec and number of workers, and picks the best.

This module does no I/O.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, replace
from typing import NamedTuple

from nodes.builtin.planning.variants import Settings, Variant, Variants
from paramserver.config import MAX_MICROBATCHES, TableRunSpec
from paramserver.monitor import (
    ENOUGH_ROUNDS,
    LOCAL_STEPS,
    Cluster,
    Link,
    Prediction,
    Timings,
    allowed_local_steps,
    predict,
)

MIN_GAIN = 1.2
"""The speedup that justifies a less exact mode, or a cluster instead of one machine.

The cost model is not accurate enough to predict smaller differences.
"""
MIN_GAIN_OF_SIZE, MIN_GAIN_OF_LOCAL_STEPS = 1.1, 1.05
PREFERRED_LOCAL_STEPS = 20
"""The fewest local steps to suggest, unless the run is too short for this many."""
ONE_MACHINE = Cluster(workers=1, shards=1, replicas=1, colocated=True)


@dataclass(frozen=True, slots=True)
class Option:
    """One variant of a recipe, trained on a given number of a cluster's workers.

    Attributes:
        variant: The variant, which specifies the training mode and the codec.
        workers: The number of workers.
        settings: The variant's settings, and those that suit this number of workers.
        prediction: The predicted speed.
        rounds: In DiLoCo, the rounds of the whole run.
    """

    variant: Variant
    workers: int
    settings: Settings
    prediction: Prediction
    rounds: float | None = None

    @property
    def too_short(self) -> bool:
        """True if this option uses DiLoCo, and the run synchronizes too few times to train well."""
        return self.rounds is not None and self.rounds < ENOUGH_ROUNDS


class Alternative(NamedTuple):
    """A suggestion that would speed up training, but that the planner leaves to the user.

    ``change`` describes the suggestion, such as a larger batch size or more shards. ``option`` is the
    best way to train after that change.
    """

    change: str
    option: Option


@dataclass(frozen=True, slots=True)
class Plan:
    """The predictions for a recipe on a cluster.

    Attributes:
        one_machine: The prediction for the recipe on a single peer, without compression.
        configured: The prediction for the unchanged recipe on the whole cluster.
        options: An option for each variant and each number of workers. The options that use the whole
            cluster come last.
        best: The recommended option, or None if training on one machine is best.
        alternatives: Changes after which the best option would be much faster.
    """

    one_machine: Prediction
    configured: Option
    options: list[Option]
    best: Option | None
    alternatives: list[Alternative]

    def speedup(self, option: Option) -> float:
        """Return an option's throughput relative to that of one machine."""
        return option.prediction.examples_per_second / self.one_machine.examples_per_second


@dataclass(frozen=True, slots=True)
class Planner:
    """Predicts the speed of each variant (mode and codec) of a recipe, and chooses the best.

    The predictions use the size of the ``cluster``, its network ``link``, and the ``timings``
    measured on this machine. ``standing`` is True for a cluster that is already running, which keeps
    all its shards even if a run uses fewer workers.
    """

    variants: Variants
    cluster: Cluster
    link: Link
    timings: Timings
    standing: bool = False

    def plan(self) -> Plan:
        """Predict the speed of every option, and return a plan with the best one and alternatives."""
        own, workers = self.variants.own, self.cluster.workers
        spec = own.spec
        if self.variants.task.recipe.train.microbatches is None:
            spec = self._with_microbatches(spec, workers)
        configured = self._predict(own, workers, {}, spec)
        one_machine, options = self._one_machine(), self._options()
        best = _choose(options, one_machine)
        reached = (best.prediction if best else one_machine).examples_per_second
        alternatives = []
        for change, planner in self._alternatives(options):
            option = _choose(planner._options(), planner._one_machine())
            if option is not None and option.prediction.examples_per_second >= MIN_GAIN * reached:
                alternatives.append(Alternative(change, option))
        return Plan(one_machine, configured, options, best, alternatives)

    def _one_machine(self) -> Prediction:
        spec = self.variants.own.spec
        plain = _changed(spec, table=spec.table.model_copy(update={"compression": None}))
        return predict(plain, ONE_MACHINE, self.link, self.timings)

    def _options(self) -> list[Option]:
        most = self.cluster.workers
        sizes = [*(1 << power for power in range(1, (most - 1).bit_length())), most]
        return [self._tuned(variant, size) for size in sizes for variant in self.variants.usable]

    def _tuned(self, variant: Variant, workers: int) -> Option:
        """Predict the speed of one way to train (``variant``) on ``workers`` workers.

        The number of microbatches, or with DiLoCo of local steps, is first adapted to that many
        workers.
        """
        spec = variant.spec
        if spec.diloco is None:
            tuned = self._with_microbatches(spec, workers)
            count, fixed = tuned.table.microbatches, self.variants.task.recipe.train.microbatches
            changes = spec.table.consistency == "bsp" and count != (fixed or workers)
            return self._predict(
                variant, workers, {"train.microbatches": count} if changes else {}, tuned
            )
        allowed = allowed_local_steps(_minibatches(spec), workers) or [LOCAL_STEPS[0]]
        options = [
            self._predict(variant, workers, {"train.local_steps": n}, _changed(spec, local_steps=n))
            for n in [n for n in allowed if n >= PREFERRED_LOCAL_STEPS] or allowed
        ]
        return _first_within(MIN_GAIN_OF_LOCAL_STEPS, options)

    def _with_microbatches(self, spec: TableRunSpec, workers: int) -> TableRunSpec:
        """Return ``spec`` with a microbatch for each worker, as far as the batch size allows.

        Only BSP runs have microbatches, so any other specification is returned unchanged.
        """
        if spec.table.consistency != "bsp":
            return spec
        task = self.variants.task
        least = task.model.min_batch_rows * task.recipe.train.gradient_chunks
        most = min(spec.batch_size // least, MAX_MICROBATCHES)
        count = max(spec.table.microbatches, min(workers, most))
        return _changed(spec, table=spec.table.model_copy(update={"microbatches": count}))

    def _predict(
        self, variant: Variant, workers: int, settings: Settings, spec: TableRunSpec
    ) -> Option:
        cluster = replace(self.cluster, workers=workers)
        if cluster.colocated and not self.standing:
            cluster = replace(cluster, shards=workers)
        prediction = predict(spec, cluster, self.link, self.timings)
        rounds = _minibatches(spec) / (workers * spec.local_steps) if spec.diloco else None
        return Option(variant, workers, {**variant.settings, **settings}, prediction, rounds)

    def _alternatives(self, options: Sequence[Option]) -> Iterator[tuple[str, Planner]]:
        cluster, spec = self.cluster, self.variants.own.spec
        if min(cluster.replicas, cluster.shards) > 1:
            change = "cluster.replicas=1 (a lost shard then costs a restart)"
            yield change, replace(self, cluster=replace(cluster, replicas=1))
        shards = min(cluster.workers, max(one.spec.table.slices for one in self.variants.usable))
        if not cluster.colocated and shards > cluster.shards:
            yield f"{shards} shards", replace(self, cluster=replace(cluster, shards=shards))
        if any(option.rounds is not None for option in options):
            epochs = 10 * spec.epochs
            yield f"a longer run of {epochs:,} epochs", self._with_specs(epochs=epochs)
        if (size := spec.batch_size * min(cluster.workers, 8)) <= spec.examples:
            change = f"--batch-size {size} (which needs another learning rate)"
            yield change, self._with_specs(batch_size=size)

    def _with_specs(self, **fields: object) -> Planner:
        own, *usable = (
            replace(variant, spec=_changed(variant.spec, **fields))
            for variant in (self.variants.own, *self.variants.usable)
        )
        return replace(self, variants=self.variants._replace(own=own, usable=usable))


def _choose(options: Sequence[Option], one_machine: Prediction) -> Option | None:
    """Return the best option, or None if no option is clearly faster than one machine.

    The best option has the most exact mode that is nearly the fastest, and no more workers than it
    needs.
    """
    by_variant: dict[str, list[Option]] = {option.variant.name: [] for option in options}
    for option in options:
        gains = option.prediction.seconds * MIN_GAIN <= one_machine.seconds
        if gains and option.variant.advisable and not option.too_short:
            by_variant[option.variant.name].append(option)
    sized = [_first_within(MIN_GAIN_OF_SIZE, sizes) for sizes in by_variant.values() if sizes]
    return _first_within(MIN_GAIN, sized) if sized else None


def _first_within(factor: float, options: Sequence[Option]) -> Option:
    fastest = min(option.prediction.seconds for option in options)
    return next(option for option in options if option.prediction.seconds <= factor * fastest)


def _minibatches(spec: TableRunSpec) -> int:
    return spec.epochs * math.ceil(spec.examples / spec.batch_size)


def _changed(spec: TableRunSpec, **fields: object) -> TableRunSpec:
    return spec.model_copy(update=fields)
