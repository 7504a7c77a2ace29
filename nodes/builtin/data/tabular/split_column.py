"""Splits tabular data by a column of times or of groups, in memory that does not grow with its rows.

Both kinds of split are one algorithm. Each row has a numeric key, which is its time or a seeded hash of
its group. The test split takes the highest keys, and the validation split the next highest. Rows with
equal keys are therefore always in the same split, wherever they are in the data.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field

import numpy as np
import numpy.typing as npt
import pyarrow as pa

from nodes.builtin.data.blocks.manifest import SplitName
from nodes.builtin.data.column_names import match_name
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.pipeline.hashing import MISSING_ID, mix
from nodes.builtin.data.pipeline.inference import InferredType, infer_formats
from nodes.builtin.data.pipeline.inputs import Input, is_moment, is_string
from nodes.builtin.data.pipeline.values import Ints, Ragged, ValueCounts
from nodes.builtin.data.preparation.splitting import SPLIT_CODES
from nodes.builtin.data.readers.tabular.cells import UNIX
from nodes.builtin.data.readers.tabular.source import TabularData
from nodes.errors import DataError, EmptySplit
from paramserver.base import Doubles, echo, pluralize, suppress_echo

MAX_KEYS = 1 << 20
"""The most times or group hashes that are kept in memory to split rows or to compare two files."""


@dataclass(frozen=True)
class SplitColumn:
    """The column that `data.split_by_time` or `data.split_by_group` names.

    Attributes:
        input: How to read it: as dates or numbers if it holds times, and as ids if it holds groups.
        seed: `data.split_seed`, which orders the groups.
    """

    input: Input
    seed: int

    @classmethod
    def infer(
        cls, name: str, config: DataConfig, sample: pa.Table, formats: Mapping[str, InferredType]
    ) -> SplitColumn:
        """Decide how to read the column ``name``, from a sample and the result of `infer_formats`.

        Raises:
            DataError: A column of times has neither dates nor numbers.
        """
        stored = sample[name].type
        casts = [s for s in config.pipeline if s.type == "cast" and name in (s.columns or ())]
        if config.split_by_group is not None:
            source = Input(name=name, kind="id")
        # Numbers sort as their times do.
        elif casts and casts[0].format and casts[0].format != UNIX:
            source = Input(name=name, kind="date", format=casts[0].format)
        elif is_string(stored):
            inferred = formats.get(name)
            if inferred is None or inferred.declared:
                inferred = infer_formats(sample.select([name]))[name]
            source = inferred.input
            if inferred.remark:
                echo(f"data.split_by_time: column {name!r} {inferred.remark}")
        else:
            source = Input(name=name, kind="date" if is_moment(stored) else "number")
        if source.kind == "category":
            raise DataError(
                f"data.split_by_time: column {name!r} has neither dates nor numbers: give its format "
                "in a cast step of data.pipeline, or convert it in data.sql"
            )
        return cls(source, config.split_seed)

    @property
    def unit(self) -> str:
        """What the column's values are called in messages: "time" or "group"."""
        return "group" if self.input.kind == "id" else "time"

    def read(self, batch: pa.RecordBatch, *, strict: bool = True) -> Doubles:
        """Return the number by which each row is split: its time, or a hash of its group.

        It is NaN for a row without a value.

        Raises:
            CellError: A value is invalid, and ``strict`` is true.
        """
        values = self.input.read(batch[self.input.name], ValueCounts(strict=strict))
        if isinstance(values, np.ndarray):
            return values.astype(np.float64, copy=False)
        assert isinstance(values, Ragged)
        ids = values.indices
        hashes = mix(mix(ids.view(np.uint64)) + np.uint64(self.seed))
        return np.where(ids == MISSING_ID, np.nan, hashes.astype(np.float64))

    def format(self, key: float) -> str:
        """Format a time that `read` has returned, for a message."""
        if self.input.kind != "date":
            return f"{key:.15g}"
        return str(np.datetime64(int(key), "s")).removesuffix("T00:00:00")


@dataclass
class _Keys:
    """A summary of the keys of some rows, from which an overlap with other rows is found.

    Attributes:
        lowest: The `MAX_KEYS` lowest distinct keys, in order. Of more groups than that, these are a
            random sample, and two files that share many groups share some of these too.
        highest: The highest key.
    """

    lowest: Doubles = field(default_factory=lambda: np.zeros(0))
    highest: float = -math.inf

    def add(self, keys: Doubles) -> None:
        self.highest = max(self.highest, float(keys.max(initial=-math.inf)))
        if len(self.lowest) == MAX_KEYS:
            keys = keys[keys < self.lowest[-1]]
        if len(keys):
            self.lowest = np.union1d(self.lowest, keys)[:MAX_KEYS]


class ColumnSplitter:
    """Assigns each row to a split by its time or its group.

    A row's *key* is its time or the hash of its group; see `SplitColumn.read`. Each cut is at the
    boundary between two keys that comes closest to the requested fraction of the rows. With more than
    `MAX_KEYS` rows, the cuts are placed by a sample, which depends only on the rows' positions. Its
    error changes the sizes of the splits slightly, but never divides a key.

    Args:
        name: The data's name, for messages.
        config: The fractions, and the paths of any separate test and validation files.
        column: The column to split by.
        rows: An upper bound on the number of rows.
        scan: Starts a pass over the valid rows, which yields the positions and the keys of each chunk.

    Attributes:
        column: The column to split by.
        sizes: The number of rows that each split gets.

    Raises:
        EmptySplit: There are fewer distinct keys than splits.
    """

    def __init__(
        self,
        name: str,
        config: DataConfig,
        column: SplitColumn,
        rows: int,
        scan: Callable[[], Iterable[tuple[Ints, Doubles]]],
    ) -> None:
        self._name = name
        self.column = column
        stride = np.uint64(-(-rows // MAX_KEYS))
        sample = [keys[mix(at.astype(np.uint64)) % stride == 0] for at, keys in scan()]
        keys, counts = np.unique(np.concatenate(sample), return_counts=True)
        below = np.concatenate([[0], np.cumsum(counts)])
        end = len(keys)
        test = config.test if config.test_path is None else 0.0
        held_out = [fraction for fraction in (test, config.validation) if fraction]
        needed = 1 + len(held_out)
        if end < needed:
            raise EmptySplit(
                f"{name}: data.split_by_{column.unit}: column {column.input.name!r} has only "
                f"{pluralize(end, f'distinct {column.unit}')}, too few for {needed} splits"
            )
        self._cuts = [math.inf, math.inf]  # the first keys of the validation and test splits
        for index, fraction in ((1, test), (0, config.validation)):
            if fraction:
                needed -= 1  # each of the earlier splits keeps a key
                nearest = int(np.abs(below - below[end] * (1 - fraction)).argmin())
                end = min(max(nearest, needed), end - 1)
                self._cuts[: index + 1] = [float(keys[end])] * (index + 1)
        self.sizes: dict[SplitName, int] = dict.fromkeys(SPLIT_CODES, 0)
        self._keys = {split: _Keys() for split in SPLIT_CODES}
        for _, keys in scan():
            splits = self.assign(keys)
            for split, code in SPLIT_CODES.items():
                self.sizes[split] += int(np.count_nonzero(splits == code))
                if len(config.paths) > 1:
                    self._keys[split].add(keys[splits == code])

    def assign(self, keys: Doubles) -> npt.NDArray[np.uint8]:
        """Return `TRAIN`, `VALIDATION` or `TEST` for each of ``keys``."""
        return np.searchsorted(self._cuts, keys, side="right").astype(np.uint8)

    def describe(self, features: Sequence[str]) -> str:
        """Return a line that tells the user how the rows were split."""
        column = self.column
        name = self.column.input.name
        line = f"{self._name}: split by the {column.unit}s in column {name!r}"
        if column.unit == "group":
            return line + (
                ", which is also a feature, although the held-out groups are unknown to the model"
                if name in features
                else ", which is not a feature (data.columns can make it one)"
            )
        starts = zip(("validation", "test"), self._cuts, list(self.sizes.values())[1:], strict=True)
        return line + "".join(f", {s} from {column.format(cut)}" for s, cut, rows in starts if rows)

    def check_held_out(self, split: SplitName, source: TabularData) -> None:
        """Check that a separate validation or test file does not overlap other splits in time or group.

        Raises:
            DataError: The file shares a group with another split, or is out of order in time.
        """
        column = self.column
        name = self.column.input.name
        own = self._keys[split]
        key = f"data.split_by_{column.unit}"
        found = match_name(name, source.names)
        if found is None:
            echo(f"{source.name}: has no column {name!r}, so it is not checked against {key}")
            return
        # The pass that encodes the file reports its bad rows.
        with suppress_echo(), source.parse([found]) as data:
            for batch in data.batches():
                keys = column.read(batch.rename_columns([name]), strict=False)
                own.add(keys[~np.isnan(keys)])
        for other, theirs in self._keys.items():
            if other == split or not (len(own.lowest) and len(theirs.lowest)):
                continue
            if column.unit == "group":
                if shared := len(np.intersect1d(own.lowest, theirs.lowest, assume_unique=True)):
                    raise DataError(
                        f"{source.name}: shares {pluralize(shared, 'group')} of column {name!r} with "
                        f"the {other} split: remove those rows, or unset {key}"
                    )
                continue
            first, second = sorted((split, other), key=SPLIT_CODES.__getitem__)
            end = self._keys[first].highest
            start = float(self._keys[second].lowest[0])
            if start <= end:
                raise DataError(
                    f"{source.name}: the {second} split starts at {column.format(start)}, but the "
                    f"{first} split lasts until {column.format(end)}: move those rows, or unset {key}"
                )
