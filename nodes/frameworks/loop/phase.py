"""What is saved about one *phase* of a script, which lasts from a call of ``prepare`` to the next.

All workers have the same values, because they change them only on results that they share.
"""

from __future__ import annotations

from dataclasses import asdict, dataclass, field, replace
from typing import Any

import xxhash

from nodes.frameworks.state import Seeds


@dataclass
class LoopHistory:
    """What earlier steps have shown about one loop over microbatches.

    Checkpoints store the attributes by name.

    Attributes:
        calls: The most backward passes that a microbatch has had.
        sends_early: True if gradients may be sent during the last backward pass. It becomes False
            once a microbatch has added to a gradient that was already sent.
        sums_statistics: True until running statistics have failed `Gradients.can_apply`.
        unit: The typical weight of an example. It is a power of two, so that scaling by it is exact.
        repeat_checks: The executions of the loop that have had the repeat check. The first loop of
            a step has the number 0, and a helper function may run the same loop again as number 1.
        split_checks: Those that have had the split check.
        order_checks: Those that have had it with mixed rows too.
        second_checks: For those that have passed it only once, the step from which it is due again.
        first_split: The first step in which the loop has split a batch, if it has. It counts the steps
            of the whole run, as the names of checkpoints do.
        warned: The kinds of warning that have been logged about the loop.
        assumption: What the split check has taken the loss to be, until the user has been told.
        metrics: With local steps, the workers' latest mean of each metric, for each execution.
    """

    calls: int = 0
    sends_early: bool = True
    sums_statistics: bool = True
    unit: float = 1.0
    repeat_checks: list[int] = field(default_factory=list)
    split_checks: list[int] = field(default_factory=list)
    order_checks: list[int] = field(default_factory=list)
    second_checks: dict[int, int] = field(default_factory=dict)
    first_split: int | None = None
    warned: list[str] = field(default_factory=list)
    assumption: str = ""
    metrics: dict[int, dict[str, float]] = field(default_factory=dict)


@dataclass
class PhaseState:
    """The state of one `Run`, which joining workers and checkpoints receive.

    Checkpoints store the attributes by name.

    Attributes:
        seed: The root of `derive_seed`.
        seeds: The roots of the global generators' seeds; see `Script.seed`.
        step: The number of finished steps.
        boundary_interval: The steps from one chance for a boundary to the next. It exceeds 1 only with
            local steps, if an exchange lasts several steps.
        loops: The history of each loop over microbatches, by its place in the script.
        whole_batches: True if each batch is one microbatch, since one of them could not be split.
        has_failed_split_check: True if a failed split check keeps the batches whole.
        mixes_rows: With local steps, True if each worker gets rows from all over a batch, and False if
            the loss needs their order. It is None until a split check has shown which.
        has_size_limits: True if a worker has had a ``max_microbatch_size`` with fixed microbatches.
        statistics_until: The step before which the model counts as using batch statistics, or None
            until a loop over microbatches has shown whether it does.
        shares_statistics: True once the workers' running statistics have differed.
        marked_step: While this worker catches up, the step that the others had at its current
            position; see `Script.mark`. It is not saved.
    """

    seed: int
    seeds: Seeds
    step: int = 0
    boundary_interval: int = 1
    loops: dict[str, LoopHistory] = field(default_factory=dict)
    whole_batches: bool = False
    has_failed_split_check: bool = False
    mixes_rows: bool | None = None
    has_size_limits: bool = False
    statistics_until: int | None = None
    shares_statistics: bool = False
    marked_step: int | None = None

    def derive_seed(self, *keys: object) -> int:
        """Return a seed of 62 bits that depends only on the phase's seed and on ``keys``."""
        return xxhash.xxh3_64_intdigest(repr((self.seed, keys)).encode()) >> 2

    def save(self) -> dict[str, Any]:
        """Return the state as plain data."""
        return asdict(self) | {"seeds": list(self.seeds), "marked_step": None}

    @staticmethod
    def load(saved: dict[str, Any]) -> PhaseState:
        """Return the state that `save` has stored."""
        loops = {place: LoopHistory(**history) for place, history in saved["loops"].items()}
        return replace(PhaseState(**saved), seeds=Seeds(*saved["seeds"]), loops=loops)
