"""Images in the columns of a table."""

import io
import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from nodes.builtin.data import DataConfig, Dataset, load_dataset
from nodes.builtin.data.config import AugmentConfig
from nodes.builtin.data.images.augmentation import with_augmentation
from nodes.builtin.data.interface import InputOptions
from nodes.builtin.data.pipeline.config import Step
from nodes.builtin.data.tabular.model_inputs import load_pipeline
from nodes.builtin.inference.inputs import open_inputs
from nodes.errors import DataError

pillow = pytest.importorskip("PIL.Image", reason="Pillow is not installed")
ROWS = 30


def encoded(number: int) -> bytes:
    file = io.BytesIO()
    pillow.fromarray(np.arange(24, dtype=np.uint8).reshape(4, 6) + number).save(file, "png")
    return file.getvalue()


def write_table(directory: Path, cell: str = "images/{:03}.png", first: int = 0) -> Path:
    (directory / "images").mkdir(parents=True, exist_ok=True)
    for row in range(ROWS):
        (directory / f"images/{row:03}.png").write_bytes(encoded(first + row))
    lines = (f"{row % 2},{cell.format(row)},{'ab'[row % 2]}\n" for row in range(ROWS))
    (directory / "rows.csv").write_text("flag,photo,label\n" + "".join(lines))
    return directory / "rows.csv"


def load(path: Path, **keys: Any) -> Dataset:
    return load_dataset(DataConfig.model_validate({"path": path, "test": 0.0, **keys}))


def standardized(first: int = 0) -> np.ndarray:
    pixels = np.arange(ROWS)[:, None] + np.arange(24)
    return np.asarray((pixels + first - pixels.mean()) / pixels.std())


def test_paths_are_relative_to_each_table(tmp_path: Path) -> None:
    later = write_table(tmp_path / "later", first=7)
    data = load(write_table(tmp_path), test_path=later)
    assert data.schema.image_spans == ((1, (4, 6)),)
    np.testing.assert_allclose(data.train.features()[:, 1:], standardized(), atol=1e-5)
    np.testing.assert_allclose(data.test.features()[:, 1:], standardized(7), atol=1e-5)
    with open_inputs(later, data.schema, InputOptions()) as inputs:
        np.testing.assert_array_equal(next(inputs.batches)[0], data.test.features())


def test_steps_with_a_path_template(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert load(write_table(tmp_path, "{:03}.png")).features == 1
    assert "that are not beside the data" in capsys.readouterr().err
    steps = [Step("decode_image", "photo", path="images/{}.png"), Step("crop", size=[2, 3])]
    data = load(write_table(tmp_path, "{:03}"), pipeline=steps)
    assert data.schema.tabular is not None
    assert data.schema.image_spans == ((1, (2, 3)),)
    assert "image [2, 3]" in "\n".join(load_pipeline(data.schema.tabular).describe())


@pytest.mark.parametrize("as_struct", [False, True])
def test_encoded_bytes(tmp_path: Path, as_struct: bool) -> None:
    photos: list[Any] = [encoded(row) for row in range(ROWS)]
    photos = [{"bytes": photo, "path": "x"} for photo in photos] if as_struct else photos
    columns = {"photo": [*photos, None], "key": [bytes([n]) for n in range(ROWS + 1)]}
    pq.write_table(pa.table({**columns, "label": list("ab" * 15 + "a")}), tmp_path / "a.parquet")
    x = load(tmp_path / "a.parquet").train.features()
    np.testing.assert_allclose(x, [*standardized(), np.zeros(24)], atol=1e-5)


def test_changed_and_bad_images_are_noticed(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodes.builtin.data.tabular.rows.CHUNK_VALUES", 100)
    table = write_table(tmp_path)
    assert len(load(table).train) == ROWS
    (tmp_path / "images/001.png").write_bytes(b"")
    (tmp_path / "images/028.png").unlink()
    listed = f"({tmp_path}/images/001.png: empty; {tmp_path}/images/028.png: no such file)"
    with pytest.raises(DataError) as caught:
        load(table)
    assert f"2 of 30 files cannot be used {listed}" in str(caught.value)
    data = load(table, on_error="skip")
    assert f"skipped 2 of 30 files {listed}" in capsys.readouterr().err
    np.testing.assert_array_equal(data.train.features()[:, 0], data.train.labels())
    assert len(data.train) == ROWS - 2
    with (
        pytest.raises(DataError, match="line 3: column 'photo'"),
        open_inputs(table, data.schema, InputOptions()) as inputs,
    ):
        list(inputs.batches)


def test_augmentation_changes_only_the_image(tmp_path: Path) -> None:
    data = with_augmentation(load(write_table(tmp_path)), AugmentConfig(flip="horizontal"))
    x, y = data.buffers(ROWS)
    data.minibatch(0, 0, 0, ROWS, x, y)
    np.testing.assert_array_equal(x[:, 0], y)
    assert 5 < np.sum(x[:, 1] > x[:, 2]) < 25


def test_images_that_arrive_later_are_used(tmp_path: Path) -> None:
    path = write_table(tmp_path)
    (tmp_path / "images").rename(tmp_path / "elsewhere")
    assert load(path).features == 1
    (tmp_path / "elsewhere").rename(tmp_path / "images")
    assert load(path).features == 25


def test_images_in_another_current_directory_are_used(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "rows.csv"
    found = set()
    shutil.copy(write_table(tmp_path / "a"), path)
    write_table(tmp_path / "b", first=7)
    for name in "ab":
        monkeypatch.chdir(tmp_path / name)
        found.add(load(path).fingerprint())
    assert len(found) == 2
