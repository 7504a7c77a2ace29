"""Arrays in .npz files and in memory: accepted names, dtypes and kinds of labels."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from nodes.builtin.data import DataConfig, Dataset, load_dataset
from nodes.builtin.data.arrays.saving import write_arrays
from nodes.builtin.recipe.loading import load_recipe
from nodes.errors import DataError
from tests.harness.tables import read_inputs

ROWS = 40


@pytest.fixture
def x(rng: np.random.Generator) -> np.ndarray:
    return rng.integers(0, 6, (ROWS, 4))


@pytest.fixture
def y() -> np.ndarray:
    return np.arange(ROWS) % 3


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "mine.npz"


def load(path: Path, arrays: dict[str, Any], **keys: object) -> Dataset:
    np.savez(path, **arrays)
    return load_dataset(DataConfig.model_validate({"path": path, **keys}))


def load_error(path: Path, arrays: dict[str, Any], **keys: object) -> str:
    with pytest.raises(DataError) as caught:
        load(path, arrays, **keys)
    assert caught.value.exit_code == 2
    assert len(str(caught.value).splitlines()) == 1
    return str(caught.value).removeprefix(f"{path}: ")


@pytest.mark.parametrize(
    ("names", "test_names"),
    [
        (("X", "Y"), ()),
        (("X", "y"), ()),
        (("arr_0", "arr_1"), ()),
        (("x_train", "y_train"), ("x_test", "y_test")),
        (("X_train", "y_train"), ("X_test", "y_test")),
        (("train_images", "train_labels"), ("test_images", "test_labels")),
        (("trainX", "trainY"), ("testX", "testY")),
        (("data", "target"), ()),
        (("features", "labels"), ()),
        (("x", "y"), ("x_test", "y_test")),
    ],
)
def test_common_array_names_are_accepted(
    path: Path, x: np.ndarray, y: np.ndarray, names: tuple[str, ...], test_names: tuple[str, ...]
) -> None:
    arrays = dict(zip((*names, *test_names), (x, y, x[:7], y[:7]), strict=False))
    data = load(path, {"extra": np.zeros(3), **arrays} if names[0] != "arr_0" else arrays)
    assert (data.features, data.outputs) == (4, 3)
    assert len(data.test.features()) == (7 if test_names else 9)


def test_unknown_array_names_are_listed(path: Path, x: np.ndarray, y: np.ndarray) -> None:
    assert load_error(path, {"pictures": x, "kinds": y}) == (
        "no array 'x' (found: pictures, kinds): save the features as x and the labels as y"
    )
    assert "(found: x, z): save" in load_error(path, {"x": x, "z": y})
    assert "arrays 'x' and 'x_train' are both read as x" in load_error(
        path, {"x": x, "y": y, "x_train": x, "y_train": y}
    )
    names = {f"arr_{number}": array for number, array in enumerate((x, x, y, y))}
    assert "(found: arr_0, arr_1, arr_2, arr_3): save" in load_error(path, names)


@pytest.mark.parametrize(
    ("labels", "names"),
    [
        ([1, 2, 3], ("1", "2", "3")),
        ([0, 1, 9000], ("0", "1", "9000")),
        ([-1.0, 0.0, 1.0], ("-1", "0", "1")),
        ([2**60, 2**60 + 1, 2**60 + 2], tuple(str(2**60 + more) for more in range(3))),
        (["red", "übel", "nan"], ("nan", "red", "übel")),
        ([b"red", b"green", b"blue"], ("blue", "green", "red")),
        ([0, 1, 2], ()),
    ],
)
def test_classes_are_the_distinct_labels(
    path: Path, x: np.ndarray, y: np.ndarray, labels: list[Any], names: tuple[str, ...]
) -> None:
    data = load(path, {"x": x, "y": np.array(labels)[y]}, test=0.0)
    assert (data.outputs, data.class_names) == (3, names)
    expected = np.array(
        [str(label.decode() if isinstance(label, bytes) else label) for label in labels]
    )
    if names:
        assert [name.removesuffix(".0") for name in expected[y]] == [
            names[n] for n in data.train.labels()
        ]


def test_label_unseen_in_training_is_rejected(path: Path, x: np.ndarray, y: np.ndarray) -> None:
    arrays = {"x": x, "y": y, "x_test": x[:3], "y_test": np.array([0, 7, 1])}
    assert load_error(path, arrays) == (
        "array 'y_test', row 1: label 7 is not one of the 3 classes (0, 1, 2)"
    )
    assert load(path, arrays, classes=8).outputs == 8


@pytest.mark.parametrize("kind", [np.float16, np.float32, np.float64, np.longdouble])
def test_infinity_is_rejected_in_every_float_dtype(
    path: Path, x: np.ndarray, y: np.ndarray, kind: type[np.floating]
) -> None:
    features = x.astype(kind)
    assert load(path, {"x": features, "y": y.astype(kind)}).train.features().dtype == np.float32
    features[5, 2] = -np.inf
    assert "array 'x', row 5, column 2: -inf is not a finite" in load_error(
        path, {"x": features, "y": y}
    )
    labels = y.astype(kind)
    labels[9] = np.inf
    assert "array 'y', row 9: inf is not a finite" in load_error(path, {"x": x, "y": labels})


def test_preprocessing_does_not_depend_on_dtype(
    path: Path, x: np.ndarray, y: np.ndarray, rng: np.random.Generator
) -> None:
    images = rng.integers(0, 256, (ROWS, 4, 4))
    counts = rng.integers(0, 17, (ROWS, 4, 4))
    for numbers, pixels in ((x, False), (images, True), (counts, False)):
        results = []
        for kind in (np.uint8, np.int64, np.float32):
            data = load(path, {"x": numbers.astype(kind), "y": y}, test=0.0)
            batch = data.buffers(ROWS)
            data.batch(np.arange(ROWS), *batch)
            results.append(batch[0])
            assert (data.schema.transform.mean is None) == pixels
        np.testing.assert_array_equal(results[0], results[1])
        np.testing.assert_array_equal(results[0], results[2])
        assert results[0].std() == pytest.approx(0.29 if pixels else 1.0, abs=0.02)


def test_rescale_pixels_overrides_detection(path: Path, x: np.ndarray, y: np.ndarray) -> None:
    numbers = x.astype(np.uint8)
    pixels = load(path, {"x": numbers, "y": y}, rescale_pixels=True)
    assert pixels.schema.transform.scale == 1 / 255
    plain = load(path, {"x": numbers, "y": y}, rescale_pixels=False, standardize=False, test=0.0)
    assert (plain.train.features().dtype, plain.train.scale) == (np.uint8, 1.0)
    images = np.full((ROWS, 2, 2), 200, np.uint8)
    assert load(path, {"x": images, "y": y}, rescale_pixels=False).schema.transform.mean is not None


def test_in_memory_string_labels(path: Path, x: np.ndarray, y: np.ndarray) -> None:
    names = np.array(["a", "b", "c"], dtype=object)[y]
    keys = write_arrays((x, names), path)
    data = load_dataset(DataConfig.model_validate({key[5:]: value for key, value in keys.items()}))
    assert data.class_names == ("a", "b", "c")
    path.unlink()
    names[3] = None
    with pytest.raises(DataError, match="y has dtype object"):
        write_arrays((x, names), path)


def test_in_memory_mixed_numeric_types(path: Path) -> None:
    x = np.array([[0.5, True], [2, np.True_], [3, False]], object)  # as from pandas.get_dummies
    write_arrays((x, np.array([1, 0, 1], object), x, np.array([True, False, True], object)), path)
    with np.load(path) as file:
        assert file["x"].tolist() == [[0.5, 1], [2, 1], [3, 0]]
        assert [file[name].dtype.kind for name in ("x", "y", "y_test")] == ["f", "i", "b"]


def test_channels_last_images_are_converted(path: Path, rng: np.random.Generator) -> None:
    images = rng.integers(0, 256, (ROWS, 3, 5, 6), np.uint8)
    y = np.arange(ROWS) % 2
    first = load(path, {"x": images, "y": y}, test=0.0)
    last = load(path, {"x": images.transpose(0, 2, 3, 1), "y": y}, test=0.0)
    assert (first.shape, first.fingerprint()) == (last.shape, last.fingerprint())
    x = read_inputs(path, last.schema)[0]
    np.testing.assert_array_equal(x, last.schema.transform.apply(last.train.features()))


def test_in_memory_dataset_supports_validation_split(path: Path) -> None:
    iris = load_dataset(DataConfig(source="iris", test=0.0))
    recipe: dict[str, Any] = {"data": {"source": "iris"}, "model": {"layers": [{}]}}
    flags = {"data.validation": 0.2, **write_arrays(iris, path)}
    results = load_dataset(load_recipe(recipe, flags=flags, environ={}).config.data)
    assert (
        len(results.train.features()),
        len(results.validation.features()),
        len(results.test.features()),
    ) == (120, 30, 0)


def test_interrupted_write_leaves_no_file(
    path: Path, x: np.ndarray, y: np.ndarray, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupt(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(np, "savez", interrupt)
    with pytest.raises(KeyboardInterrupt):
        write_arrays((x, y), path)
    assert not path.exists()
