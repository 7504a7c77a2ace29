"""The `SparseCompute` of the built-in models: it holds only the rows of the current examples."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple

from nodes.builtin.data.encoded import IdBatch, Labels
from nodes.builtin.models.row_buffers import SparseInput
from nodes.builtin.worker.compute import Examples, ModelCompute
from paramserver.base.arrays import Floats
from paramserver.base.spans import Span
from paramserver.config.spec.rows import Ids
from paramserver.scheduler.evaluation import Split
from paramserver.training.task import FULL_BATCH, MicrobatchInfo, RowReader, StepResult

_Range = tuple[Split | Literal["train"], int, int, int]
"""A split, an epoch, and the start and stop of some examples."""


class _Gathered(NamedTuple):
    """The examples of a range, before their rows are pulled."""

    range: _Range
    x: Floats
    y: Labels
    ids: IdBatch


class SparseModelCompute(ModelCompute):
    """A `ModelCompute` with sparse tables; see `paramserver.training.task.SparseCompute`."""

    _reader: RowReader
    _gathered: _Gathered | None = None
    _sparse: SparseInput

    def use_rows(self, reader: RowReader) -> None:
        """Keep the source of the rows for the following calls."""
        self._reader = reader

    def row_ids(
        self,
        split: Split | Literal["train"],
        epoch: int,
        start: int,
        stop: int,
        info: MicrobatchInfo = FULL_BATCH,
    ) -> Mapping[str, Ids]:
        """Gather some examples for the next call, and return their distinct ids for each table."""
        if stop <= start:
            return {}
        return dict.fromkeys(
            self._model.sparse_tables, self._gather((split, epoch, start, stop)).ids.ids
        )

    def gradient(
        self,
        weights: Floats | None,
        epoch: int,
        start: int,
        stop: int,
        out: Floats,
        info: MicrobatchInfo = FULL_BATCH,
    ) -> StepResult:
        """Read the examples' rows, and compute the gradients; see `ModelCompute.gradient`."""
        self._read_rows(("train", epoch, start, stop))
        return super().gradient(weights, epoch, start, stop, out, info)

    def evaluate(
        self, weights: Floats | None, start: int, stop: int, split: Split = "test"
    ) -> StepResult:
        """Read the examples' rows, and compute the metrics; see `ModelCompute.evaluate`."""
        self._read_rows((split, 0, start, stop))
        return super().evaluate(weights, start, stop, split)

    def _gather(self, wanted: _Range) -> _Gathered:
        if self._gathered is None or self._gathered.range != wanted:
            split, epoch, start, stop = wanted
            x, y = self._dataset.buffers(stop - start)
            ids = self._read(split, epoch, Span(start, stop), x, y)
            assert ids is not None
            self._gathered = _Gathered(wanted, x, y, ids)
        return self._gathered

    def _read_rows(self, wanted: _Range) -> None:
        """Read the rows once for all passes over a range."""
        *_, start, stop = wanted
        if start < stop:
            batch = self._gather(wanted).ids
            rows = {name: self._reader.read(name, batch.ids) for name in self._model.sparse_tables}
            self._sparse = SparseInput(batch, rows)

    def _examples(self, split: Split | Literal["train"], epoch: int, span: Span) -> Examples:
        assert self._gathered is not None
        (_, _, first, _), x, y, _ = self._gathered
        start, stop = span.start - first, span.stop - first
        return x[start:stop], y[start:stop], self._sparse.select(start, stop)
