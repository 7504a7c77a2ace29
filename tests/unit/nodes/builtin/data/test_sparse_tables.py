"""Files and matrices as datasets with ids."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from scipy import sparse

from nodes.builtin.data import DataConfig, IdBatch, Schema, load_dataset
from nodes.builtin.data.interface import InputOptions
from nodes.builtin.data.pipeline.config import Step
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.tabular import training
from nodes.builtin.inference.inputs import open_inputs
from nodes.errors import DataError
from tests.harness.tables import csv_text, load_text
from tests.unit.nodes.builtin.data.pipeline.test_ids import expected_id
from tests.unit.nodes.builtin.data.test_blocks import entries


def read_entries(data: Any, schema: Schema, *, labeled: bool = False) -> list[Any]:
    with open_inputs(data, schema, InputOptions(labeled=labeled)) as inputs:
        return entries(IdBatch.concatenate([b.ids for b in inputs.batches if b.ids is not None]))


@pytest.mark.parametrize("suffix", [".csv", ".jsonl", ".parquet"])
@pytest.mark.parametrize("first", [1, 2**62, 2**64 - 9])
def test_every_format_keeps_all_64_bits(tmp_path: Path, suffix: str, first: int) -> None:
    users = [first, first + 1, None, first + 2]
    table: dict[str, Any] = {"user": users, "y": [0, 1, 0, 1]}
    path = tmp_path / f"t{suffix}"
    expected = [[(expected_id("user", u or ""), 1)] for u in users]
    if suffix == ".csv":
        path.write_text(csv_text(table).replace("None", ""))
    else:
        table = {"user": users, "seen": [[first + 3, first + 4]] * 4, "y": table["y"]}
        seen = [(expected_id("seen", first + n), 1) for n in (3, 4)]
        expected = [row + seen for row in expected]
        types = pa.schema({"user": pa.uint64(), "seen": pa.list_(pa.uint64()), "y": pa.int8()})
        if suffix == ".parquet":
            pq.write_table(pa.table(table, types), path)
        else:
            path.write_text("\n".join(map(json.dumps, pa.table(table, types).to_pylist())))
    data = load_dataset(DataConfig(path=path, test_path=path, pipeline=(Step("ids", "*"),)))
    assert entries(data.batch(np.arange(4), *data.buffers(4))) == expected
    assert entries(data.test.read(0, 4, *data.buffers(4))) == expected
    assert read_entries(path, data.schema) == expected


def test_libsvm_indices_and_matrix_columns_are_the_ids(tmp_path: Path) -> None:
    path = tmp_path / "a.libsvm"
    data = load_text(path, f"1 {2**40}:2 0:1\n0\n1 {2**64 - 1}:.5\n", sparse=True, test=0.0)
    expected = [[(2**40, 2), (0, 1)], [], [(-1, 0.5)]]
    assert entries(data.batch(np.arange(3), *data.buffers(3))) == expected
    assert str(data) == "dataset a: 3 training and 0 test rows, sparse features, 2 classes"
    assert read_entries(path, data.schema, labeled=True) == expected
    rows = [
        {"features": {2**40: 2, "0": 1}},
        {"features": None},
        {"features": {str(2**64 - 1): 0.5}},
    ]
    assert read_entries(rows, data.schema) == expected
    for bad in ({"1.5": 1}, {1.5: 1}, {2**64: 1}, {"1": "x"}, [1]):
        with pytest.raises(DataError, match="row 1: column 'features' must map 64-bit indices"):
            read_entries([rows[0], {"features": bad}], data.schema)
    matrix = sparse.csr_array(([1, 2, 3], [2**40, 5, 5], [0, 3, 3]), shape=(2, 2**41))
    for given in (matrix, matrix.tocoo()):
        assert read_entries(given, data.schema) == [[(5, 5), (2**40, 1)], []]
    assert matrix.nnz == 3
    assert len(read_entries((matrix, [0, 1]), data.schema, labeled=True)) == 2
    with pytest.raises(DataError, match="a sparse matrix of numbers"):
        read_entries(matrix * 1j, data.schema)
    other = load_text(tmp_path / "b.csv", "a,y\nx,0\nz,1\n", sparse=True, test=0.0)
    with pytest.raises(DataError, match="not trained on sparse rows"):
        read_entries(matrix, other.schema)


@pytest.mark.parametrize("index", [3, 2**40])
def test_data_is_prepared_once_whichever_kind_is_chosen(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, index: int
) -> None:
    (path := tmp_path / "a.libsvm").write_text(f"1 {index}:1\n0 1:1\n")
    chosen = load_dataset(DataConfig(path=path, test=0.0), choose_sparse=True)
    is_sparse = chosen.schema.ids is not None
    assert is_sparse == (index > 3)
    other = load_dataset(DataConfig(path=path, test=0.0, sparse=not is_sparse))
    assert other.fingerprint() != chosen.fingerprint()
    monkeypatch.setattr(training, "prepare_tabular", None)
    same = load_dataset(DataConfig(path=path, test=0.0, sparse=is_sparse))
    assert same.fingerprint() == chosen.fingerprint()


def test_fine_tuning_keeps_the_ids(tmp_path: Path) -> None:
    base = load_text(
        tmp_path / "a.csv", "city,shop,y\nx,a,0\nz,b,1\n", sparse=True, test=0.0
    ).schema
    text = "shop,city,fee,y\na,z,0.5,0\nb,new,2.5,1\n"
    data = load_text(tmp_path / "b.csv", text, Pretrained(base), sparse=True, test=0.0)
    rows = (("z", "a"), ("new", "b"))  # in the model's order of fields
    expected = [[(expected_id("city", c), 1), (expected_id("shop", s), 1)] for c, s in rows]
    assert entries(data.batch(np.arange(2), *data.buffers(2))) == expected
    with pytest.raises(DataError, match=r"model\.weights: .* only a sparse model reads"):
        load_text(tmp_path / "b.csv", text, Pretrained(base), test=0.0)


def test_a_word_among_numeric_ids_is_no_bad_row(tmp_path: Path) -> None:
    text = csv_text({"user_id": [*range(29), "u3"] * 4, "clicked": [0, 1] * 60})
    steps = [{"type": "ids", "columns": ["user_id"]}]
    keys = {"pipeline": steps, "sparse": True, "on_error": "skip", "test": 0.0}
    assert load_text(tmp_path / "clicks.csv", text, **keys).examples == 120
