"""A DiLoCo worker's own copy of the weights, which its `Compute` may keep on a device."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from paramserver.base import Floats, Span, aligned
from paramserver.config import TableSpec
from paramserver.errors import NonFinite
from paramserver.training.task import StepResult
from paramserver.training.worker.compute_thread import ComputeThread
from paramserver_kernels.engine.magnitude import is_finite


class LocalWeights:
    """The weights that a worker trains between synchronizations.

    All methods except `train` block, and must be called on the compute thread.

    Attributes:
        array: float32 [size]. Call `download` before using a part, and `upload` after changing it.
    """

    def __init__(self, table: TableSpec, thread: ComputeThread) -> None:
        self.array, self._thread = aligned(table.size), thread
        self._trainable = table.size - table.state
        self._in_place = thread.in_place
        self._result = aligned(table.size if self._in_place is None else 0)

    def reset(self, weights: Floats) -> None:
        """Replace the worker's local weights with ``weights``, which is float32 [size]."""
        np.copyto(self.array, weights)
        self.upload(slice(0, len(weights)))

    def download(self, span: slice) -> None:
        """Copy the trained values of ``span`` from the `Compute` into `array`.

        Raises:
            NonFinite: It contains NaN or infinity.
        """
        if self._in_place is not None:
            self._in_place.download(self.array, span)
            if not is_finite(self.array[span]):
                raise NonFinite("its local steps produced NaN or infinity")

    def upload(self, span: slice) -> None:
        """Make the `Compute` continue from the values that `array` has in ``span``.

        No step may be taken between the `download` of that span and this call, or it would be lost.
        """
        if self._in_place is not None:
            self._in_place.upload(self.array, span)

    def split(self, span: slice) -> tuple[slice, slice]:
        """Return the trainable weights of a span, and its non-trainable state."""
        middle = min(max(self._trainable, span.start), span.stop)
        return slice(span.start, middle), slice(middle, span.stop)

    async def train(
        self, epoch: int, batches: Sequence[Span], update: int, fixed_rate: float | None
    ) -> StepResult:
        """Take one local step per minibatch; see `ComputeThread.train` for the arguments."""
        weights = self.array if self._in_place is None else None
        result = await self._thread.train_locally(
            weights, epoch, batches, update, self._result, fixed_rate
        )
        if weights is not None:
            await self._thread.run(np.copyto, weights, self._result)
        return result
