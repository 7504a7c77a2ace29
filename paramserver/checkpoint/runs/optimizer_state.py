"""The state beside the weights that a warm start takes over from a checkpoint of an earlier run.

Without it, AdaGrad would treat every id as new on each day of continued training, and no row would ever
grow old enough to expire. The state is a private copy, so the earlier run may go on or be deleted. It
does not depend on that run's slices, and its update counts are relative to the new run's start.
"""

from __future__ import annotations

import tempfile
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

import numpy as np

from paramserver.base import Floats
from paramserver.checkpoint.rows import MappedRows, add_rows, write_rows
from paramserver.checkpoint.runs.chains import read_rows
from paramserver.checkpoint.runs.saved import Checkpoint
from paramserver.checkpoint.slices.files import decode
from paramserver.checkpoint.tensor_files import TensorCopy, TensorFile, TensorInfo
from paramserver.checkpoint.tensors import extend_safetensors, write_safetensors
from paramserver.config import RowBlock, RowsSpec, TableSpec, ids_of
from paramserver.errors import BadCheckpoint
from paramserver.shard import COUNTER_WIDTH, ages, counter_stores, stamp, warm_records
from paramserver_kernels.optimizer import state_count

_DENSE = "state."
"""The prefix of the names under which a file stores the arrays of the dense optimizer."""
_STEPS = "steps."
"""The prefix of the names under which a file stores the optimizers' step counts."""


@dataclass(frozen=True, slots=True)
class OptimizerState:
    """The training state, apart from weights, that a warm start takes over from an earlier run.

    It consists of the optimizers' state, and of the ages and counts by which rows expire and are
    admitted. All methods block.

    Attributes:
        dense: The arrays of the dense optimizer, each float32 [size]; empty if it starts over.
        rows: For a sparse table ``name``, any of ``name/state``, ``name/stamps`` and ``name/counters``.
        steps: The number of steps that each continued optimizer has taken, by the name of its sparse
            table. The dense optimizer has the empty name.
    """

    dense: Sequence[Floats] = ()
    rows: Mapping[str, MappedRows] = field(default_factory=dict)
    steps: Mapping[str, int] = field(default_factory=dict)

    @classmethod
    def copy_from(
        cls,
        checkpoint: Checkpoint,
        tables: Mapping[str, RowsSpec],
        optimizers: Collection[str],
        *,
        dense: bool,
    ) -> OptimizerState:
        """Copy the state out of a checkpoint.

        Args:
            checkpoint: A checkpoint of the earlier run.
            tables: The new run's sparse tables that the checkpoint has too. They take over the ages
                and the admission counts, if both runs have those.
            optimizers: The names of those ``tables`` that also take over their optimizer's state.
            dense: Whether to take over the state of the dense optimizer.

        Raises:
            BadCheckpoint: The checkpoint is damaged.
            NotReady: It cannot be read, or the temporary directory has no room for the copy.
        """
        spec = checkpoint.manifest.table_spec()
        parts = {}
        updates = max(one.updates for one in checkpoint.manifest.slices)
        steps = {name: spec.rows[name].initial_step + updates for name in optimizers}
        for store, (name, old) in enumerate(spec.sparse_tables):
            if (new := tables.get(name)) is None:
                continue
            if name in optimizers:
                columns = old.optimizer.state_columns(old.dim)
                if columns:
                    parts[f"{name}/state"] = _Columns(checkpoint, store, old.dim, columns)
            if old.expire_after is not None and new.expire_after is not None:
                parts[f"{name}/stamps"] = _Columns(checkpoint, store, old.width - 1, 1, updates)
            if old.admit_after > 1 and new.admit_after > 1:
                counters = counter_stores(spec)[name]
                parts[f"{name}/counters"] = _Columns(
                    checkpoint, counters, 0, COUNTER_WIDTH, updates
                )
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory) / "state.safetensors"
            write_rows(path, parts)
            if dense:
                _add_dense_state(path, checkpoint)
                steps[""] = spec.optimizer.initial_step + updates
            copy = cls.read(path)
        return cls(copy.dense, copy.rows, steps)

    @classmethod
    def read(cls, path: Path) -> OptimizerState:
        """Return a private copy of a file that `write` has written; raises like `MappedRows.open`."""
        file = TensorFile(path)
        names = sorted(file.tensors)
        return cls(
            [TensorCopy(file, name).array for name in names if name.startswith(_DENSE)],
            MappedRows.open(file),
            {n.removeprefix(_STEPS): int(file.read(n)) for n in names if n.startswith(_STEPS)},
        )

    def write(self, path: Path) -> None:
        """Write the state as a safetensors file, or raise `NotReady`."""
        steps = {_STEPS + name: np.array(count, np.int64) for name, count in self.steps.items()}
        write_safetensors(path, {**self.dense_tensors(slice(None)), **steps}, {})
        add_rows(path, self.rows)

    def dense_tensors(self, span: slice) -> dict[str, Floats]:
        """Return the optimizer state of the dense weights ``span``, as tensors for a slice's file."""
        return {f"{_DENSE}{index}": array[span] for index, array in enumerate(self.dense)}

    def records(self, name: str, spec: RowsSpec, block: RowBlock) -> Floats:
        """Combine a model's rows ``block`` of the sparse table ``name`` with their saved state.

        The result is float32 [n, width], as a shard stores it. The model may be the best one of its
        run, and so older than the checkpoint. A row that the checkpoint lacks has then expired in
        between, and stays expired.
        """
        ids = ids_of(block.keys)
        state = self.rows.get(f"{name}/state")
        records = warm_records(spec, block)
        if state is not None:
            known = state.contains(ids)
            rows = RowBlock(block.keys[known], block.values[known])
            records[known] = warm_records(spec, rows, state.lookup(ids[known]))
        stamps = self.rows.get(f"{name}/stamps")
        if spec.expire_after is not None and stamps is not None:
            age = np.where(stamps.contains(ids), ages(stamps.lookup(ids), 0), spec.expire_after)
            stamp(records, -age)
        return records

    def counters(self, name: str) -> MappedRows | None:
        """Return the admission counters of a sparse table, or None if they start over."""
        return self.rows.get(f"{name}/counters")

    def continued(self, spec: TableSpec) -> TableSpec:
        """Return ``spec`` with each optimizer's ``initial_step`` taken from the earlier run."""
        rows = {
            name: table.model_copy(update={"initial_step": self.steps.get(name, 0)})
            for name, table in spec.rows.items()
        }
        optimizer = spec.optimizer.model_copy(update={"initial_step": self.steps.get("", 0)})
        return spec.model_copy(update={"optimizer": optimizer, "rows": rows})


def _add_dense_state(path: Path, checkpoint: Checkpoint) -> None:
    """Add the arrays of a checkpoint's dense optimizer to a file, one slice at a time."""
    spec = checkpoint.manifest.table_spec()
    names = [f"{_DENSE}{index}" for index in range(state_count(spec.optimizer.name))]
    added = dict.fromkeys(names, TensorInfo("F32", (spec.size,)))
    try:
        with extend_safetensors(path, path, added) as writer:
            for index in range(spec.slices):
                tensors = decode(checkpoint.read_slice_file(index, 0))
                for name in names:
                    writer.append(name, tensors[name])
    except KeyError, ValueError:
        raise BadCheckpoint(
            f"checkpoint {checkpoint.directory}: its optimizer state does not match its table"
        ) from None


@dataclass(frozen=True, slots=True)
class _Columns:
    """Reads the columns ``[first, first + dim)`` of a row store in a checkpoint, as `RowBlocks`.

    If ``updates`` is given, the last column holds the update count at which each row was last written.
    These counts are shifted, so that ``updates`` becomes 0.
    """

    checkpoint: Checkpoint
    store: int
    first: int
    dim: int
    updates: int | None = None

    def __len__(self) -> int:
        return sum(len(block.keys) for block in read_rows(self.checkpoint, self.store))

    def blocks(self) -> Iterator[RowBlock]:
        for keys, records in read_rows(self.checkpoint, self.store):
            columns = records[:, self.first : self.first + self.dim].copy()
            if self.updates is not None:
                stamp(columns, -ages(columns, self.updates))
            yield RowBlock(keys, columns)
