"""A model that changes from one version to another in place, by the rows that differ. No I/O."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np
import numpy.typing as npt

from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.models.file import SavedModel
from nodes.builtin.models.forward import EngineForward
from paramserver.base import Floats
from paramserver.config import Ids, RowBlock, RowsSpec, keys_of
from paramserver.shard import RowStore, lacks_row
from paramserver_kernels.engine.interface import Engine

MIN_SWEEP = 1 << 16
"""The fewest slots that are examined for expired rows when a version is applied."""
SWEEP_RATE = 8
"""The additional slots that are examined for each row that the version changes."""


class LiveRows:
    """A sparse table in memory, without its optimizer state; a `RowTable`.

    An increment does not list the rows that have expired. As on a shard, each row therefore keeps the
    step of its last update, and reads as absent once that is too long ago.

    Attributes:
        store: The rows, with the columns that `narrow` keeps.
    """

    def __init__(self, spec: RowsSpec) -> None:
        self._spec = spec
        self._step = 0
        self._columns = list(range(spec.dim))
        if spec.expire_after is not None:
            self._columns.append(spec.width - 1)
        self.store = RowStore(len(self._columns))

    def __len__(self) -> int:
        """Return the number of rows, including expired ones that are not freed yet."""
        return len(self.store)

    def lookup(self, ids: Ids) -> Floats:
        """Return the rows of ``ids``, shape [n], as float32 [n, dim]; zeros for ids without a row."""
        records = self._records(ids)
        records[self._lacks_row(records)] = 0
        return records[:, : self._spec.dim]

    def contains(self, ids: Ids) -> npt.NDArray[np.bool_]:
        """Return a mask [n] of the ``ids`` [n] that have a row."""
        return ~self._lacks_row(self._records(ids))

    def narrow(self, block: RowBlock) -> RowBlock:
        """Return a block of a checkpoint's records without their optimizer state."""
        return RowBlock(block.keys, block.values.take(self._columns, axis=1))

    def write(self, block: RowBlock) -> None:
        """Add, replace or delete the rows of a block that `narrow` has returned."""
        self.store.write(block, self.store.find(block.keys))

    def update(self, changes: Sequence[RowBlock], step: int) -> None:
        """Write the ``changes`` that lead to the version at ``step``, and free some expired rows."""
        for block in changes:
            self.write(block)
        self._step = step
        if self._spec.expire_after is not None:
            self.store.sweep(MIN_SWEEP + SWEEP_RATE * _count(changes), self._lacks_row)

    def _records(self, ids: Ids) -> Floats:
        keys = keys_of(ids.astype(np.int64, casting="same_kind", copy=False))
        return self.store.take(self.store.find(keys))

    def _lacks_row(self, records: Floats) -> npt.NDArray[np.bool_]:
        return lacks_row(self._spec, records, self._step)


class RowDiff:
    """Finds the changes that turn the rows of ``store`` into those of another version.

    After a rollback or a restart of the trainer, the next version must be read in full, although few
    of its rows differ. Keeping only those rows avoids a second table in memory. The store may be read
    meanwhile, but not written.
    """

    def __init__(self, store: RowStore) -> None:
        self._store = store
        self._keys = store.keys()
        self._is_kept = np.zeros(1 + len(self._keys), np.bool_)  # by slot
        self._changed: list[RowBlock] = []

    def compare(self, block: RowBlock) -> None:
        """Compare a block of the other version's rows with the store, and keep those that differ.

        The block must have the store's columns; see `LiveRows.narrow`.
        """
        slots = self._store.find(block.keys)
        self._is_kept[slots] = True
        old = self._store.take(slots).view(np.uint32)
        new = block.values.view(np.uint32)
        differs = (old != new).any(axis=1)
        self._changed.append(RowBlock(block.keys[differs], block.values[differs]))

    def changes(self) -> list[RowBlock]:
        """Return the deletions and the changed rows, once all rows have been compared."""
        gone = np.sort(self._keys[~self._is_kept[1:]])
        absent = np.full((len(gone), self._store.width), np.nan, np.float32)
        return [RowBlock(gone, absent), *self._changed]


class LiveModel(TrainedModel):
    """A model whose weights `update` replaces. Only one thread may create, update and run it.

    Args:
        path: The run's output.
        saved: The architecture and the preprocessing, which all versions share.
        tables: The sparse tables by name.
        engine: The device to compute on; None for NumPy.

    Attributes:
        forward: The forward pass. It keeps its buffers and kernels through all versions.
    """

    def __init__(
        self, path: Path, saved: SavedModel, tables: Mapping[str, LiveRows], engine: Engine | None
    ) -> None:
        super().__init__(path, saved)
        self._tables = tables
        self.forward = (
            EngineForward(engine, self.model, self.weights, tables) if engine else self._forward
        )

    @property
    def tables(self) -> Mapping[str, LiveRows]:
        """The sparse tables by name. They take the place of `rows`, which is empty."""
        return self._tables

    def update(
        self, version: int, step: int, weights: Floats, changes: Mapping[str, Sequence[RowBlock]]
    ) -> None:
        """Change to another version.

        Args:
            version: Its number.
            step: The step of its checkpoint.
            weights: Its dense weights, float32 [model.size].
            changes: For each sparse table, the blocks that `LiveRows.update` takes.

        Raises:
            OutOfMemory: The new rows do not fit. The model is still its previous version.
        """
        for name, table in self._tables.items():
            table.store.reserve(_count(changes[name]))
        self.forward.set_weights(weights)
        for name, table in self._tables.items():
            table.update(changes[name], step)
        self.version = version
        self.weights = weights


def _count(blocks: Sequence[RowBlock]) -> int:
    return sum(len(block.keys) for block in blocks)
