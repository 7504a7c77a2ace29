"""The `SparseCompute` of the built-in models, for models with sparse tables.

The worker never holds a whole sparse table, but only the rows that the current examples need.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Literal, NamedTuple

from nodes.builtin.data.encoded import IdBatch, Labels
from nodes.builtin.learning.base_rate import set_base_rate
from nodes.builtin.learning.compute import Examples, ModelCompute
from nodes.builtin.models.row_buffers import SparseInput
from paramserver.base import Floats, Span
from paramserver.config import Ids
from paramserver.scheduler import Split
from paramserver.training import FULL_BATCH, MicrobatchInfo, RowReader

_Range = tuple[Split | Literal["train"], int, int, int]
"""A range of examples, given as (split, epoch, start position, stop position)."""


class _Gathered(NamedTuple):
    """The features, targets, sample weights and ids of a range of examples, without table rows."""

    range: _Range
    x: Floats
    y: Labels
    w: Floats
    ids: IdBatch


class SparseModelCompute(ModelCompute):
    """A `ModelCompute` for a model with sparse tables.

    This class implements `paramserver.training.task.SparseCompute`.
    """

    overlaps_transfers = False
    _reader: RowReader
    _gathered: _Gathered | None = None
    _sparse: SparseInput

    def initial_weights(self, seed: int) -> Floats:
        """Return the initial weights, with the output bias set to the best constant prediction."""
        weights = super().initial_weights(seed)
        set_base_rate(weights, self._model, self._dataset, self._class_weights)
        return weights

    def use_rows(self, reader: RowReader) -> None:
        """Store the reader from which later calls get the rows of the sparse tables."""
        self._reader = reader

    def row_ids(
        self,
        split: Split | Literal["train"],
        epoch: int,
        start: int,
        stop: int,
        info: MicrobatchInfo = FULL_BATCH,
    ) -> Mapping[str, Ids]:
        """Return the distinct ids of the examples ``[start, stop)``, for each sparse table.

        The examples are kept, so that the following `gradient` or `evaluate` need not load them again.
        """
        if stop <= start:
            return {}
        return dict.fromkeys(
            self._model.sparse_tables, self._gather((split, epoch, start, stop)).ids.ids
        )

    def _gather(self, wanted: _Range) -> _Gathered:
        if self._gathered is None or self._gathered.range != wanted:
            split, epoch, start, stop = wanted
            x, y, w = self._buffers(stop - start)
            ids = self._read(split, epoch, Span(start, stop), x, y, w)
            assert ids is not None
            self._gathered = _Gathered(wanted, x, y, w, ids)
        return self._gathered

    def _prepare(self, split: Split | Literal["train"], epoch: int, start: int, stop: int) -> None:
        """Read the table rows that a range of examples needs.

        The range may be computed in several passes, which all share these rows.
        """
        if start < stop:
            batch = self._gather((split, epoch, start, stop)).ids
            rows = {name: self._reader.read(name, batch.ids) for name in self._model.sparse_tables}
            self._sparse = SparseInput(batch, rows)

    def _examples(self, split: Split | Literal["train"], epoch: int, span: Span) -> Examples:
        assert self._gathered is not None
        (_, _, first, _), x, y, w, _ = self._gathered
        start = span.start - first
        stop = span.stop - first
        return x[start:stop], y[start:stop], w[start:stop], self._sparse.select(start, stop)
