import subprocess
import sys
from importlib import resources

import numpy as np
import pytest
from pydantic import ValidationError
from sklearn.datasets import load_digits, load_iris

from nodes.builtin.data import DataConfig, load_dataset
from nodes.builtin.data.preparation.splitting import TRAIN, Splitter


def hold_out(labels: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    splits = Splitter("rows", DataConfig(source="iris"), np.bincount(labels)).assign(labels)
    return splits == TRAIN, splits != TRAIN


def test_digits_matches_scikit_learn() -> None:
    data = load_dataset(DataConfig(source="digits"))
    images, labels = load_digits(return_X_y=True)
    assert (len(data.train.features()), len(data.test.features())) == (1438, 359)
    assert (data.shape, data.outputs, data.train.scale) == ((8, 8), 10, 1 / 16)
    kept, held = hold_out(labels)
    for x, y, rows in (
        (data.train.features(), data.train.labels(), kept),
        (data.test.features(), data.test.labels(), held),
    ):
        assert (x.dtype, y.dtype) == (np.uint8, np.int32)
        np.testing.assert_array_equal(x, images[rows])
        np.testing.assert_array_equal(y, labels[rows])
    shares = np.bincount(data.test.labels()) / np.bincount(labels)
    np.testing.assert_allclose(shares, 0.2, atol=0.005)


def test_iris_matches_scikit_learn() -> None:
    data = load_dataset(DataConfig(source="iris", standardize=False))
    features, labels = load_iris(return_X_y=True)
    assert (len(data.train.features()), len(data.test.features()), data.outputs) == (120, 30, 3)
    assert data.class_names == ("setosa", "versicolor", "virginica")
    assert np.bincount(data.test.labels()).tolist() == [10, 10, 10]
    kept, held = hold_out(labels)
    for x, y, rows in (
        (data.train.features(), data.train.labels(), kept),
        (data.test.features(), data.test.labels(), held),
    ):
        assert (x.dtype, y.dtype) == (np.float32, np.int32)
        np.testing.assert_array_equal(x, features[rows].astype(np.float32))
        np.testing.assert_array_equal(y, labels[rows])


@pytest.mark.parametrize("name", ["digits.csv.gz", "iris.csv"])
def test_bundled_files_match_scikit_learn_and_have_licenses(name: str) -> None:
    directory = resources.files("nodes.builtin.data") / "bundled"
    theirs = resources.files("sklearn.datasets") / "data" / name
    assert (directory / name).read_bytes() == theirs.read_bytes()
    text = (directory / f"{name.partition('.')[0]}.license.txt").read_text(encoding="utf-8")
    assert name in text
    assert "CC BY 4.0" in text
    assert "Redistribution" in (directory / "scikit-learn.license.txt").read_text(encoding="utf-8")


@pytest.mark.parametrize(
    ("config", "start"),
    [
        (DataConfig(source="digits"), "8073da03ee73256f63203edef7947ce8"),
        (DataConfig(source="digits", validation=0.1), "12fe332a91c2329ef5d5166b707f3e01"),
        (DataConfig(source="iris"), "a0c402e27903309c041dffb2bf9b7f1d"),
        (DataConfig(source="iris", validation=0.1), "8f0b6b5213e15f0b8cf1b5e4398b0abb"),
    ],
)
def test_blocks_are_stable(config: DataConfig, start: str) -> None:
    """Resuming from a checkpoint requires the same blocks."""
    assert load_dataset(config).train.blocks[0].hash[:32] == start


def test_scikit_learn_is_not_needed() -> None:
    code = (
        "import sys; sys.modules['sklearn'] = None\n"
        "from nodes.builtin.data import DataConfig, load_dataset\n"
        "load_dataset(DataConfig(source='digits')); load_dataset(DataConfig(source='iris'))"
    )
    subprocess.run([sys.executable, "-c", code], check=True, timeout=60)


def test_batch_fills_the_given_buffers() -> None:
    data = load_dataset(DataConfig(source="digits"))
    x, y = data.buffers(8)
    rows = np.array([5, 0, 700])
    data.batch(rows, x[:3], y[:3])
    np.testing.assert_array_equal(x[:3] * 16, data.train.features()[rows])
    np.testing.assert_array_equal(y[:3], data.train.labels()[rows])
    assert not x[3:].any()
    data.test.read(10, 18, x, y)
    np.testing.assert_array_equal(x * 16, data.test.features()[10:18])
    np.testing.assert_array_equal(y, data.test.labels()[10:18])
    with pytest.raises(IndexError):
        data.batch(np.array([1438]), x[:1], y[:1])


def test_fingerprint_depends_on_the_split() -> None:
    digits = DataConfig(source="digits")
    assert load_dataset(digits).fingerprint() == load_dataset(digits).fingerprint()
    other = load_dataset(DataConfig(source="digits", test=0.3))
    assert load_dataset(digits).fingerprint() != other.fingerprint()


@pytest.mark.parametrize(
    ("values", "message"),
    [
        ({}, "set it to a file or a directory of images"),
        ({"source": "csv"}, "required for data.source"),
        ({"path": "x.doc"}, "format of x.doc: set data.source, .* suffixes .csv, "),
        ({"source": "digits", "path": "x.csv"}, "is a built-in dataset"),
        ({"source": "iris", "test_path": "x.csv"}, "is not supported for the built-in dataset"),
        ({"source": "iris", "task": "regression"}, "supports only classification"),
        ({"path": "x.csv", "task": "regression", "classes": 3}, "must not be set"),
        ({"path": "x.csv", "label": True}, "a column name or a zero-based index"),
        ({"path": "x.csv", "header": "yes"}, 'true, false or "auto"'),
        ({"path": "x.csv", "test": 1.0}, "less than 1"),
        ({"source": "iris", "validation_path": "x.csv"}, "iris: set data.validation"),
        ({"path": "x.csv", "validation": 0.1, "validation_path": "y.csv"}, "cannot be combined"),
        ({"path": "x.csv", "classes": 1}, "greater than 1"),
    ],
)
def test_invalid_config_is_rejected(values: dict[str, object], message: str) -> None:
    with pytest.raises(ValidationError, match=message):
        DataConfig.model_validate(values)
