"""The `Compute` of a simulated follow run, and the model that it must give.

A file's fingerprint is its number, and the first fit has the number 0. An example's gradient is a small
integer that depends on its file, its position, the epoch and the current weights. The size of every
step is a power of two, so all sums are exact. The model changes if a file is skipped, repeated or
reordered.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.config.spec.rows import Ids
from paramserver.config.spec.run import TableRunSpec
from paramserver.scheduler.dispatch.evaluation import Split
from paramserver.training.task import FULL_BATCH, MicrobatchInfo, RowGradient, RowReader, StepResult

BATCH_SIZE = 8
ROWS = 50
NAN_GRADIENT = 100
"""The offset that is added to a file's number to make its gradient not finite."""
NAN_SCORE = 200
"""The offset that is added to a file's number to make its loss not finite."""


def _ids(file: int, start: int, stop: int) -> Ids:
    return (5 * file + np.arange(start, stop, dtype=np.int64)) % ROWS


def _loss(weights: Floats, file: int) -> float:
    return file - float(weights.sum())


def _gradient(weights: Floats, file: int, epoch: int, start: int, stop: int) -> Floats:
    elements = (31 * file + 97 * np.arange(start, stop) + epoch) % weights.size
    factor = 1 + int(BATCH_SIZE * weights.sum()) % 3
    return (factor * np.bincount(elements, minlength=weights.size)).astype(np.float32)


def _row_gradient(rows: Floats) -> Floats:
    return (1 + BATCH_SIZE * rows % 3).astype(np.float32)


def expected_model(
    spec: TableRunSpec, files: Sequence[tuple[int, int]]
) -> tuple[Floats, Floats, list[float]]:
    """Return the weights, the rows and the scores after the files with these numbers and sizes."""
    weights = np.zeros(spec.table.size, np.float32)
    rows = np.zeros((ROWS, 1), np.float32)
    scores = []
    for epoch, (file, examples) in enumerate([*[(0, spec.examples)] * spec.epochs, *files]):
        scores.append(_loss(weights, file))
        for start in range(0, examples, BATCH_SIZE):
            ids = _ids(file, start, stop := min(start + BATCH_SIZE, examples))
            weights -= _gradient(weights, file, epoch, start, stop) / len(ids)
            rows[ids] -= _row_gradient(rows[ids]) / len(ids)
    return weights, rows, scores[spec.epochs :]


class FileArithmetic:
    """Implements `FollowCompute` and `SparseCompute`."""

    checks_finite = True

    def __init__(self, spec: TableRunSpec) -> None:
        self._spec = spec
        self._file = 0
        self._weights = np.empty(0, np.float32)
        self._ids: dict[str, Ids] = {}

    def use_data(self, fingerprint: str) -> None:
        """Switch to a file."""
        self._file = int(fingerprint)

    def use_rows(self, reader: RowReader) -> None:
        """Keep the reader."""
        self._reader = reader

    def release_buffers(self) -> None:
        """Keep the weights: they are a copy."""

    def initial_weights(self, seed: int) -> Floats:
        """Return zeros."""
        return np.zeros(self._spec.table.size, np.float32)

    def row_ids(
        self,
        split: Split | Literal["train"],
        epoch: int,
        start: int,
        stop: int,
        info: MicrobatchInfo,
    ) -> Mapping[str, Ids]:
        """Return all ids in advance, since a simulated call cannot block."""
        self._ids = dict.fromkeys(self._spec.table.rows, _ids(self._file, start, stop))
        return self._ids

    def gradient(
        self,
        weights: Floats | None,
        epoch: int,
        start: int,
        stop: int,
        out: Floats,
        info: MicrobatchInfo = FULL_BATCH,
    ) -> StepResult:
        """Compute the gradient. A bad file fails only in its second step, after it has done harm."""
        self._weights = self._weights if weights is None else weights.copy()
        out[:] = _gradient(self._weights, self._file, epoch, start, stop)
        rows = {
            name: RowGradient(ids, _row_gradient(self._reader.read(name, ids)))
            for name, ids in self._ids.items()
        }
        is_finite = self._file < NAN_GRADIENT or not start <= BATCH_SIZE < stop
        return StepResult(stop - start, {"loss": 0.0}, is_finite, rows=rows)

    def evaluate(
        self, weights: Floats | None, start: int, stop: int, split: Split = "test"
    ) -> StepResult:
        """Return a loss that identifies the weights and the file."""
        self._weights = self._weights if weights is None else weights.copy()
        loss = _loss(self._weights, self._file) if self._file < NAN_SCORE else np.inf
        return StepResult(stop - start, {"loss": (stop - start) * loss})
