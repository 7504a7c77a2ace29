"""The loop over the microbatches of a local step, in which a worker computes only its own share."""

from __future__ import annotations

import math
import time
from collections.abc import Generator, Iterator, Sequence
from typing import Any

from nodes.frameworks.loop.checks.admission import note_examples
from nodes.frameworks.loop.checks.gradients import compare_devices
from nodes.frameworks.loop.checks.microbatches import MAX_LOSSES
from nodes.frameworks.loop.local_steps.steps import LocalSgd
from nodes.frameworks.loop.step.microbatch_loop import MicrobatchLoop
from nodes.frameworks.loop.step.records import Computed
from paramserver.base import Span
from paramserver.scheduler import OUTLIER_FACTOR


class LocalLoop(MicrobatchLoop):
    """A loop in a step of ``steps``. The other arguments are those of `MicrobatchLoop`."""

    def __init__(self, steps: LocalSgd, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._steps = steps
        self._clipper = steps.exchanges.clipper

    def begin(self) -> Iterator[Any]:
        """Open the stream, and test the devices if a worker has asked for that at the last merge."""
        self._is_test_due = self._steps.open_stream()
        is_tested = self._script.workers.is_alone
        if self._is_test_due and not is_tested:
            limit = self._check.limit.value
            is_tested = yield from compare_devices(self._body, Span(0, self._size), limit)
        if self._is_test_due and is_tested:
            self._clipper.raise_limits()
        self._check.waits_for_test = not is_tested

    def _choose_parts(self, parts: int) -> Sequence[int]:
        """Return this worker's share, or else another's part, since its optimizer needs a gradient."""
        own = self._script.group.share(parts)
        self._has_share = bool(own)
        self._began = time.monotonic()
        if own:
            return own
        merged = self._script.group.merged
        if len(merged) == parts:
            return [merged.index(min(merged))]  # the smallest part
        return [self._step % parts]

    def _add_up_once(self) -> Generator[Any, None, Computed | None]:
        computed = yield from self._compute(self._own)
        return None if self._drops_shortcut(computed) else computed

    def apply(self, computed: Computed) -> Iterator[Any]:
        """Give the script its gradient, clipped if that is suspicious; see `GradientClipper`."""
        stretch = self._steps.stretch
        total = computed.total
        if self._norms:
            count = self._gradient_arrays
            arrays = yield from self._clip(total.arrays[:count], self._scale(computed))
            total = total._replace(arrays=[*arrays, *total.arrays[count:]])
        elif stretch is not None and not self._context.backend.scaling.handles_overflow:
            stretch.has_non_finite_gradient = True
        self._set_gradients(computed._replace(total=total))

    def _clip(self, arrays: Sequence[Any], scale: float) -> Generator[Any, None, Sequence[Any]]:
        """Return the totals of a gradient as the script gets them."""
        gradients = self._gradients
        norm = self._norms[0].norm
        limit = self._check.limit.value
        loss_scale = self._context.backend.scaling.own
        scales = [(scale if one == "float32" else 1) / loss_scale for one in gradients.dtypes]
        if norm <= limit or not self._check.waits_for_test:
            if self._steps.exchanges.metrics.shows_non_finite(self._place):
                return arrays  # the script may skip this step
            return self._clipper.release(self._key, gradients, arrays, scales, norm)
        other = yield from self._compute([(self._own[-1] + 1) % len(self._spans)])
        usual = max(limit, norm / OUTLIER_FACTOR**2) if math.isfinite(norm) else limit
        is_explained = other.norms[0].norm <= usual
        return self._clipper.clip(
            self._key, gradients, arrays, scales, norm, is_explained=is_explained
        )

    def _share_metrics(
        self, computed: Computed, metrics: dict[str, float], weights: dict[str, float]
    ) -> dict[str, float]:
        """Record the loop for the next exchange, and return the metrics of `SharedMetrics`."""
        context = self._context
        steps = self._steps
        stretch = steps.stretch
        examples, seconds = steps.work
        steps.work = examples + self.own_size, seconds + time.monotonic() - self._began
        number = min(context.passes, MAX_LOSSES)
        if stretch is None:  # this worker is alone
            self._history.metrics[number] = dict(metrics)
            return metrics
        steps.note_thawed(stretch.stream)
        stretch.path = context.phase.derive_seed(
            stretch.path, self._script.loops[-1].position, self._place, self._examples.checksum
        )
        if self._has_share:  # otherwise another worker has the same examples
            stretch.own_examples += self.own_size
        stretch.all_examples += self._size
        if self._compares_content:
            stretch.compared = note_examples(context, self._examples)
        # The script gets the loss of an earlier step, whose sum may have had other examples.
        size = self._size if computed.is_sum else 1
        own = metrics | {"loss": metrics["loss"] / size}
        key = self._place, number
        shared = steps.exchanges.metrics.swap(key, own, weights, waits=self._is_test_due)
        shared["loss"] *= size
        return shared
