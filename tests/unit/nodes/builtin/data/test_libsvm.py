"""The LIBSVM reader."""

from __future__ import annotations

import bz2
import gzip
from pathlib import Path

import pytest

from nodes.builtin.data import DataConfig, Dataset, load_dataset
from nodes.errors import DataError
from tests.harness.tables import read_inputs

ROWS = "+1 1:0.5 3:2 # one\n\n# nothing\n-1 qid:7 2:1\n-1\n+1 3:-.4e1 1:1\n"


def load(path: Path, text: str | bytes = ROWS, **keys: object) -> Dataset:
    path.write_bytes(text.encode() if isinstance(text, str) else text)
    keys = {"test": 0.0, "standardize": False, **keys}
    return load_dataset(DataConfig.model_validate({"path": path, **keys}))


@pytest.mark.parametrize("name", ["a.libsvm", "a.svm", "a.svmlight", "a.libsvm.gz", "a.svm.bz2"])
def test_omitted_features_are_zero(tmp_path: Path, name: str) -> None:
    pack = {".gz": gzip.compress, ".bz2": bz2.compress}.get(Path(name).suffix, bytes)
    data = load(tmp_path / name, pack(ROWS.encode()))
    assert data.train.features().tolist() == [[0.5, 0, 0.5], [0, 1, 0], [0, 0, 0], [1, 0, -1]]
    assert data.class_names == ("-1", "1")
    assert data.train.labels().tolist() == [1, 0, 0, 1]


def test_other_files_use_the_training_features(tmp_path: Path) -> None:
    fewer = tmp_path / "fewer.t"
    more = tmp_path / "more.svm"
    fewer.write_text("-1 0:1\n")
    more.write_text("1 3:1 9:1\n")
    keys = {"test_path": fewer, "validation_path": more}
    data = load(tmp_path / "a.data", "-1 0:1\n1 3:1\n", source="libsvm", **keys)
    assert (data.test.features().tolist(), data.validation.features().tolist()) == (
        [[1, 0]],
        [[0, 1]],
    )
    x, y = read_inputs(more, data.schema, labeled=True)
    assert (x.tolist(), y.tolist()) == ([[0, 1]], [1])
    # The source comes from the model's recipe.
    assert read_inputs(fewer, data.schema, source="libsvm", path=".")[0].tolist() == [[1, 0]]


def test_label_unseen_in_training_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "b.svm").write_text("1 1:1\n3 1:1\n")
    with pytest.raises(DataError, match=r"b\.svm: line 2: .* label '3'"):
        load(tmp_path / "a.svm", test_path=tmp_path / "b.svm")
