"""Lets workers whose loss scales differ add up their gradients.

Training in float16 multiplies the loss by a large factor, so that small gradients do not vanish
(Micikevicius et al. 2018). A worker on another kind of device may have no scaler. So the workers
agree on one scale before each loop over microbatches. For a worker without a scaler, the run itself
multiplies the loss by that scale, and divides the total by it.

A scaler skips the optimizer's step after an overflow, but a worker without one would apply it. If there
is such a worker, the script therefore never sees an overflow: all workers halve the scale, and compute
the step again.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from typing import Protocol

from nodes.frameworks.loop.workers import WorkerExchange

log = logging.getLogger(__name__)

MAX_MIXED_SCALE = 2.0**24
"""The largest scale beside a worker without a scaler. It bounds the repetitions of a step."""


class Scalers(Protocol):
    """A worker's enabled loss scalers, which may be none, and the gradients that the script holds."""

    def scales(self) -> list[float]:
        """Return the scale of each scaler."""

    def set_scale(self, scale: float) -> None:
        """Give all scalers this scale."""

    def multiply_gradients(self, factor: float) -> None:
        """Multiply the gradients of earlier loops, except those that the script has unscaled."""

    def zero_gradients(self) -> None:
        """Replace all gradients by zeros."""


class LossScaling:
    """Keeps this worker's loss scale equal to the other workers'.

    Args:
        scalers: The script's scalers, or None if the framework has no such objects.

    Attributes:
        is_mixed: True if only some of the workers in the current loop have a scaler.
        factor: The scale that the run itself applies. It is 1 in a worker that has a scaler.
    """

    def __init__(self, scalers: Scalers | None = None) -> None:
        self._scalers = scalers
        self.is_mixed = False
        self.factor = 1.0
        self._agreed = 1.0
        self._unscaled_members: Sequence[str] = ()

    @property
    def own(self) -> float:
        """The scale of the gradients that this worker's script gets."""
        if self._scalers is None:
            return 1.0
        return min(self._scalers.scales(), default=1.0)

    @property
    def handles_overflow(self) -> bool:
        """True if this worker has a scaler, which skips a step that overflows, and lowers its scale.

        A gradient that is not finite even at a scale of 1 has another cause.
        """
        return self.own > 1

    def agree(self, workers: WorkerExchange, step: int, *, steps_alone: bool) -> None:
        """Adopt the scale of the oldest worker that has a scaler. All workers must call this method."""
        self.is_mixed = False
        self.factor = 1.0
        members = list(workers.group.members)
        if self._scalers is None or steps_alone or members == self._unscaled_members:
            return
        label = f"the loss scale of step {step}"
        scales = list(workers.exchange(label, self._scalers.scales()).values())
        if not any(scales):
            self._unscaled_members = members
        elif any(one != scales[0] for one in scales):
            self.is_mixed = not all(scales)
            self._agreed = min(next(filter(None, scales)))
            if self.is_mixed:
                self._agreed = min(self._agreed, MAX_MIXED_SCALE)
            self._adopt(self._agreed)

    def back_off(self) -> bool:
        """Halve the scale after an overflow, or return False if it is already down to 1."""
        scale = self.own * self.factor
        if scale <= 1:
            return False
        self._adopt(scale / 2)
        return True

    def discard(self, step: int) -> None:
        """Give the script zeros instead of a gradient that no scale makes finite."""
        assert self._scalers is not None
        self._adopt(self._agreed)
        self._scalers.zero_gradients()
        log.warning(
            f"the gradient of step {step} is not finite at any loss scale, and a worker without a "
            "GradScaler cannot skip the step, so all workers take it with a gradient of zero"
        )

    def convert_from(self, scale: float) -> None:
        """Convert the gradients that the script is accumulating from ``scale`` to the `own` scale."""
        if self._scalers is not None and scale != self.own:
            self._scalers.multiply_gradients(self.own / scale)

    def _adopt(self, scale: float) -> None:
        assert self._scalers is not None
        before = self.own
        self._scalers.set_scale(scale)
        self.convert_from(before)
        self.factor = scale / self.own
