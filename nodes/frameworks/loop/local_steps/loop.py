"""The loop over the microbatches of a local step, in which a worker computes only its own share."""

from __future__ import annotations

import math
import time
from collections.abc import Generator, Iterator, Sequence
from typing import Any

from nodes.frameworks.loop.checks.admission import note_examples
from nodes.frameworks.loop.checks.gradients import compare_devices
from nodes.frameworks.loop.checks.microbatches import MAX_LOSSES
from nodes.frameworks.loop.local_steps.exchanges import IDLE_WEIGHT
from nodes.frameworks.loop.local_steps.loss_weights import Weighed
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
        self._note_key = self._place, min(self._context.passes + 1, MAX_LOSSES)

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
        count = self._gradient_arrays
        arrays = total.arrays[:count]
        if (factor := self._weight_factor(computed)) != 1:  # `_scale` has it for float32
            arrays = [
                array if array is None or dtype == "float32" else array * factor
                for array, dtype in zip(arrays, self._gradients.dtypes, strict=False)
            ]
        if self._norms:
            arrays = yield from self._clip(arrays, self._scale(computed))
        elif stretch is not None and not self._context.backend.scaling.handles_overflow:
            stretch.has_non_finite_gradient = True
        total = total._replace(arrays=[*arrays, *total.arrays[count:]])
        self._set_gradients(computed._replace(total=total))

    def _scale(self, computed: Computed) -> float:
        return super()._scale(computed) * self._weight_factor(computed)

    def _weight_factor(self, computed: Computed) -> float:
        """Return the factor that gives this worker's share its weight in the step."""
        if (weight := computed.loss_weight) is None:
            return 1.0
        own = Weighed(weight, self.own_size)
        return self._steps.exchanges.loss_weights.factor(self._note_key, own, self._size)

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

    def _weigh_loss(self, computed: Computed, loss: float) -> tuple[float, float]:
        weight = computed.loss_weight
        if weight is None or self.own_size == self._size:
            return super()._weigh_loss(computed, loss)
        if weight:
            return loss, weight
        # A share with nothing to average has no loss, so the workers' last one stands in for it.
        last = self._history.metrics.get(self._note_key[1], {}).get("loss", 0.0)
        return last if math.isfinite(last) else 0.0, IDLE_WEIGHT

    def _share_metrics(
        self, computed: Computed, metrics: dict[str, float], weights: dict[str, float]
    ) -> dict[str, float]:
        """Record the loop for the next exchange, and return the metrics of `SharedMetrics`."""
        context = self._context
        steps = self._steps
        stretch = steps.stretch
        examples, seconds = steps.work
        steps.work = examples + self.own_size, seconds + time.monotonic() - self._began
        key = self._note_key
        if stretch is None:  # this worker is alone
            self._history.metrics[key[1]] = dict(metrics)
            return metrics
        steps.note_thawed(stretch.stream)
        stretch.path = context.phase.derive_seed(
            stretch.path, self._script.loops[-1].position, self._place, self._examples.checksum
        )
        if self._has_share:  # otherwise another worker has the same examples
            stretch.own_examples += self.own_size
            if (weight := computed.loss_weight) is not None and self.own_size:
                steps.exchanges.loss_weights.record(key, Weighed(weight, self.own_size))
        stretch.all_examples += self._size
        if self._compares_content:
            stretch.compared = note_examples(context, self._examples)
        # The script gets the loss of an earlier step, whose sum may have had other examples.
        size = self._size if computed.loss_weight is None else 1
        own = metrics | {"loss": metrics["loss"] / size}
        shared = steps.exchanges.metrics.swap(key, own, weights, waits=self._is_test_due)
        shared["loss"] *= size
        return shared
