"""Text datasets: character windows for language modeling."""

import tracemalloc
from pathlib import Path

import numpy as np
import pytest
from pydantic import ValidationError

from nodes.builtin.data import DataConfig, Dataset, load_dataset
from nodes.builtin.data.text.source import read_text
from nodes.builtin.recipe.loading import load_recipe
from nodes.errors import DataError
from nodes.run.sampling import permutation
from paramserver.config.error_messages import format_first_error
from tests.harness.tables import read_inputs

TEXT = "The quick brown fox,\nthe lazy dog.\n" * 40


def write_text(directory: Path, text: str | bytes = TEXT, name: str = "a.txt") -> Path:
    path = directory / name
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return path


def load(path: Path, **keys: object) -> Dataset:
    return load_dataset(DataConfig.model_validate({"source": "text", "path": path, **keys}))


def as_text(data: Dataset, row: np.ndarray) -> str:
    return "".join(data.class_names[int(code)] for code in row)


def test_target_is_the_next_character(tmp_path: Path) -> None:
    data = load(write_text(tmp_path), context_length=8)
    assert data.class_names == tuple(sorted(set(TEXT)))
    assert (data.shape, data.outputs, data.schema.positions) == ((8,), len(set(TEXT)), 8)
    x, y = data.buffers(3)
    assert (x.dtype, x.shape, y.dtype, y.shape) == (np.float32, (3, 8), np.int32, (3, 8))
    starts = data.order(1, 0)[:3]
    data.batch(starts, x, y)
    for start, window, targets in zip(starts, x, y, strict=True):
        assert as_text(data, window) == TEXT[start : start + 8]
        assert as_text(data, targets) == TEXT[start + 1 : start + 9]


def test_last_tenth_is_the_validation_split(tmp_path: Path) -> None:
    data = load(write_text(tmp_path), context_length=8)
    end = int(len(TEXT) * 0.9)
    assert (len(data.test.features()), len(data.validation.features())) == (
        0,
        (len(TEXT) - end - 1) // 8,
    )
    x, y = data.buffers(2)
    data.validation.read(1, 3, x, y)
    assert as_text(data, x.reshape(-1)) == TEXT[end + 8 : end + 24]
    assert as_text(data, y.reshape(-1)) == TEXT[end + 9 : end + 25]
    assert data.order(5, 3).max() + 8 < end  # no training target is in the held-out text


def test_window_sampling_depends_only_on_seed_and_epoch(tmp_path: Path) -> None:
    path = write_text(tmp_path)
    data = load(path, context_length=8, windows_per_epoch=500)
    again = load(path, context_length=8, windows_per_epoch=500)
    assert data.examples == len(data.order(1, 0)) == 500
    assert (data.order(1, 2) == again.order(1, 2)).all()
    assert (data.order(1, 2) != data.order(1, 3)).any()
    assert (data.order(1, 2) != data.order(2, 2)).any()
    every = np.concatenate([data.order(1, epoch) for epoch in range(40)])
    assert len(np.unique(every)) == len(data.train.features())  # every offset is sampled
    assert load(path, context_length=8).examples == (int(len(TEXT) * 0.9) - 1) // 8
    assert data.fingerprint() == again.fingerprint() != load(path, context_length=8).fingerprint()


def test_non_text_datasets_use_a_permutation() -> None:
    data = load_dataset(DataConfig(source="iris"))
    assert (data.order(7, 3) == permutation(7, 3, len(data.train.features()))).all()


def test_the_training_text_is_stored_once(tmp_path: Path) -> None:
    data = load(write_text(tmp_path, TEXT * 100), context_length=64)
    assert sum(block.size for block in data.train.blocks) < len(TEXT) * 100
    assert data.train.class_counts().sum() == len(data.train.features())


def test_directory_is_concatenated_by_file_name(tmp_path: Path) -> None:
    write_text(tmp_path, "b" * 100, "2.txt")
    write_text(tmp_path, "a" * 100 + "é\n", "1.txt")
    write_text(tmp_path, b"\xff", "notes.md")
    data = load(tmp_path, context_length=4, validation=0.0)
    assert data.class_names == ("\n", "a", "b", "é")
    assert (data.train.features()[0][0], data.train.labels()[-1][-1]) == (1, 2)


def test_separate_validation_and_test_files(tmp_path: Path) -> None:
    path = write_text(tmp_path)
    other = write_text(tmp_path, TEXT[:100], "b.txt")
    data = load(path, context_length=8, validation_path=other, test_path=other, test=0.2)
    assert len(data.validation.features()) == len(data.test.features()) == 99 // 8
    assert len(data.train.features()) == len(TEXT) - 8
    unknown = write_text(tmp_path, TEXT[:100] + "\nTür", "c.txt")
    with pytest.raises(DataError, match=r"c\.txt: line 7: character 'ü'"):
        load(path, context_length=8, test_path=unknown)


def test_evaluation_uses_the_training_vocabulary(tmp_path: Path) -> None:
    data = load(write_text(tmp_path), context_length=8)
    other = write_text(tmp_path, TEXT[50:80], "b.txt")
    x, y = read_inputs(other, data.schema, labeled=True)
    assert as_text(data, x.astype(int).reshape(-1)) == TEXT[50:74]
    assert as_text(data, y.reshape(-1)) == TEXT[51:75]
    with pytest.raises(DataError, match="paramserver generate"):
        read_inputs(other, data.schema)
    with pytest.raises(DataError, match=r"b\.txt: has 8 characters"):
        read_inputs(write_text(tmp_path, TEXT[:8], "b.txt"), data.schema, labeled=True)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (b"", r"a\.txt: is empty$"),
        (b"\xc3\xa9\ntwo \xe9", r"a\.txt: line 2: byte 0xe9 is not valid UTF-8: .* data\.encoding"),
        (
            b"too short",
            r"training text has 8 characters, but a context length of 64 .* data\.context",
        ),
        (b"longer" * 20, r"validation text has 12 characters, but a context length of 64"),
    ],
)
def test_error_messages(tmp_path: Path, text: bytes, message: str) -> None:
    with pytest.raises(DataError, match=message) as caught:
        load(write_text(tmp_path, text))
    assert "\n" not in str(caught.value)


def test_plain_text_error_suggests_a_language_model(tmp_path: Path) -> None:
    path = write_text(tmp_path, "Oh, a table,\nit is not,\nsaid he, and she, and it.\n")
    command = f"`paramserver train charlm-transformer --data {path}`"
    with pytest.raises(DataError, match="if this is plain text") as caught:
        load_recipe(path)
    assert command in str(caught.value)
    with pytest.raises(DataError, match="plain text needs a language model") as caught:
        load_recipe(path, sets=["data.source=text"])
    assert command in str(caught.value)


@pytest.mark.parametrize(
    ("keys", "message"),
    [
        ({"validation": 0.6, "test": 0.5}, "validation: must be less than 1 - data.test"),
        ({"task": "regression"}, "task: text supports only classification"),
        (
            {"source": "csv", "context_length": 8},
            'context_length: applies only to data.source = "text", not csv',
        ),
    ],
)
def test_invalid_config_is_rejected(keys: dict[str, object], message: str) -> None:
    with pytest.raises(ValidationError) as caught:
        DataConfig.model_validate({"source": "text", "path": "a.txt", **keys})
    assert format_first_error(caught.value, DataConfig) == message


def test_a_long_line_is_read_in_bounded_memory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("nodes.builtin.data.readers.text_files.CHUNK_BYTES", 1 << 14)
    path = write_text(tmp_path, "abc" * 3_000_000)
    tracemalloc.start()
    try:
        vocabulary, codes = read_text(path, "utf-8")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert (vocabulary, len(codes), codes[-3:].tolist()) == ("abc", 9_000_000, [0, 1, 2])
    assert peak < len(codes)  # the tables over all of Unicode take 5.6 MB
