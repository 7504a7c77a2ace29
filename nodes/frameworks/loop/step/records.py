"""The results of a step's microbatches, in the form that all workers receive."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, NamedTuple

from nodes.frameworks.group import Total
from nodes.frameworks.loop.checks.gradients import GradientNorm
from nodes.frameworks.loop.step.sums import Microbatch, checked_weight
from nodes.frameworks.state import Framework, encode
from paramserver.base import to_scalar


class MicrobatchRecord(NamedTuple):
    """The results of a `Microbatch`.

    ``tree`` is from `Gradients.stop`. ``output`` is encoded, or empty for None. The last record of each
    subtree has its `GradientNorm`.
    """

    weight: float
    terms: float | None
    means: float
    sums: float
    is_sum: bool
    metrics: dict[str, tuple[float, float]]
    calls: int
    is_invalid: bool
    normalizes: bool
    tree: Any
    output: bytes
    norm: tuple[Any, ...] | None = None


class Computed(NamedTuple):
    """The ``total`` of some microbatches' gradients, and their ``records`` in order."""

    total: Total
    records: Sequence[MicrobatchRecord]

    @property
    def norms(self) -> list[GradientNorm]:
        """The norm of each subtree's gradient."""
        return [GradientNorm(*record.norm) for record in self.records if record.norm]

    @property
    def with_losses(self) -> Sequence[MicrobatchRecord]:
        """The records of the microbatches that had a loss, or all records if none had one."""
        return [record for record in self.records if record.calls] or self.records

    @property
    def is_sum(self) -> bool:
        """True if a loss was declared to be a sum."""
        return any(record.is_sum for record in self.records)

    @property
    def loss_weight(self) -> float | None:
        """The weight of these microbatches in a loss that is a mean, or None if the loss is a sum."""
        if terms := [record.terms for record in self.records if record.terms is not None]:
            return sum(terms)
        return None if self.is_sum else sum(one.weight for one in self.records if one.calls)


def record_of(done: Microbatch, tree: Any, framework: Framework) -> MicrobatchRecord:
    """Read the results of a microbatch from its device."""
    output = b""
    if done.output is not None:
        output = encode(done.output, framework, "the value of run.output()")
    metrics = {
        name: (float(to_scalar(mean)), checked_weight(terms))
        for name, (mean, terms) in done.metrics.items()
    }
    weight = done.weight if done.weight is not None else done.examples
    # If this worker has taken over from one that died, that one may have sent an array too early.
    is_invalid = done.is_invalid or done.calls > done.expected_calls > 0
    # Reading the loss waits for the device, without which a worker's speed could not be measured.
    return MicrobatchRecord(
        weight,
        done.terms,
        float(done.means),
        float(done.sums),
        done.is_sum,
        metrics,
        done.calls,
        is_invalid,
        done.normalizes,
        tree,
        output,
    )
