"""Keeps a suspicious gradient of a local step harmless until the workers can test their devices.

The test needs all workers at one place and with the same weights, so it follows the next merge. Until
then, the optimizer gets the gradient clipped to its `NormLimit`, and the excess waits on the host. If
the device passes, the excess is added to the gradient of that later step.

A fault may have ended by the time of the test, so passing it does not vouch for the excess. The limit
is therefore raised only on evidence from the gradient's own step. The excess counts in full if the
new limit admits its gradients, and is otherwise clipped to it. There are two kinds of evidence:

- The worker has also computed another worker's examples, and that gradient was within the limit, or
  far smaller. So its own examples were the cause, as with a rare class.
- Or most workers have had gradients as large, as when the script adds a term to its loss.

A gradient that is not finite is replaced by zeros. The script's own guard could not skip it, because
`Batch.loss` shows a NaN only after the next exchange.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from statistics import median_low
from typing import Any

from nodes.frameworks.loop.step.context import LoopKey, StepContext
from nodes.frameworks.loop.step.sums import Gradients


@dataclass
class _Excess:
    """What was clipped from the gradients of one loop over microbatches.

    Attributes:
        sizes: See `Gradients.sizes`.
        arrays: By its index, a function that brings each array's sum back to the device.
        norm: An upper bound of that sum's norm.
        largest: The largest norm of those gradients.
    """

    sizes: list[int]
    arrays: dict[int, Callable[[], Any]] = field(default_factory=dict)
    norm: float = 0.0
    largest: float = 0.0


class GradientClipper:
    """Clips one worker's suspicious gradients, and gives it the excess back after the test.

    The ``arrays`` of the methods are the gradient's totals, on the device. The script's gradient is
    each array times its entry in ``scales``. ``norm`` is its `GradientNorm.norm`.

    Attributes:
        largest_norm: That of the gradients which the script has got.
    """

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self.largest_norm = 0.0
        self._excess: dict[LoopKey, _Excess] = {}
        # The largest clipped norm, and the largest that its own examples explain.
        self._untested: dict[LoopKey, tuple[float, float]] = {}

    @property
    def wants_test(self) -> bool:
        """True if this worker has clipped a gradient since the last test of the devices."""
        return bool(self._untested)

    def clip(
        self,
        key: LoopKey,
        gradients: Gradients,
        arrays: Sequence[Any],
        scales: Sequence[float],
        norm: float,
        *,
        is_explained: bool,
    ) -> list[Any]:
        """Return a gradient, clipped to its limit.

        ``is_explained`` says that the gradient of other examples was within that limit, or far smaller.
        """
        context = self._context
        largest, explained = self._untested.get(key, (0.0, 0.0))
        if not math.isfinite(norm):
            if not is_explained:
                self._untested[key] = largest, explained
            context.warn_once(
                "not finite",
                f"the gradient of {context.script.group.name}'s examples in step {context.step} is "
                "not finite, so that worker steps without it, and will do so again if it recurs",
            )
            zeros_like = context.backend.arrays(on_host=False).xp.zeros_like
            return [None if array is None else zeros_like(array) for array in arrays]
        self._untested[key] = max(largest, norm), max(explained, norm if is_explained else 0.0)
        kept = context.norm_limits[key].value / norm
        self.largest_norm = max(self.largest_norm, kept * norm)
        excess = self._excess.get(key)
        if excess is None or excess.sizes != list(gradients.sizes):
            excess = self._excess[key] = _Excess(list(gradients.sizes))
        excess.norm += (1 - kept) * norm
        excess.largest = max(excess.largest, norm)
        for index, array in enumerate(arrays):
            if array is not None:
                total = gradients.widen(array) * ((1 - kept) * scales[index])
                if index in excess.arrays:
                    total += excess.arrays[index]()
                excess.arrays[index] = gradients.offload(total)
        return [None if array is None else array * kept for array in arrays]

    def raise_limits(self) -> None:
        """Raise the limits as far as the evidence goes. All workers call this after a test."""
        context = self._context
        own = [(*key, *norms) for key, norms in self._untested.items()]
        self._untested = {}
        workers = [
            {(place, number): norms for place, number, *norms in entries}
            for entries in context.script.exchange("the norms of clipped gradients", own).values()
        ]
        for key in set().union(*workers):
            largest, explained = zip(*(one.get(key, (0.0, 0.0)) for one in workers), strict=True)
            context.norm_limits[key].confirm(max(median_low(largest), *explained))

    def release(
        self,
        key: LoopKey,
        gradients: Gradients,
        arrays: Sequence[Any],
        scales: Sequence[float],
        norm: float,
    ) -> list[Any]:
        """Return a gradient plus the excess of earlier ones, if the device has passed a test since."""
        arrays = list(arrays)
        self.largest_norm = max(self.largest_norm, norm)
        if key in self._untested or key not in self._excess or not all(scales):
            return arrays
        excess = self._excess.pop(key)
        if excess.sizes != list(gradients.sizes):  # the script now trains other parameters
            return arrays
        # A parameter that this step has not used, such as a rare expert's, must wait for another.
        unused = {index: one for index, one in excess.arrays.items() if arrays[index] is None}
        if unused:
            self._excess[key] = replace(excess, arrays=unused)
        limit = self._context.norm_limits[key].value
        kept = 1.0 if excess.largest <= limit else min(limit / excess.norm, 1.0)
        self.largest_norm = max(self.largest_norm, kept * excess.norm)
        for index, restore in excess.arrays.items():
            if arrays[index] is not None:
                total = gradients.widen(arrays[index]) + restore() * (kept / scales[index])
                is_narrow = gradients.dtypes[index] != "float32"
                arrays[index] = gradients.round(index, total, None) if is_narrow else total
        return arrays
