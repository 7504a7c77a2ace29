"""The LIBSVM reader."""

from __future__ import annotations

import bz2
import gzip
from pathlib import Path

import numpy as np
import pytest
from sklearn.datasets import dump_svmlight_file, load_svmlight_file

from nodes.data import DataConfig, Dataset, load_dataset
from nodes.data.readers import libsvm
from nodes.data.readers.rows import read_features, read_labeled
from nodes.errors import DataError

ROWS = "+1 1:0.5 3:2 # one\n\n# nothing\n-1 qid:7 2:1\n-1\n+1 3:-4e1 1:1\n"


def load(path: Path, text: str | bytes = ROWS, **keys: object) -> Dataset:
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    keys = {"test": 0.0, "standardize": False, **keys}
    return load_dataset(DataConfig.model_validate({"path": path, **keys}))


@pytest.mark.parametrize("name", ["a.libsvm", "a.svm", "a.svmlight", "a.libsvm.gz", "a.svm.bz2"])
def test_omitted_features_are_zero(tmp_path: Path, name: str) -> None:
    pack = {".gz": gzip.compress, ".bz2": bz2.compress}.get(Path(name).suffix, bytes)
    data = load(tmp_path / name, pack(ROWS.encode()))
    assert data.train_x.tolist() == [[0.5, 0, 2], [0, 1, 0], [0, 0, 0], [1, 0, -40]]
    assert data.class_names == ("-1", "1")
    assert data.train_y.tolist() == [1, 0, 0, 1]


def test_matches_scikit_learn(tmp_path: Path, rng: np.random.Generator) -> None:
    x = rng.normal(size=(40, 9)) * (rng.random((40, 9)) < 0.3)
    x[0, 0] = x[0, 8] = 1.0
    for zero_based in (True, False):
        path = tmp_path / f"{zero_based}.data"
        dump_svmlight_file(x, rng.normal(size=40), str(path), zero_based=zero_based, comment="é")
        expected, targets = load_svmlight_file(str(path))
        keys = {"source": "libsvm", "task": "regression", "standardize_target": False}
        data = load(path, path.read_bytes(), **keys)
        assert (data.train_x == expected.toarray().astype(np.float32)).all()
        assert (data.train_y[:, 0] == targets.astype(np.float32)).all()


def test_other_files_use_the_training_features(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    fewer, more = tmp_path / "fewer.t", tmp_path / "more.svm"
    fewer.write_text("-1 1:3\n")
    more.write_text("1 2:5 9:1\n")
    keys = {"test_path": fewer, "validation_path": more}
    data = load(tmp_path / "a.data", "-1 0:1\n1 3:1\n", source="libsvm", **keys)
    assert data.features == 4  # zero-based in training, so in the other files too
    assert (data.test_x.tolist(), data.validation_x.tolist()) == ([[0, 3, 0, 0]], [[0, 0, 5, 0]])
    assert "more.svm: ignoring columns not used in training: '4', '5'" in (capsys.readouterr().err)
    config = DataConfig(source="digits")
    assert np.asarray(read_features(more, data.schema, config)).tolist() == [[0, 0, 5, 0]]
    assert read_labeled(more, data.schema, config).y.tolist() == [1]
    # The source comes from the model's recipe.
    config = DataConfig.model_validate({"source": "libsvm", "path": "."})
    assert np.asarray(read_labeled(fewer, data.schema, config).x).tolist() == [[0, 3, 0, 0]]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "a.svm: contains no rows"),
        ("1\n", "no row has a feature"),
        ("1 1:1\n1 2\n", "line 2: '2' is not an index:value pair, such as 3:0.5"),
        ("1 1:1 2:x\n", "line 1: '2:x' is not an index:value pair"),
        ("1 1:1_0\n", "line 1: '1:1_0' is not an index:value pair"),
        ("1 -1:1\n", "line 1: '-1:1' is not an index:value pair"),
        ("1 1:2:3\n", "line 1: '1:2:3' is not an index:value pair"),
        ("# a\n\n1:1 2:1\n", "line 3: label '1:1' is not a number"),
        ("1,3 1:1\n", "line 1: label '1,3' is not a number"),
        ("1 1:1 1:2\n", "line 1: duplicate feature index 1"),
        (
            "1 1:1\n2 99999999999999999999:1\n",
            "line 2: .* exceeds the maximum feature index 65,536",
        ),
        (f"1 1:1\n2 {'9' * 5000}:1\n", "line 2: .{60} exceeds the maximum feature index 65,536"),
        ("1 1:1\n2 2:1e99\n", "line 2: column '2' is 1e[+]99, not a finite float32"),
        ("1 1:1\n0.5 2:1\n", 'line 2: label 0.5 is not an integer: set data.task = "regression"'),
        ("1 1:\0\n", "contains NUL bytes"),
    ],
)
def test_error_messages_name_the_line(tmp_path: Path, text: str, message: str) -> None:
    with pytest.raises(DataError, match=message) as caught:
        load(tmp_path / "a.svm", text)
    assert "\n" not in str(caught.value)


def test_label_unseen_in_training_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "b.svm").write_text("1 1:1\n3 1:1\n")
    with pytest.raises(DataError, match=r"b\.svm: line 2: label '3' is not one of the 2 classes"):
        load(tmp_path / "a.svm", test_path=tmp_path / "b.svm")


def test_table_larger_than_memory_is_rejected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(libsvm, "_physical_memory", lambda: 1 << 20)
    with pytest.raises(
        DataError, match=r"100 rows of 50,001 columns need 0\.0 GiB as a dense array"
    ):
        load(tmp_path / "a.svm", "1 1:1\n2 50000:1\n" * 50)
