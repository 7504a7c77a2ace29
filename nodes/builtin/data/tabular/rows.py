"""Reads the rows of tabular data in one pass, and accounts for every row that is left out."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Any

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from nodes.builtin.data.config import DataConfig, Task, drop_columns_option
from nodes.builtin.data.encoded import Encoded, Labels, Mask, invalid_weights
from nodes.builtin.data.images.unusable import MAX_LISTED_FILES, report_unusable
from nodes.builtin.data.label_encoding import LabelEncoder
from nodes.builtin.data.pipeline.hashing import MISSING_ID
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.values import (
    CellError,
    Ragged,
    UnusableImages,
    ValueCounts,
)
from nodes.builtin.data.readers.tabular.database import width_factor
from nodes.builtin.data.readers.tabular.parsing import SKIP_ADVICE, ParsedRows
from nodes.builtin.data.tabular import labels
from nodes.builtin.data.tabular.selection import describe_column
from nodes.builtin.data.tabular.split_column import SplitColumn
from nodes.errors import DataError, InvalidRow
from paramserver.base import Doubles, Floats, echo, pluralize

CHUNK_BYTES = 4 << 20
"""The amount of tabular data that is encoded at a time. Text needs many times its size meanwhile."""
CHUNK_VALUES = 1 << 22
"""The most dense features that are computed at a time."""
SAMPLE_LABELS = 1 << 20
"""About the most regression targets from which their usual range is estimated."""

Encode = Callable[[pa.RecordBatch, ValueCounts], Encoded]
"""Turns rows into features, and counts unusual values. Raises `CellError` for invalid ones."""


@dataclass(frozen=True)
class Target:
    """Describes the label columns of tabular data, and converts their cells to training targets.

    Attributes:
        names: Their names in the data.
        task: What the labels mean.
        encoder: The classes, if the labels name them. None if the labels are numbers.
        outputs: The number of classes or regression targets.
        weights: The column of sample weights, if there is one.
        usual_range: If set, regression targets far outside it are invalid; see `reject_absurd`.
    """

    names: tuple[str, ...]
    task: Task
    encoder: LabelEncoder | None
    outputs: int
    weights: str | None = None
    usual_range: Doubles | None = None

    @staticmethod
    def of(
        data: ParsedRows,
        names: tuple[str, ...],
        task: Task,
        classes: Callable[[], LabelEncoder | None],
    ) -> Target:
        """Create the `Target` for the label columns ``names`` of ``data``.

        ``classes`` returns the `LabelEncoder`. It is called only if the labels are names of classes.

        Raises:
            DataError: The columns do not suit the task.
        """
        first = names[0]
        several = len(names) > 1
        if task == "classification" and several:
            raise DataError(
                f"{data.name}: a classification has one label column, not {len(names)}: set data.task "
                'to "regression", or to "multilabel" for columns of 0 and 1'
            )
        listed = task == "multilabel" and not several
        if listed and not pa.types.is_list(data.schema.field(first).type):
            raise DataError(
                f"{data.name}: label {describe_column(data, first)} has no lists, which a multi-label "
                "classification needs: name several columns of 0 and 1, or split it in data.sql"
            )
        listed = listed and labels.lists_classes(batch[first] for batch in data.batches())
        if (listed or task == "classification") and (encoder := classes()) is not None:
            return Target(names, task, encoder, len(encoder.names))
        counts = [labels.count_targets(data, name) for name in names]
        return Target(names, task, None, len(names) if several else counts[0])

    def rejecting_absurd(self, data: ParsedRows, config: DataConfig) -> Target:
        """Return a copy for which the absurd regression targets of ``data`` are invalid.

        The `labels.usual_range` is fixed here, so that no verdict depends on how rows are chunked.
        """
        reader = ChunkReader(data, (), (), self, config)
        step = data.rows * self.outputs // SAMPLE_LABELS + 1
        sample = [reader.labels(chunk)[1][::step].copy() for chunk in reader.chunks()]
        if not any(map(len, sample)):
            return self
        return replace(self, usual_range=labels.usual_range(np.concatenate(sample)))

    def read_weights(self, batch: pa.RecordBatch) -> Floats | None:
        """Return a batch's sample weights, if it has any; raise `CellError` for invalid ones."""
        if self.weights is None:
            return None
        values = np.asarray(
            Input(name=self.weights, kind="number").read(batch[self.weights], ValueCounts())
        )
        bad = np.flatnonzero(invalid_weights(values))
        if len(bad):
            found = "is missing" if np.isnan(values[bad[0]]) else f"is {values[bad[0]]:g}"
            raise CellError(
                self.weights, bad, f"{found}, but a sample weight is a finite number of at least 0"
            )
        return values.astype(np.float32)

    def read(self, batch: pa.RecordBatch) -> Labels:
        """Convert a batch's labels to int32 class indices [rows] or to targets [rows, outputs]."""
        if self.task == "classification":
            assert self.encoder is not None
            return labels.class_indices(self.names[0], batch[self.names[0]], self.encoder)
        width = self.outputs // len(self.names)
        if self.task == "regression":
            values = np.hstack([labels.targets(name, batch[name], width) for name in self.names])
            if self.usual_range is not None:
                labels.reject_absurd(self.names, values, self.usual_range)
            return values
        return np.hstack([labels.indicators(n, batch[n], self.encoder, width) for n in self.names])


@dataclass(frozen=True, eq=False)
class Chunk:
    """Some rows of tabular data, in order.

    Attributes:
        batch: The rows.
        positions: The index of each row in the whole data, [rows].
    """

    batch: pa.RecordBatch
    positions: npt.NDArray[np.int64]

    def __len__(self) -> int:
        return len(self.positions)

    def without(self, mask: Mask) -> Chunk:
        """Return the rows where ``mask`` [rows] is false."""
        return Chunk(self.batch.filter(~mask), self.positions[~mask]) if mask.any() else self


class ChunkReader:
    """Reads tabular data once, applying `data.missing` and `data.on_error`.

    Args:
        data: The rows and their column names.
        features: The feature columns, to which `data.missing` applies.
        inputs: How those columns are read, as far as that is known. Among numbers and dates, "NA"
            and the like are missing values too.
        target: The label column. Without a label column, every row needs a prediction, so no row is
            left out.
        config: A recipe's `data` section, which supplies `missing` and `on_error`.
        split_column: The column by which the rows are split, which every row needs like its label.
        counts: Receives the counts of unusual values.
        may_drop: True if the features are still being chosen, so that `data.drop` can leave one out.
    """

    def __init__(
        self,
        data: ParsedRows,
        features: Sequence[str],
        inputs: Iterable[Input],
        target: Target | None,
        config: DataConfig,
        split_column: SplitColumn | None = None,
        counts: ValueCounts | None = None,
        *,
        may_drop: bool = False,
    ) -> None:
        self._split_column = split_column
        self._may_drop = may_drop
        self._data = data
        self._features = features
        self._target = target
        self._parsers = {
            one.name: Input(name=one.name, kind="number")
            if one.numeric and one.kind != "id"
            else one
            for one in inputs
            if (one.numeric or one.kind in ("number", "date")) and one.invalid == "error"
        }
        self._missing = config.missing if target is not None else "impute"
        self._skip = config.on_error == "skip" and target is not None
        self._dropped = config.drop
        self.counts = counts or ValueCounts()
        self._bad_files: list[tuple[str, str]] = []
        self._bad_count = 0
        self._reasons: Counter[str] = Counter()
        self._examples: dict[str, tuple[int, str]] = {}

    @property
    def left_out(self) -> int:
        """The number of rows left out so far."""
        return self._reasons.total() + self._bad_count

    def chunks(self, dense_width: int = 1) -> Iterator[Chunk]:
        """Yield the rows that have a label and satisfy `data.missing`, in non-empty chunks.

        Args:
            dense_width: The number of dense features that a row will become.

        Raises:
            DataError: A value is missing, and `data.missing` and `data.on_error` do not allow that.
        """
        start = 0
        for batch in self._data.batches():
            factor = width_factor(batch.num_columns)
            fitting = len(batch) * CHUNK_BYTES * factor // max(batch.nbytes, 1)
            step = max(min(fitting, CHUNK_VALUES * factor // max(dense_width, 1)), 1)
            for first in range(0, len(batch), step):
                rows = batch.slice(first, step)
                chunk = self._complete(Chunk(rows, np.arange(len(rows)) + (start + first)))
                if len(chunk):
                    yield chunk
            start += len(batch)

    def labels(self, chunk: Chunk) -> tuple[Chunk, Labels]:
        """Drop the rows of ``chunk`` whose label is invalid, and return the rest with their labels."""
        assert self._target is not None
        return self._valid(chunk, self._target.read)

    def weigh(self, x: Encoded, chunk: Chunk, valid: npt.NDArray[np.intp]) -> Encoded:
        """Return the features ``x`` with the sample weights of their rows, if the data has any.

        ``valid`` and ``x`` are what `encode` has returned for ``chunk``.
        """
        weights = self._target.read_weights(chunk.batch) if self._target is not None else None
        return x if weights is None else replace(x, weights=weights[valid])

    def encode(self, chunk: Chunk, encode: Encode) -> tuple[npt.NDArray[np.intp], Encoded]:
        """Convert a chunk of rows to features with the function ``encode``, skipping invalid rows.

        The result is the indices of the valid rows within the chunk, and their features.
        """

        def attempt(batch: pa.RecordBatch) -> tuple[Encoded, ValueCounts]:
            report = ValueCounts()  # a failed attempt must not be counted
            return encode(batch, report), report

        valid, (encoded, report) = self._valid(chunk, attempt)
        self.counts.add(report)
        return np.searchsorted(chunk.positions, valid.positions), encoded

    def finish(self) -> None:
        """Tell the user which rows were left out, and which values were imputed, clipped or unknown.

        Raises:
            DataError: No row was left, or images are unusable and may not be skipped.
        """
        data = self._data
        if self._bad_count:
            report_unusable(data.name, self._bad_files, self._bad_count, data.rows, skip=self._skip)
        lines = [
            f"{data.name}: left out {count:,} of {pluralize(data.rows, 'row')} {reason}, such as "
            f"{data.locate(self._examples[reason][0])}: {self._examples[reason][1]}"
            for reason, count in self._reasons.items()
        ]
        if self.left_out == data.rows:
            raise DataError(f"{'; '.join(lines)}: no row remains")
        lines += [f"{data.name}: {line}" for line in self.counts.lines()]
        for line in lines:
            echo(line)

    def _complete(self, chunk: Chunk) -> Chunk:
        target = self._target
        if target is not None:
            chunk, weights = self._valid(chunk, target.read_weights)
            if weights is not None:
                chunk = self._leave_out(chunk, weights == 0, "without weight", "sample weight 0")
            for name in target.names:
                mask = labels.missing_labels(chunk.batch[name], target.encoder)
                chunk = self._require(chunk, mask, "label", name)
        column = self._split_column
        if column is not None:
            chunk, keys = self._valid(chunk, column.read)
            chunk = self._require(chunk, np.isnan(keys), column.unit, column.input.name)
        # Rows are left out before they are assigned to a split, and before the pipeline is fitted.
        checked = self._features if self._skip or self._missing != "impute" else ()
        for name in checked:
            mask = chunk.batch[name].is_null().to_numpy(zero_copy_only=False)
            if name in self._parsers:
                chunk, mask = self._valid(chunk, partial(_find_missing, self._parsers[name]))
            if self._missing != "impute" and mask.any():
                problem = f"missing value in {describe_column(self._data, name)}"
                if self._missing == "error" and not self._skip:
                    advice = 'fill it in, or train with data.missing = "impute" or "drop"'
                    raise DataError(f"{self._locate(chunk, mask)}: {problem}: {advice}")
                reason = "with missing values (data.missing)"
                chunk = self._leave_out(chunk, mask, reason, problem)
        return chunk

    def _require(self, chunk: Chunk, missing: Mask, what: str, name: str) -> Chunk:
        """Leave out or reject the rows that lack a value which cannot be imputed, such as a label."""
        problem = f"missing {what} in {describe_column(self._data, name)}"
        if missing.any() and not (self._skip or self._missing == "drop"):
            error = InvalidRow(f"{self._locate(chunk, missing)}: {problem}: fill it in")
            raise error.with_advice(f", or {SKIP_ADVICE}")
        return self._leave_out(chunk, missing, f"without a {what}", problem)

    def _valid[T](self, chunk: Chunk, read: Callable[[pa.RecordBatch], T]) -> tuple[Chunk, T]:
        while True:
            try:
                return chunk, read(chunk.batch)
            except CellError as error:
                mask = np.zeros(len(chunk), np.bool_)
                mask[error.rows] = True
                if isinstance(error, UnusableImages) and self._target is not None:
                    self._bad_files += [  # `finish` lists them all
                        (file or self._data.locate(int(chunk.positions[row])), problem)
                        for row, (file, problem) in zip(error.rows, error.problems, strict=True)
                    ][: MAX_LISTED_FILES - len(self._bad_files)]
                    self._bad_count += len(error.rows)
                    chunk = chunk.without(mask)
                    continue
                if not self._skip:
                    raise self._cell_error(self._locate(chunk, mask), error) from None
                chunk = self._leave_out(chunk, mask, "as invalid (data.on_error)", str(error))
            except DataError as error:
                raise DataError(f"{self._data.name}: {error}") from None

    def _leave_out(self, chunk: Chunk, mask: npt.NDArray[Any], reason: str, problem: str) -> Chunk:
        if mask.any():
            self._reasons[reason] += int(mask.sum())
            self._examples.setdefault(reason, (int(chunk.positions[mask.argmax()]), problem))
        return chunk.without(mask)

    def _cell_error(self, place: str, error: CellError) -> DataError:
        advice = ""
        if self._may_drop and error.column in self._features:
            option = drop_columns_option([*self._dropped, error.column])
            advice = f", or leave the column out with {option}"
        if self._target is None:  # a prediction cannot skip a row
            return DataError(f"{place}: {error}{advice}")
        return InvalidRow(f"{place}: {error}: fix it").with_advice(f", or {SKIP_ADVICE}{advice}")

    def _locate(self, chunk: Chunk, mask: Mask) -> str:
        """Return the file and the line of the first row in ``mask``."""
        return self._data.locate(int(chunk.positions[mask.argmax()]))


def _find_missing(source: Input, batch: pa.RecordBatch) -> Mask:
    """Return a mask of a column's missing numbers, dates or ids; raise `CellError` for bad ones."""
    value = source.read(batch[source.name], ValueCounts())
    if isinstance(value, Ragged):
        return np.asarray(value.indices == MISSING_ID)
    return np.asarray(np.isnan(np.asarray(value)))
