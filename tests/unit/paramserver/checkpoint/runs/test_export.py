"""A model file is assembled from the files of slices, whether or not they fit in memory."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import load_file, save

from paramserver.checkpoint.calls import StorageCalls
from paramserver.checkpoint.rows import MappedRows, add_rows
from paramserver.checkpoint.runs import export as exports
from paramserver.checkpoint.runs.export import ModelExport
from paramserver.checkpoint.runs.optimizer_state import OptimizerState
from paramserver.checkpoint.runs.warm_start import WarmStart
from paramserver.checkpoint.slices import files
from paramserver.checkpoint.tensor_files import TensorFile
from paramserver.checkpoint.tensors import write_safetensors
from paramserver.config.spec.rows import RowsSpec, SparseOptimizer, coalesce
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import TableSpec
from paramserver.errors import BadCheckpoint, StorageFailed

SIZE = 2100
WEIGHTS = np.arange(SIZE, dtype=np.float32)
DENSE = TableSpec(size=SIZE, min_slice_bytes=MIN_SLICE_BYTES)
ROWS = {"a": RowsSpec(dim=3, optimizer=SparseOptimizer(name="adam")), "empty": RowsSpec(dim=1)}


@pytest.fixture
def calls() -> Iterator[StorageCalls]:
    with contextlib.closing(StorageCalls(None, 60.0)) as calls:
        yield calls


@pytest.mark.parametrize("limit", [exports.MAX_IN_MEMORY, 4 * SIZE + 500, 4 * SIZE, 100])
async def test_files_in_any_order_give_the_model_that_they_were_made_from(
    tmp_path: Path,
    calls: StorageCalls,
    monkeypatch: pytest.MonkeyPatch,
    rng: np.random.Generator,
    limit: int,
) -> None:
    monkeypatch.setattr(exports, "MAX_IN_MEMORY", limit)
    monkeypatch.setattr(files, "FILE_BYTES", 500)
    source = tmp_path / "source"
    model = tmp_path / "model"
    ids = np.arange(100)
    values = rng.normal(size=(100, 3)).astype(np.float32)
    write_safetensors(source, {}, {})
    add_rows(source, {"a": coalesce(ids, values)})
    spec = TableSpec(size=SIZE, min_slice_bytes=MIN_SLICE_BYTES, rows=ROWS, row_slices=3)
    start = WarmStart(spec, WEIGHTS, MappedRows.open(TensorFile(source)), OptimizerState())
    names = [(i, n) for i, stored in enumerate(start.slices) for n in range(len(stored.files))]
    assert len(names) > 3 * spec.slices
    with ModelExport(spec, tmp_path, calls) as export:
        for index, number in rng.permutation(names).tolist():
            content = start.read(index, number, start.slices[index].files[number])
            await export.write(index, number, [content[:5], content[5:]])
        export.slices = start.slices
        weights = export.weights()
        assert isinstance(weights.base, np.memmap) == (limit < 4 * SIZE)
        assert export._spool._rolled == (limit < 2 * 4 * SIZE)
        export.save(model, lambda path: write_safetensors(path, {"dense": weights}, {}))
    np.testing.assert_array_equal(weights, WEIGHTS)  # the check for divergence uses them afterward
    np.testing.assert_array_equal(load_file(model)["dense"], WEIGHTS)
    tables = MappedRows.open(TensorFile(model))
    assert {name: len(rows) for name, rows in tables.items()} == {"a": 100, "empty": 0}
    np.testing.assert_array_equal(tables["a"].lookup(ids), values)
    assert {*await calls.run(lambda: [*tmp_path.iterdir()])} == {source, model}


@pytest.mark.parametrize(
    ("number", "content"),
    [
        (0, b"not a file of tensors"),
        (0, save({})),
        (0, save({"weights": WEIGHTS})),
        (0, save({"weights": np.zeros(DENSE.bounds[1], np.int32)})),
        (1, save({"weights": WEIGHTS})),
        (1, save({"keys": np.zeros(2, np.uint64), "records": np.zeros(2, np.float32)})),
        (1, save({"keys": np.zeros(2, np.uint64), "records": np.zeros((3, 1), np.float32)})),
    ],
    ids=lambda one: len(one) if isinstance(one, bytes) else one,
)
async def test_file_that_does_not_match_the_table_is_rejected(
    tmp_path: Path, calls: StorageCalls, number: int, content: bytes
) -> None:
    with ModelExport(DENSE, tmp_path, calls) as export, pytest.raises(BadCheckpoint):
        await export.write(0, number, [content])


async def test_unusable_scratch_directory_is_named(
    tmp_path: Path, calls: StorageCalls, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(exports, "MAX_IN_MEMORY", 100)
    content = save({"weights": WEIGHTS[: DENSE.bounds[1]]})
    with (
        ModelExport(DENSE, tmp_path / "gone", calls) as export,
        pytest.raises(StorageFailed, match=r"cannot write a model in .*gone"),
    ):
        await export.write(0, 0, [content])
