"""Executes the body of a script's loop over microbatches, either for the step or as a probe.

The body runs whenever the loop's generator yields, so these methods are used with ``yield from``. A
*probe* is an extra execution for a check. Its gradient, its metrics and its changes to buffers are
discarded.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Generator, Sequence
from itertools import accumulate
from typing import Any

from nodes.frameworks.data import Part, StepExamples
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.loop.step.sums import Gradients, Microbatch, SubtreeAccumulator


class Body:
    """Executes the body of the script's ``for x, y in batch:`` loop, for training or as a probe.

    `execute` is a generator. The body runs while it yields a microbatch to the script.

    Attributes:
        context: The step.
        sizes: See `Batch.sizes`.
        collate: Returns the collated examples of a `Part`.
    """

    def __init__(self, context: StepContext, examples: StepExamples) -> None:
        self.context = context
        self.sizes: Sequence[int] = getattr(examples, "counts", [examples.count])
        self.collate = examples.load

    def load(self, part: Part) -> Any:
        """Return the collated examples of a microbatch or a probe."""
        with self.context.splitter.allocating(part.stop - part.start):
            return self.collate(part)

    def pieces(self) -> list[Part]:
        """Return the microbatches into which this worker would split the whole step.

        They include the other workers' shares. Checks use them to choose the examples of their probes.
        """
        context = self.context
        spans = context.splitter.spans(self.sizes)
        return [
            part
            for span in spans
            for part in context.splitter.pieces(context.step, span, self.sizes)
        ]

    def microbatch(self, part: Part, **fields: Any) -> Microbatch:
        """Create the `Microbatch` that will record the loss and metrics of the examples ``part``."""
        examples = part.stop - part.start
        number = min(bisect([*accumulate(self.sizes)], part.start), len(self.sizes) - 1)
        seed = self.context.phase.derive_seed(part.seed, self.context.passes)
        fraction = examples / max(self.sizes[number], 1)
        return Microbatch(examples, seed, batch=number, fraction=fraction, **fields)

    def execute(
        self, loaded: Any, microbatch: Microbatch, sums: SubtreeAccumulator, gradients: Gradients
    ) -> Generator[Any, None, Any]:
        """Yield the examples ``loaded`` to the script's loop, and add their gradient to ``sums``.

        The generator returns the result of `Gradients.stop`.
        """
        with self.context.splitter.allocating(microbatch.examples, is_probe=microbatch.is_probe):
            gradients.start(microbatch, sums)
            with self.context.computing(microbatch):
                yield loaded
            microbatch.read_weights()
            return gradients.stop(microbatch, sums)
