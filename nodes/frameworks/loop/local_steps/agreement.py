"""Makes the workers' tensors equal where the stream does not: before it begins, and for the buffers.

The workers compare checksums, and send only the tensors that differ, without compression. So a tensor
that is frozen, or that the script changes alike in all workers, keeps its exact values.
"""

from __future__ import annotations

import heapq
import math
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
from numpy.linalg import norm

from nodes.frameworks.loop.checks.distance import distance_between
from nodes.frameworks.loop.checks.drift import OVERRIDE, differing
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.state import NUMPY, decode, encode
from paramserver.errors import UserError
from paramserver.shard.reducer.messages import MAX_GATHERED_BYTES

MAX_COPY_DISTANCE = 0.2
"""An optimizer's state is a copy of a parameter if they differ by less than this part of its norm."""


class ModelReplica:
    """This worker's tensors at one moment. All workers must call the methods at the same place.

    Attributes:
        tensors: See `FrameworkBackend.tensors`.
        statistics: The names of the running statistics among them.
    """

    def __init__(self, context: StepContext) -> None:
        self._context = context
        self._script = context.script
        self.tensors = context.backend.tensors()
        address = self._script.framework.address
        known = set(map(address, self._script.state.running_statistics()))
        self.statistics = [name for name, (one, _) in self.tensors.items() if address(one) in known]

    def _read(self, name: str) -> Any:
        return self._script.framework.to_numpy(self.tensors[name][0])

    def _assign(self, name: str, values: Any) -> None:
        self._context.backend.assign(name, self.tensors[name][0], values)

    def is_float(self, name: str) -> bool:
        """Return True if a tensor has real floating-point numbers."""
        return "float" in self._script.framework.layout(self.tensors[name][0]).dtype

    def statistics_norm(self) -> float:
        """Return the L2 norm of all running statistics. This method needs no other worker."""
        with np.errstate(all="ignore"):
            return math.hypot(*(norm(self._read(name).astype(float)) for name in self.statistics))

    def find_unequal(self, ignored: Collection[str] = ()) -> tuple[list[str], list[str]]:
        """Return the names of the tensors that differ between the workers, and those of the workers.

        Raises:
            UserError: Only some workers have a tensor.
        """
        script = self._script
        originals = script.state.frozen.originals(script.state.named_objects())
        own = {
            name: originals.checksum(one) or script.framework.checksum(one)
            for name, (one, _) in self.tensors.items()
            if name not in ignored
        }
        checksums = script.exchange("the comparison of the models", own)
        unequal = differing(*checksums.values())
        for name in unequal:
            if not all(name in one for one in checksums.values()):
                raise UserError(f"only some workers have {name} at step {self._context.step}")
        return unequal, list(checksums)

    def equalize(self, name: str) -> None:
        """Give all workers the oldest one's values of a tensor, or the main one's of a statistic.

        Raises:
            UserError: Rounding does not explain the difference.
        """
        script = self._script
        label = f"the values of {name} before local steps"
        own = self._read(name)
        if name in self.statistics:
            values = decode(script.main.from_main(label, partial(encode, own, NUMPY)), NUMPY)
        else:
            packed = script.workers.from_oldest(label, partial(encode, own, NUMPY))
            assert packed is not None
            values = decode(packed, NUMPY)
            self._judge(name, distance_between([(own, values)]).relative)
        self._assign(name, values)

    def _judge(self, name: str, distance: float) -> None:
        """Raise `UserError` unless rounding explains each worker's ``distance`` in a tensor."""
        script = self._script
        distances = script.exchange(f"the distances in {name}", distance)
        wrong = max(distances, key=distances.__getitem__)
        right = min(distances, key=distances.__getitem__)
        dtype = script.framework.layout(self.tensors[name][0]).dtype
        if distances[wrong] <= script.drift.tolerance(dtype):
            script.drift.note_rounding(name, distances[wrong])
        else:
            reason = (
                f"{wrong} and {right} differ in {name} at step {self._context.step}. Outside the "
                "steps, each worker must change it alike: not only if run.is_main, and not with a "
                "gradient that is left from local steps"
            )
            if not script.drift.tolerates(name, reason):
                raise UserError(reason + OVERRIDE)

    def average(self, names: Sequence[str], weights: Mapping[str, float]) -> None:
        """Set some tensors to the workers' mean, in which only the workers in ``weights`` count.

        Integers are rounded. An exchange has as many tensors, or pieces of one, as all workers'
        shares of it can hold with room to spare.
        """
        limit = MAX_GATHERED_BYTES // (2 * len(self._script.group.members))
        means = {name: np.array(self._read(name), order="C") for name in names}
        batch: list[Any] = []
        size = 0
        for values in means.values():
            for piece in np.array_split(values.reshape(-1), values.nbytes // limit + 1):
                if size + piece.nbytes > limit:
                    self._average_in_place(batch, weights)
                    batch = []
                    size = 0
                batch.append(piece)
                size += piece.nbytes
        if batch:
            self._average_in_place(batch, weights)
        for name, values in means.items():
            self._assign(name, values)

    def _average_in_place(self, arrays: list[Any], weights: Mapping[str, float]) -> None:
        terms = self._script.exchange("the mean of the workers' tensors", arrays)
        counted = [worker for worker in terms if worker in weights] or list(terms)
        factors = [weights.get(worker, 1.0) for worker in counted]
        for index, array in enumerate(arrays):
            mean = np.average([terms[worker][index] for worker in counted], 0, factors)
            array[:] = np.rint(mean) if array.dtype.kind in "biu" else mean

    def refuse_copies(self) -> None:
        """Raise `UserError` if an optimizer keeps the largest parameter in its state too."""
        read = self._script.framework.to_numpy
        trained = [one for one, role in self.tensors.values() if role == "trained"]
        for parameter in heapq.nlargest(1, trained, key=lambda one: math.prod(one.shape)):
            for name, state in self._context.backend.optimizer_state(parameter):
                if state.shape != parameter.shape or math.prod(state.shape) <= 1:
                    continue
                weights = read(parameter)
                if norm(read(state) - weights) < MAX_COPY_DISTANCE * norm(weights):
                    raise UserError(
                        f"{name} is a copy of the weights, which would undo each merge of local "
                        "steps: use float32 parameters, and an optimizer that updates them directly"
                    )
