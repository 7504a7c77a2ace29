"""A window: consecutive BSP steps of one epoch, which the scheduler assigns at once."""

from __future__ import annotations

from typing import NamedTuple

from paramserver.base import Span


class Window(NamedTuple):
    """Consecutive steps of a BSP run that share a batch size, microbatch count and rate override.

    Attributes:
        step: The first step.
        epoch: The epoch, from 0.
        start: Position of the first example in the epoch's permutation.
        stop: End position, exclusive. Only the last step of an epoch may be short.
        stride: Examples per step.
        microbatches: Microbatches per step.
        learning_rate: The rate that an operator has set, or None to follow the schedule.
        min_examples: See `TableRunSpec.min_examples`.
    """

    step: int
    epoch: int
    start: int
    stop: int
    stride: int
    microbatches: int
    learning_rate: float | None = None
    min_examples: int = 1

    @property
    def end(self) -> int:
        """The first step after the window."""
        return self.step - (self.start - self.stop) // self.stride

    def minibatch(self, step: int) -> Span:
        """Return the positions of the examples of ``step``."""
        start = self.start + (step - self.step) * self.stride
        return Span(start, min(start + self.stride, self.stop))

    def microbatch(self, step: int, index: int) -> Span:
        """Return the positions of one microbatch of ``step``.

        Their sizes differ by at most 1, except that the last ones are empty if the others would
        otherwise have fewer than `min_examples`.
        """
        minibatch = self.minibatch(step)
        start = minibatch.start
        size = len(minibatch)
        count = self.microbatches
        if self.min_examples > 1:
            count = min(count, max(size // self.min_examples, 1))
            if index >= count:
                return Span(minibatch.stop, minibatch.stop)
        return Span(start + size * index // count, start + size * (index + 1) // count)
