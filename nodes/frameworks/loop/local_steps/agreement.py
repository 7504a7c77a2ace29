"""Makes the workers' tensors equal where the stream does not: before it begins, and for the buffers.

The workers compare checksums, and send only the tensors that differ, without compression. So a tensor
that is frozen, or that the script changes alike in all workers, keeps its exact values.
"""

from __future__ import annotations

import heapq
import logging
import math
from collections.abc import Collection, Mapping, Sequence
from functools import partial
from statistics import median_low, multimode
from typing import Any

import numpy as np
from numpy.linalg import norm

from nodes.frameworks.loop.checks.distance import TensorDistance, distance_between
from nodes.frameworks.loop.checks.drift import OVERRIDE, differing
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.settings import OR_SYNCHRONOUS
from nodes.frameworks.state import NUMPY, decode, encode
from paramserver.errors import UserError
from paramserver.shard.reducer.messages import MAX_GATHERED_BYTES
from paramserver.worker import MAX_UNEXPLAINED

log = logging.getLogger(__name__)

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

    def gather_checksums(self, ignored: Collection[str] = ()) -> dict[str, dict[str, int]]:
        """Return each worker's checksum of each tensor.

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
        for name in differing(*checksums.values()):
            if not all(name in one for one in checksums.values()):
                raise UserError(f"only some workers have {name} at step {self._context.step}")
        return checksums

    def equalize(self) -> list[str]:
        """Give all workers the same tensors and hyperparameters, and return the workers' names.

        A tensor gets the values that most workers have. Running statistics and hyperparameters get
        those of the main worker.

        Raises:
            UserError: Neither rounding nor a faulty worker explains a difference.
        """
        script = self._script
        script.drift.share_hyperparameters(self._context.step)
        checksums = self.gather_checksums()
        for name in differing(*checksums.values()):
            label = f"the values of {name} before local steps"
            own = self._read(name)
            pack = partial(encode, own, NUMPY)
            if name in self.statistics:
                values = decode(script.main.from_main(label, pack), NUMPY)
            else:
                common = multimode(one[name] for one in checksums.values())
                is_common = checksums[script.group.name][name] in common
                packed = script.workers.from_oldest(label, pack if is_common else None)
                values = decode(packed or script.main.from_main(label, pack), NUMPY)
                self._judge(name, distance_between([(own, values)]))
            self._assign(name, values)
        return list(checksums)

    def _judge(self, name: str, distance: TensorDistance) -> None:
        """Raise `UserError` unless each worker's ``distance`` in a tensor may be repaired.

        That is so for rounding, and for workers that the others outvote. The main worker may have run
        code of its own, so it is outvoted only about a single element, as after a flipped bit.
        """
        script = self._script
        is_deliberate = script.main.is_main and not distance.is_one_element
        found = script.exchange(f"the distances in {name}", (distance.relative, is_deliberate))
        tolerance = script.drift.tolerance(script.framework.layout(self.tensors[name][0]).dtype)
        wrong = [worker for worker, (relative, _) in found.items() if relative > tolerance]
        step = self._context.step
        if not wrong:
            script.drift.note_rounding(name, max(found.values())[0])
        elif 2 * len(wrong) < len(found) and not any(found[worker][1] for worker in wrong):
            log.warning(
                f"{name} of {' and '.join(wrong)} differed from that of all other workers at step "
                f"{step}, and was repaired: check the hardware"
            )
        else:
            reason = (
                f"{wrong[0]} and {min(found, key=found.__getitem__)} differ in {name} at step {step}. "
                "Unless the hardware is faulty, each worker must change it alike outside the steps: "
                "not only if run.is_main, and not with a gradient that is left from local steps"
            )
            if not script.drift.tolerates(name, reason):
                raise UserError(reason + OVERRIDE)

    def without_spoiled_statistics(
        self, names: Collection[str], weights: Mapping[str, float]
    ) -> Mapping[str, float]:
        """Return the ``weights`` of the workers whose running statistics may count in a mean.

        No gradient depends on those statistics, so no other check notices if a device or a batch with
        NaN has spoiled them. ``names`` are the tensors that are to be averaged.
        """
        statistics = [name for name in self.statistics if name in names]
        if not statistics:
            return weights
        with np.errstate(all="ignore"):
            own = math.hypot(*(norm(self._read(name).astype(float)) for name in statistics))
        norms = self._script.exchange("the norms of the running statistics", own)
        usual = median_low([one for one in norms.values() if math.isfinite(one)] or [0.0])
        sound = [name for name, one in norms.items() if one <= MAX_UNEXPLAINED * usual]
        return {name: weights[name] for name in sound if name in weights} or weights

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
                        "steps: use float32 parameters and an optimizer that updates them directly, "
                        f"{OR_SYNCHRONOUS}"
                    )
