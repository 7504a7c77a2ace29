"""The loop over a step's microbatches, which is the only code that differs between the workers."""

from __future__ import annotations

import sys
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from nodes.frameworks.data import Part, StepExamples
from nodes.frameworks.loop.step.body import Body
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.loop.step.counts import Count, add_up
from nodes.frameworks.loop.step.microbatch_loop import MicrobatchLoop
from nodes.frameworks.loop.step.records import Computed
from paramserver.errors import UserError

Accepts = Callable[[Sequence[Any]], bool]
"""Maps the outputs of a step's microbatches to False if the step must be computed again."""
NewLoop = Callable[[Body, StepExamples, str, bool], MicrobatchLoop]
"""Creates the `MicrobatchLoop` for a run's kind of step."""


class Batch:
    """The examples of one step. Iterate over it to compute this worker's microbatches.

    A worker may get any number of microbatches, also none. Once the loop has ended, every worker has
    the gradient, `loss` and `metrics` of the whole step. A script with several losses, such as a GAN,
    may iterate once for each.

    Attributes:
        index: The step's index in its loop, also in a worker that has joined in the middle of it.
        size: The number of examples in the whole step.
        sizes: The number of examples in each of the step's batches, of which there are several with
            ``run.steps(loader, accumulate=N)``.
        own_size: The number of examples that `outputs` covers. It is less only with local steps.
        outputs: After a loop, what each of the step's microbatches has passed to ``run.output``.
        counts: For each of the step's batches, the totals of the ``count`` function that was passed
            to `microbatches`. With local steps, they are estimates from this worker's examples.
    """

    def __init__(
        self,
        context: StepContext,
        examples: StepExamples,
        new_loop: NewLoop,
        *,
        compares_content: bool,
    ) -> None:
        self.index = context.script.loops[-1].index
        self.size = examples.count
        self.own_size = self.size
        self._body = Body(context, examples)
        self.sizes = self._body.sizes
        self.outputs: list[Any] = []
        self.counts: list[list[float]] = []
        self._context = context
        self._examples = examples
        self._compares_content = compares_content
        self._new_loop = new_loop
        self._step = context.step
        self._metrics: dict[str, float] | None = None

    @property
    def loss(self) -> Any:
        """The whole step's loss in the latest loop over this batch, as a scalar of the framework.

        With local steps, it and `metrics` are the means of all workers in the last exchange.
        """
        return self._context.backend.scalar(self.metrics["loss"])

    @property
    def metrics(self) -> Mapping[str, float]:
        """The step's "loss" and the values of ``run.log``, averaged over all workers' microbatches.

        They are available once a loop over this batch has ended, and describe the latest such loop.
        """
        if self._metrics is None:
            raise UserError("a batch has its loss and metrics only after the loop over it")
        return self._metrics

    def __iter__(self) -> Iterator[Any]:
        frame = sys._getframe(1)
        if frame.f_code.co_qualname == "tqdm.__iter__" and frame.f_back:
            frame = frame.f_back
        return self.microbatches(f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}")

    def map(self, function: Callable[[Any], Any]) -> None:
        """Pass each microbatch through a function, as an adapter does to move it to its device."""
        collate = self._body.collate
        self._body.collate = lambda part: function(collate(part))

    def microbatches(
        self, place: str, count: Count | None = None, accepts: Accepts = lambda _: True
    ) -> Generator[Any]:
        """Yield this worker's microbatches, and then add up the gradients of all workers.

        A ``for`` loop over the batch calls this method. An adapter calls it directly, to name the loop
        or to pass ``count``. If a check such as the split check is due, its probes are yielded first.
        They are extra microbatches whose results do not count toward the step.

        Args:
            place: Names the loop, such as "train.py:31".
            count: Counts something in a microbatch, such as its tokens. The totals over all workers
                are stored in `counts` after the probes, and before the first real microbatch.
            accepts: Judges the `outputs` before the step has any effect, alike in all workers.
        """
        self._metrics = None
        self._context.begin_microbatches(self._step, place)
        loop = self._new_loop(self._body, self._examples, place, self._compares_content)
        yield from loop.begin()
        yield from loop.check()
        computed = None
        while computed is None:
            computed = yield from self._try(loop, count, accepts)
        self._metrics = loop.end(computed)

    def _try(
        self, loop: MicrobatchLoop, count: Count | None, accepts: Accepts
    ) -> Generator[Any, None, Computed | None]:
        """Compute and apply the gradient, or return None and leave no trace in the model."""
        spans = yield from loop.begin_try()
        self.own_size = loop.own_size
        if count is not None:  # only now, because the checks may change the parts and the workers
            self.counts = add_up(self._body, count, spans)
        with loop.collecting():
            computed = yield from loop.add_up()
            decode = self._context.outputs.decode
            self.outputs = [decode(one.output) if one.output else None for one in computed.records]
            if not (loop.is_sound(computed) and accepts(self.outputs)):
                return None
            yield from loop.apply(computed)
        return computed

    def load(self, part: Part) -> Any:
        """Return some of the step's examples, collated. The script may change them in place."""
        return self._body.collate(part)
