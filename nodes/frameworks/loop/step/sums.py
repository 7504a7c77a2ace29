"""Adds up the gradients and metrics of microbatches."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import Any, Protocol

from nodes.frameworks.group import Collective, Total
from nodes.frameworks.loop.arrays import DeviceArrays
from nodes.frameworks.loop.checks.comparison import Precision
from paramserver.errors import UserError
from paramserver.shard import factor_of
from paramserver.shard.reducer.messages import FloatType, Weighting

MIN_STACKING_MICROBATCHES = 4
"""The fewest microbatches whose fixed order has a partial sum that could be offloaded."""


class SubtreeAccumulator:
    """Adds the gradients of consecutive microbatches, and passes each array on once it is complete.

    By default, each array has one running sum. With the current microbatch's gradient, the device then
    holds two copies. A 16-bit array is widened to float32 only when another is added to it.

    The fixed order is that of `paramserver.config.spec.reduction`, and takes up to
    1 + log2(microbatches) copies. Each array then has a stack of partial sums, which merge like the
    carries of a binary counter. For example, the gradients a, b, c and d of four microbatches leave the
    stacks [a], [a + b], [a + b, c] and [(a + b) + (c + d)].

    Args:
        microbatches: The number of microbatches.
        gradients: Widens and offloads the arrays.
        send: Called with the index and the sum of each array.
        has_fixed_order: True if the sums must not depend on how the workers share the microbatches.
        offloads: True if all but the top of a stack waits on the host, which leaves two copies on the
            device. The additions still happen there, so the sums are bit-identical.
    """

    def __init__(
        self,
        microbatches: int,
        gradients: Gradients,
        send: Callable[[int, Any], None],
        *,
        has_fixed_order: bool = False,
        offloads: bool = False,
    ) -> None:
        self._microbatches = microbatches
        self._gradients = gradients
        self._send = send
        self._has_fixed_order = has_fixed_order
        self._offloads = offloads
        self._stacks: list[list[Any]] = [[] for _ in gradients.sizes]
        self._added = [0] * len(gradients.sizes)

    def add(self, index: int, array: Any) -> None:
        """Add the next microbatch's gradient array ``index``, and send the sum after the last one.

        ``array`` is float32 or has its total's type, and may be overwritten. None stands for zeros.
        """
        stack = self._stacks[index]
        added = self._added[index] + 1
        self._added[index] = added
        is_last = added == self._microbatches
        carries = (added & -added).bit_length() - 1  # the number of trailing zero bits
        merges = carries if self._has_fixed_order and not is_last else len(stack)
        for _ in range(merges):
            if (left := stack.pop()) is not None:
                if callable(left):
                    left = left()
                if array is not None:
                    left = self._gradients.widen(left)
                    left += array
                array = left
        if is_last:
            self._send(index, array)
            return
        if self._offloads and stack and stack[-1] is not None and not callable(stack[-1]):
            stack[-1] = self._gradients.offload(stack[-1])
        stack.append(array)


class SubtreeSender:
    """Passes a subtree's sums to a collective, so that each 16-bit total is scaled and rounded once.

    The reducers do that, with the weights of all subtrees. If this subtree is the only one, its sums
    are the totals, and it happens here, on the device.

    Args:
        collective: Receives the sums.
        gradients: Rounds them, and moves them to the host.
        arrays: Measures them for `read_norm`, or None if nothing needs that.
        loss_scale: The factor that loss scaling has put on the sums.
        is_only: True if the subtree has all parts of the collective.
        sum_factor: The step's factor if a loss is a sum.
        may_round: True if bfloat16 sums may be rounded for their way to the reducers. Sums for
            float16 never are, since they might overflow or vanish where the total does not.

    Attributes:
        microbatches: The subtree's microbatches. Append each before it is computed.
    """

    def __init__(
        self,
        collective: Collective,
        gradients: Gradients,
        arrays: DeviceArrays | None,
        *,
        loss_scale: float,
        is_only: bool,
        sum_factor: float,
        may_round: bool,
    ) -> None:
        self._collective = collective
        self._gradients = gradients
        self._arrays = arrays
        self._square_sums: list[Any] = []
        self._loss_scale = loss_scale
        self._is_only = is_only
        self._sum_factor = sum_factor
        self._may_round = may_round
        self._weighting: Weighting | None = None
        self.microbatches: list[Microbatch] = []

    def send(self, index: int, array: Any) -> None:
        """Send the subtree's sum of array ``index``. None stands for zeros."""
        gradients = self._gradients
        dtype = gradients.dtypes[index]
        if (
            self._arrays
            and array is not None
            and index < len(gradients.sizes) - gradients.statistics
        ):
            # Unless float16 stops it, a loss scale grows until the squares would overflow float32.
            scale = self._loss_scale
            unscaled = array if scale == 1 else gradients.widen(array) / scale
            self._square_sums.append(self._arrays.square_sum(unscaled))
        if dtype != "float32":
            weighting = self._weigh()
            if array is not None and self._is_only:
                array = gradients.round(index, array, factor_of([weighting], self._sum_factor))
            elif array is not None and self._may_round and dtype == "bfloat16":
                array = gradients.round(index, array, None)
        gradients.send(self._collective, index, array)

    def read_norm(self, step_examples: int) -> float:
        """Return the norm that the step's gradient would have if all its examples were like these."""
        assert self._arrays is not None
        examples = max(sum(one.examples for one in self.microbatches), 1)
        factor = factor_of([self._read_weighting()], step_examples / examples)
        return factor * self._arrays.read_norm(self._square_sums)

    def _weigh(self) -> Weighting:
        """Return the subtree's weighting, and tell the collective if this is the first call."""
        if self._weighting is None:
            self._weighting = self._read_weighting()
            if not self._is_only:
                self._collective.weigh(self._weighting)
        return self._weighting

    def _read_weighting(self) -> Weighting:
        """Return the subtree's weighting. That may have to read a weight from the device."""
        last = self.microbatches[-1]
        last.read_weights()
        unit = 0.0 if any(one.is_sum for one in self.microbatches) else last.unit
        return Weighting(unit, [one.weight for one in self.microbatches if one.weight])


@dataclass(slots=True)
class Microbatch:
    """The settings of one microbatch, and the losses and metrics that the script reports for it.

    Attributes:
        examples: The number of its examples.
        seed: The seed of its random numbers; 63 bits.
        unit: The weight at which a mean loss is not scaled; see `record_loss`.
        expected_calls: The number of losses that the body has had in earlier steps, or 0 if unknown.
            During the last one's backward pass, finished arrays may already be added and sent.
        is_probe: True if the body is executed for a check, and does not count for the step.
        without_noise: True in a probe for which the framework makes its random numbers constant.
        without_autocast: True in a probe for which the framework turns mixed precision off.
        following: The number of the step's later microbatches, if their changes to running statistics
            travel as a sum. If it is None, those changes go into the tree of `Gradients.stop`.
        batch: The index of its batch in `Batch.sizes`.
        fraction: Its share of the examples of its batch, which is one of `Batch.sizes`.
        output: A small tree that the body sets, and that every worker gets in `Batch.outputs`.
        calls: The number of losses so far.
        weights: For each loss, the number by which its sum was divided. It may be on the device.
        weight: That number once the body has ended, or None without a loss.
        terms: If an adapter's sum is divided by the weight of a whole batch or step, this microbatch's
            part of that weight.
        means: The sum of the losses that are means over the microbatch.
        sums: The sum of the losses that are sums over the microbatch.
        metrics: Each logged mean, and its weight.
        is_sum: True if a loss was declared to be a sum.
        has_weight: True if a loss came with a weight.
        is_invalid: True if an array was sent, but got a further gradient afterward.
        loss_scale: The factor that loss scaling has put on a probe's gradient.
        precision: See `ProbeSummary.precision`.
        draws: See `ProbeSummary.draws`.
        normalizes: True if a layer that normalizes with batch statistics was in training mode.
        error: See `ProbeSummary.error`.
    """

    examples: int
    seed: int
    unit: float = 1.0
    expected_calls: int = 0
    is_probe: bool = False
    without_noise: bool = False
    without_autocast: bool = False
    following: int | None = None
    batch: int = 0
    fraction: float = 1.0
    output: Any = None
    calls: int = 0
    weights: list[Any] = field(default_factory=list)
    weight: float | None = None
    terms: float | None = None
    means: Any = 0.0
    sums: Any = 0.0
    metrics: dict[str, tuple[Any, Any]] = field(default_factory=dict)
    is_sum: bool = False
    has_weight: bool = False
    is_invalid: bool = False
    loss_scale: float = 1.0
    precision: Precision = Precision.FLOAT32
    draws: int = 0
    normalizes: bool = False
    error: str = ""

    @property
    def probe_factor(self) -> float:
        """The factor on a probe's mean loss: its share of the step, rounded to a power of two.

        A term of the gradient that ignores the factor thus distorts a probe as it would a step.
        """
        return 2.0 ** round(math.log2(max(self.examples, 1) / self.unit))

    def record_loss(self, loss: Any, weight: Any, reduction: str) -> Any:
        """Record a loss, and return the factor by which its gradient must be multiplied.

        A mean is multiplied by ``weight / unit``, and the step's total later by ``unit`` over the sum
        of all weights. The unit is close to that sum, so float16 gradients keep their usual range. A
        weight that is a tensor is not read here, and gives a tensor.

        Raises:
            UserError: The reduction is invalid.
        """
        if reduction not in ("mean", "sum") or (reduction == "sum" and weight is not None):
            raise UserError('reduction must be "mean", or "sum" without a weight')
        self.has_weight |= weight is not None
        self.weights.append(self.examples if weight is None else weight)
        self.calls += 1
        if reduction == "sum":
            self.is_sum = True
            self.sums = self.sums + loss
            return 1.0
        self.means = self.means + loss
        if self.is_probe:
            return float(self.weights[-1] > 0) * self.probe_factor
        return self.weights[-1] / self.unit

    def read_weights(self) -> None:
        """Validate the weights that the script has passed with its losses, and set `weight`.

        Call this after the loop's body, and earlier only if necessary. Reading a weight may wait for
        the device, which delays the backward pass.

        Raises:
            UserError: A weight is invalid, or two losses have different weights.
        """
        for weight in map(checked_weight, self.weights):
            if self.weight not in (None, weight):
                raise UserError(
                    f"the losses of one microbatch have the weights {self.weight:g} and {weight:g}: "
                    "give each loss its own loop over the batch, or pass the same weight="
                )
            self.weight = weight
        if not self.weight:
            self.means = 0.0  # a mean over nothing is NaN


def checked_weight(weight: Any) -> float:
    """Return the weight of a loss or a metric as a number, or raise `UserError` if it is invalid."""
    value = float(weight)
    if not 0 <= value < math.inf:
        raise UserError(f"a weight must be finite and at least 0, not {value}")
    return value


class Gradients(Protocol):
    """The interface through which a loop over microbatches collects a framework's gradients.

    The loop calls `start` and `stop` around each microbatch, `apply` with the sum over all workers,
    and finally `close`.

    Attributes:
        sizes: The number of elements of each array, in about the order in which they are finished.
        dtypes: The type of each array's total.
        statistics: How many of the last arrays are changes to running statistics, and not gradients.
        statistics_checksum: A hash of the running statistics from which this worker's microbatches
            start; 0 if there are none, or if `apply` does not depend on them.
        expects_overflow: True if the script handles gradients that are not finite, as GradScaler does.
    """

    sizes: Sequence[int]
    dtypes: Sequence[FloatType]
    statistics: int
    statistics_checksum: int
    expects_overflow: bool

    def start(self, microbatch: Microbatch, sums: SubtreeAccumulator) -> None:
        """Begin to collect the gradient of a microbatch, just before the script computes it."""

    def stop(self, microbatch: Microbatch, sums: SubtreeAccumulator) -> Any:
        """End a microbatch: add the rest of its gradient to ``sums``, and undo its side effects.

        Side effects are changes to the model, such as to its batch statistics. `apply` merges those
        of all microbatches.

        Returns:
            A small tree, which `apply` receives in every worker.

        Raises:
            UserError: The body did something that the other workers cannot reproduce.
        """

    def widen(self, array: Any) -> Any:
        """Return an array as float32, without a copy if it has that type."""

    def round(self, index: int, array: Any, factor: float | None) -> Any:
        """Return a sum in its total's type, as `round_into` computes it. It may be overwritten."""

    def offload(self, array: Any) -> Callable[[], Any]:
        """Copy a partial sum to the host, and return a function that brings it back to its device."""

    def send(self, collective: Collective, index: int, array: Any) -> None:
        """Move a finished array to the host, and pass it to `Collective.send` before `stop` returns."""

    def can_apply(self, trees: Sequence[Any]) -> bool:
        """Return False if the running statistics do not follow from the sum of their changes."""

    def apply(self, total: Total, scale: float, loss_scale: float, trees: Sequence[Any]) -> None:
        """Give the script the step's gradient. Only the float32 totals still lack the factor ``scale``.

        All totals must be divided by ``loss_scale``, which is `LossScaling.factor`.
        ``trees`` has the result of `stop` for each of the step's microbatches, in order.
        """

    def close(self) -> None:
        """Free the partial sums. This is called when the loop ends, also after an error."""


def weighted_means(records: Iterable[tuple[dict[str, float], float]]) -> dict[str, float]:
    """Return each metric's weighted mean, given pairs of a dict of metrics and its weight.

    A record that lacks a metric does not count for that metric's mean.
    """
    sums: dict[str, tuple[float, float]] = {}
    for metrics, weight in records:
        add_metrics(sums, metrics, weight)
    return means_of(sums)


def add_metrics(
    sums: dict[str, tuple[float, float]], means: dict[str, float], weight: float
) -> None:
    """Add the metrics ``means`` with ``weight`` to the running totals in ``sums``, in place.

    ``sums`` maps each metric's name to its weighted sum and its total weight; see `means_of`.
    """
    if not weight:
        return
    for name, value in means.items():
        total, weights = sums.get(name, (0.0, 0.0))
        sums[name] = total + value * weight, weights + weight


def means_of(sums: dict[str, tuple[float, float]]) -> dict[str, float]:
    """Return the mean of each metric in the ``sums`` of `add_metrics`."""
    return {name: total / weight for name, (total, weight) in sums.items()}
