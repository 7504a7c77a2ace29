"""Executes the body of a script's loop over microbatches, either for the step or as a probe.

The body runs whenever the loop's generator yields, so these methods are used with ``yield from``. A
*probe* is an extra execution for a check. Its gradient, its metrics and its changes to buffers are
discarded.
"""

from __future__ import annotations

import contextlib
from bisect import bisect
from collections.abc import Callable, Generator, Iterator, Sequence
from itertools import accumulate
from typing import Any

import xxhash

from nodes.frameworks.data import Part, StepExamples, copy_batch
from nodes.frameworks.loop.checks.measurements import ProbeSummary, Sketch
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.loop.step.sums import Gradients, Microbatch, SubtreeAccumulator


class Body:
    """Executes the body of the script's ``for x, y in batch:`` loop, for training or as a probe.

    `execute` and `measure` are generators. The body runs while they yield a microbatch to the script.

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
        with self.context.splitter.allocating(microbatch.examples):
            gradients.start(microbatch, sums)
            with self.context.computing(microbatch):
                yield loaded
            microbatch.read_weights()
            return gradients.stop(microbatch, sums)

    def probes(self) -> Iterator[Generator[Any, None, ProbeSummary]]:
        """Yield a probe for each of the `pieces`. It is executed only if the caller yields from it."""
        for part in self.pieces():
            yield self.measure(part)

    def measure(
        self, part: Part, *, loaded: Any = None, **fields: Any
    ) -> Generator[Any, None, ProbeSummary]:
        """Yield a probe to the script's loop, and return the `ProbeSummary` of its loss and gradient.

        Call this before the step's own microbatches.

        Args:
            part: The examples, and the seed of all random numbers.
            loaded: The collated examples, of which the body gets a copy. By default they are loaded.
            **fields: Attributes of the probe's `Microbatch`, such as ``without_noise``.
        """
        framework = self.context.script.framework
        examples = self.load(part) if loaded is None else copy_batch(loaded, framework)
        probe = self.microbatch(part, is_probe=True, **fields)
        sketch = Sketch()

        def add(index: int, array: Any) -> None:
            if array is not None:
                sketch.add(index, framework.to_numpy(array))

        tree = yield from self._probe(examples, probe, add)
        for name, (ids, rows) in self.context.backend.row_gradients(tree).items():
            sketch.add_rows(xxhash.xxh32_intdigest(name.encode()), ids, rows)
        return ProbeSummary(
            loss=float(probe.means) + float(probe.sums) / max(probe.examples, 1),
            weight=probe.weight or 0.0,
            sketch=sketch.values / probe.loss_scale,
            head=sketch.head / probe.loss_scale,
            rounding=max(sketch.rounding, probe.rounding),
            is_sum=probe.is_sum,
            is_declared=probe.is_declared,
            has_batch_statistics=probe.has_batch_statistics,
            error=probe.error,
        )

    def _probe(
        self, loaded: Any, probe: Microbatch, send: Callable[[int, Any], None]
    ) -> Generator[Any, None, Any]:
        """Execute a probe, and pass each array of its gradient to ``send``; see `execute`."""
        with contextlib.closing(self.context.new_gradients()) as gradients:
            sums = SubtreeAccumulator(1, gradients, send)
            return (yield from self.execute(loaded, probe, sums, gradients))
