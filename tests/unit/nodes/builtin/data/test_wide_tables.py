"""A table with many columns is read like any other, with the fixed cost of each column paid once."""

from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from nodes.builtin.data import load_dataset
from nodes.builtin.data.pipeline.fitted import FittedPipeline
from nodes.builtin.data.readers.tabular import database
from nodes.builtin.data.readers.tabular.formats.delimited import SAMPLE_LINES
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.readers.tabular.source import MAX_COLUMNS
from nodes.builtin.data.tabular.opening import open_files
from nodes.builtin.recipe.loading import load_recipe
from nodes.errors import DataError
from tests.harness.tables import csv_text, read_inputs


def test_each_column_is_transformed_once(
    tmp_path: Path, rng: np.random.Generator, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The rows exceed the size of a narrow table's chunk, and are too few for a validation split."""
    monkeypatch.setattr(database, "WIDE_COLUMNS", 50)
    monkeypatch.setattr("nodes.builtin.data.tabular.rows.CHUNK_VALUES", 10_000)
    table = {f"g{n}": one for n, one in enumerate(rng.choice([0.5, 1.5], (100, 190)))}
    (path := tmp_path / "wide.csv").write_text(csv_text(table | {"y": np.arange(190) % 2}))
    spy = patch.object(
        FittedPipeline, "transform", autospec=True, side_effect=FittedPipeline.transform
    )
    with spy as transform, patch.object(database, "stream", pytest.fail):
        schema = load_dataset(load_recipe(path, environ={}).config.data).schema
        from_file, _ = read_inputs(path, schema)
        np.testing.assert_array_equal(read_inputs(table, schema)[0], from_file)
    assert transform.call_count == 3
    np.testing.assert_array_equal(from_file, np.stack([*table.values()], 1) - 0.5)


@pytest.mark.parametrize(
    "text",
    [
        'a,b,c\r\n007,"x, ""y""\r\nz",\r\n\r\n,,\r\n"", NA ,Köln',
        '\ufeffa;b;c\n1,5;"1.200,5";5" pipe\n2;3;"\n',
        'a b c\n1  "x y" 3\n4 5 6\n',
        "a,b,c,\n1,2,3,\n4,5\n6,7,8,\n",
    ],
)
@pytest.mark.parametrize("batch_bytes", [1, database.BATCH_BYTES])
def test_a_wide_file_has_the_rules_of_a_narrow_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, text: str, batch_bytes: int
) -> None:
    (path := tmp_path / "rows.csv").write_bytes(text.encode())

    def read() -> Any:
        source = open_files(path, ReadOptions())
        try:
            with source.parse(text=source.names) as data:
                return [row for batch in data.batches() for row in batch.to_pylist()]
        except DataError as error:
            return str(error)

    narrow = read()
    monkeypatch.setattr(database, "WIDE_COLUMNS", 2)
    monkeypatch.setattr(database, "BATCH_BYTES", batch_bytes)
    assert read() == narrow


@pytest.mark.parametrize("late", ["2.5", "", "NA", " 1e3 ", "0x1F", "text"])
def test_a_wide_file_has_the_numbers_of_a_narrow_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, late: str
) -> None:
    """The cell ``late`` follows the lines that decide which columns are parsed as numbers."""
    rows = "1.50,007,0.1\n" * SAMPLE_LINES + f"{late},8,0.3\n"
    (path := tmp_path / "rows.csv").write_text(f"a,b,c\n{rows}")

    def read() -> Any:
        with open_files(path, ReadOptions()).parse() as data:
            return [row for batch in data.batches() for row in batch.to_pylist()]

    narrow = read()
    monkeypatch.setattr(database, "WIDE_COLUMNS", 2)
    monkeypatch.setattr(database, "BATCH_BYTES", 2000)
    assert read() == narrow


@pytest.mark.parametrize("batch_bytes", [1000, database.BATCH_BYTES])
def test_the_first_batch_is_not_taken_for_all_rows(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    batch_bytes: int,
) -> None:
    monkeypatch.setattr(database, "WIDE_COLUMNS", 1)
    monkeypatch.setattr(database, "BATCH_BYTES", batch_bytes)
    table = {"a": np.arange(400) / 8, "y": np.arange(400) % 2}
    (path := tmp_path / "wide.csv").write_text(csv_text(table) + ",\n")
    assert len(load_dataset(load_recipe(path, environ={}).config.data).validation) == 32
    assert capsys.readouterr().err.count("ignored 1 empty row") == 1


def test_too_many_columns_are_refused(tmp_path: Path) -> None:
    names = ",".join(f"g{n}" for n in range(MAX_COLUMNS + 1))
    (path := tmp_path / "wide.csv").write_text(f"{names}\n{'1,' * MAX_COLUMNS}1\n")
    with pytest.raises(DataError, match=f"a table may have {MAX_COLUMNS:,}"):
        load_recipe(path, environ={})
