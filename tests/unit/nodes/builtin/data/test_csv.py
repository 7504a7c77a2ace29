from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.data import DataConfig, Dataset, load_dataset
from nodes.builtin.data.readers import text_files as text
from nodes.errors import DataError

PLAIN = "".join(f"{row},{row * 0.5},{row % 3}\n" for row in range(30))
ADVICE = 'fill it in, or train with data.missing = "impute" or "drop"'
NAMED = "kind,width,height\n" + "".join(f"{'ab'[row % 2]},{row},{-row}\n" for row in range(20))


def load(directory: Path, text: str | bytes, **keys: object) -> Dataset:
    path = directory / "mine.csv"
    path.write_bytes(text if isinstance(text, bytes) else text.encode())
    return load_dataset(DataConfig.model_validate({"path": path, **keys}))


def load_error(directory: Path, text: str | bytes, **keys: object) -> str:
    with pytest.raises(DataError) as caught:
        load(directory, text, **keys)
    message = str(caught.value)
    assert caught.value.exit_code == 2
    assert len(message.splitlines()) == 1
    return message.removeprefix(f"{directory / 'mine.csv'}: ")


def test_label_defaults_to_the_last_column(tmp_path: Path) -> None:
    data = load(tmp_path, PLAIN, standardize=False)
    assert (data.name, data.task, data.outputs, data.features) == ("mine", "classification", 3, 2)
    assert (len(data.train.features()), len(data.test.features())) == (24, 6)
    assert data.train.features().dtype == np.float32
    assert data.train.labels().dtype == np.int32
    np.testing.assert_array_equal(data.train.features()[:, 0] % 3, data.train.labels())
    np.testing.assert_array_equal(data.train.features()[:, 1], data.train.features()[:, 0] * 0.5)


def test_label_by_name(tmp_path: Path) -> None:
    data = load(tmp_path, "\ufeff" + NAMED, label="kind", standardize=False)
    assert data.class_names == ("a", "b")
    assert data.features == 2
    np.testing.assert_array_equal(data.train.features()[:, 0] % 2, data.train.labels())


@pytest.mark.parametrize("label", [0, -3])
def test_label_by_index_with_detected_header(tmp_path: Path, label: int) -> None:
    data = load(tmp_path, NAMED, label=label)
    assert len(data.train.features()) + len(data.test.features()) == 20


def test_standardized_features_have_mean_0_and_variance_1(tmp_path: Path) -> None:
    data = load(tmp_path, PLAIN)
    np.testing.assert_allclose(data.train.features().mean(axis=0), 0, atol=1e-6)
    np.testing.assert_allclose(data.train.features().std(axis=0), 1, atol=1e-6)


def test_constant_feature_is_left_out(tmp_path: Path) -> None:
    data = load(tmp_path, "7,1,0\n7,2,1\n7,3,0\n7,4,1\n", test=0.0)
    assert list(data.schema.tabular.columns) == ["1"]


def test_classes_are_sorted(tmp_path: Path) -> None:
    text = "".join(f"{row},{label}\n" for row, label in enumerate([10, 9, 30, 9] * 5))
    data = load(tmp_path, text)
    assert data.class_names == ("9", "10", "30")
    assert load(tmp_path, text, classes=31).outputs == 31


def test_regression(tmp_path: Path) -> None:
    plain = {"standardize": False, "standardize_target": False}
    data = load(tmp_path, PLAIN, task="regression", label=1, **plain)
    assert data.train.labels().shape == (24, 1)
    assert data.train.labels().dtype == np.float32
    np.testing.assert_array_equal(data.train.labels()[:, 0], data.train.features()[:, 0] * 0.5)


def test_separate_test_file(tmp_path: Path) -> None:
    other = tmp_path / "test.csv"
    other.write_text("1,2,2\n3,4,0\n")
    data = load(tmp_path, PLAIN, test_path=other, standardize=False)
    assert (len(data.train.features()), len(data.test.features())) == (30, 2)
    assert data.test.labels().tolist() == [2, 0]
    other.write_text("1,2,2\n3,4,5\n")
    with pytest.raises(DataError, match=r"test\.csv: line 2: .* label '5'"):
        load(tmp_path, PLAIN, test_path=other)
    other.write_text("1,2\n")
    with pytest.raises(DataError, match=r"test\.csv: has no label column"):
        load(tmp_path, PLAIN, test_path=other)


@pytest.mark.parametrize(
    ("text", "keys", "message"),
    [
        ("", {}, "contains no rows"),
        ("a,b,c\n", {}, "contains no rows"),
        ("1\n2\n", {}, "found only one column: check data.delimiter"),
        ("1;2;0\n", {"delimiter": ","}, "found only one column: check data.delimiter"),
        (
            PLAIN + "1,2\n",
            {},
            "line 31: expected 3 columns, found 2: check its delimiters and quotes",
        ),
        (
            PLAIN + "\n1,2,3,4\n",
            {},
            "line 32: expected 3 columns, found 4: check its delimiters and quotes",
        ),
        (PLAIN + "1,x,0\n", {}, "line 31: column '1' is 'x', not a number"),
        (PLAIN + "1,,0\n", {}, f"line 31: missing value in column 1: {ADVICE}"),
        (PLAIN + "nan,1,0\n", {}, f"line 31: missing value in column 0: {ADVICE}"),
        (PLAIN + "1,inf,0\n", {}, "line 31: column '1' is inf, not a finite float32"),
        (PLAIN + "1,1e39,0\n", {}, "line 31: column '1' is 1e+39, not a finite float32"),
        (NAMED + "a,1,nan\n", {"label": 0}, f"line 22: missing value in column 'height': {ADVICE}"),
        (NAMED + "a,?,1\n", {"label": 0}, f"line 22: missing value in column 'width': {ADVICE}"),
        (NAMED, {"label": "knd"}, "no column named 'knd' (did you mean 'kind'?)"),
        (NAMED, {"label": "zzz"}, "no column named 'zzz': it has 'kind', 'width', 'height'"),
        (
            PLAIN,
            {"label": 3},
            "column index 3 in data.label is out of range: the file has 3 columns",
        ),
        (
            PLAIN,
            {"classes": 2},
            "line 3: column '2' has the label '2', which is not one of the 2 classes (0, 1)",
        ),
        (NAMED + "c,1,1\n", {"label": 0, "classes": 2}, None),
        (PLAIN + "1,2,\n", {}, None),
        (PLAIN + "1,2,0.5\n", {}, None),
        (PLAIN + "1,2,nan\n", {}, None),
        ("1,2,0\n1,3,0\n", {}, None),
        ("".join(f"{n},{n}\n" for n in range(1500)), {}, None),
        (PLAIN + "1,2,x\n", {"task": "regression"}, None),
        (PLAIN + "1,2,nan\n", {"task": "regression"}, None),
        (b"1,2,0\n\x81,1,1\n", {}, None),
        ('1,"2,0\n', {}, None),
        (PLAIN, {"label": "kind", "header": False}, None),
    ],
)
def test_error_messages(
    tmp_path: Path, text: str | bytes, keys: dict[str, object], message: str | None
) -> None:
    actual = load_error(tmp_path, text, missing="error", **keys)
    assert actual.startswith(message or "")


def test_line_length_is_limited(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text, "MAX_LINE_CHARS", 1000)
    assert len(load(tmp_path, PLAIN * 10).train.features()) == 240
    with (tmp_path / "mine.csv").open("wb") as file:
        file.write(b"x" * text.CHUNK_BYTES)
        file.truncate(1 << 40)  # a sparse file of 1 TiB
    with pytest.raises(DataError, match=r"mine\.csv: a line exceeds"):
        load_dataset(DataConfig(path=tmp_path / "mine.csv"))


def test_missing_file_error(tmp_path: Path) -> None:
    with pytest.raises(DataError, match=r"none\.csv: no such file"):
        load_dataset(DataConfig(path=tmp_path / "none.csv"))
    directory = tmp_path / "directory.csv"
    directory.mkdir()
    with pytest.raises(DataError, match="cannot be read"):
        load_dataset(DataConfig(path=directory))
