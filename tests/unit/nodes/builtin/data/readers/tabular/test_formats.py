"""JSON Lines, Parquet and LIBSVM."""

import gzip
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from sklearn.datasets import dump_svmlight_file, load_svmlight_file

from nodes.builtin.data.readers import decompression
from tests.unit.nodes.builtin.data.readers.tabular.reading import (
    columns,
    error,
    read,
    source,
    stored,
    write,
)


def test_json_lines_have_the_keys_of_all_objects(tmp_path: Path) -> None:
    filler = '{"a": 1, "pad": "%s"}\n' % ("x" * 1000) * 1100
    text = '{"a": null, "v": []}\n' + filler + '\n{"A": "x", "a": 1.5, "b/c": true, "v": [1, 2.5]}'
    table = source(write(tmp_path / "t.jsonl.gz", gzip.compress(text.encode())))
    ends = {name: (values[0], values[-1]) for name, values in columns(table).items()}
    assert ends == {
        "a": (None, 1.5),
        "v": ([], [1, 2.5]),
        "pad": (None, None),
        "A": (None, "x"),
        "b/c": (None, True),
    }
    assert table.parse().locate(1101).endswith("line 1103")


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "contains no rows"),
        ('{"a": 1}\n{"a": 1', "line 2: not a JSON object"),
        ('[{"a": 1}]', "a JSON array: write one object per line"),
        ('[\n {\n  "a": 1\n },\n {"a": 2}\n]', "a JSON array: write one object per line"),
        ("[" * 100_000, "line 1: not a JSON object"),
        ('{"a": "\\u00e9"}\n{"a": "\\ud800"}', "line 2: not a JSON object"),
        ('{"a": [{"c": 1}], "b": 1}', "column 'a' contains list<"),
        ('{"a": {"c": 1}, "a.c": 1}', "'a.c' names both a column and a field"),
        ('{"a":' + "[" * 63 + "]" * 63 + "}", "lines 1 to 1: "),
        ('{"a":' + "[" * 200 + "]" * 200 + "}", "a value is nested too deeply"),
        ('{"a":' + "[" * 5000 + "]" * 5000 + "}", "a value is nested too deeply"),
        (
            '{"a": 1, "y": 0}\n{"a": 1e39, "y": 1}\n{"a": 2, "y": 0}',
            "line 2: column 'a' is 1e+39, not a finite float32",
        ),
        (
            '{"a": 1, "y": 0}\n{"a": 1e999, "y": 1}\n{"a": 2, "y": 0}',
            "line 2: column 'a' is inf, not a finite float32",
        ),
    ],
    ids=lambda value: value[:20],
)
def test_json_lines_errors(tmp_path: Path, text: str, message: str) -> None:
    assert error(write(tmp_path / "t.jsonl", text)).startswith(message)


@pytest.mark.parametrize(
    ("name", "text"), [("t.jsonl", '{"a": 1}\n{"a"\n7\n{"a": 2}'), ("t.svm", "1 1:1\nx\n1 2\n2")]
)
def test_malformed_lines_can_be_skipped(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], name: str, text: str
) -> None:
    table = source(write(tmp_path / name, text), on_error="skip")
    assert columns(table)[table.names[-1]] == [1, 2]
    assert "skipped 2 of 4 rows" in capsys.readouterr().err
    assert table.parse().locate(1).endswith("line 4")


def test_parquet_keeps_names_that_differ_in_case(tmp_path: Path) -> None:
    data = {"a": [1], "A": [2.5], "h": np.array([0.5], np.float16), "u": [np.uint64(2**63 + 1)]}
    pq.write_table(pa.table(data), tmp_path / "t.pq")
    table = source(tmp_path / "t.pq").parse(text=["u"])
    assert stored(table) == {"a": [1], "A": [2.5], "h": [0.5], "u": [str(2**63 + 1)]}


def test_parquet_errors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / "t.parquet"
    assert error(path) == "no such file"
    pq.write_table(pa.table({"a": np.arange(1000.0)}), path)
    damaged = b"PAR1" + b"\xff" * 40 + path.read_bytes()[44:]
    for content in (b"", b"PAR1 and no more", b"PAR1" + bytes(99) + b"PAR1", damaged):
        assert error(write(path, content)).startswith("cannot be read: ")
    monkeypatch.setattr(decompression, "MIN_SIZE_LIMIT", 1 << 20)
    for values in (np.zeros(500_000, np.int8), ["x" * 10_000] * 300):
        pq.write_table(pa.table({"a": values}), path)
        assert error(path).startswith("exceeds the decompression limit")


def test_libsvm_rows_stay_sparse(tmp_path: Path) -> None:
    text = "+1 1:0.5 2000000000:2 # one\n\n# nothing\n-1 qid:7\t2:1\n-1\n+1 3:-4e1 1:+1 \n"
    table = source(write(tmp_path / "t.svm", text)).parse(text=["label"])
    assert stored(table) == {
        "features": [[(1, 0.5), (2_000_000_000, 2)], [(2, 1)], [], [(3, -40), (1, 1)]],
        "label": ["1", "-1", "-1", "1"],
    }
    assert table.locate(3).endswith("line 6")


def test_libsvm_matches_scikit_learn(tmp_path: Path, rng: np.random.Generator) -> None:
    x = rng.normal(size=(40, 9)) * (rng.random((40, 9)) < 0.3)
    dump_svmlight_file(x, rng.normal(size=40), str(tmp_path / "t.data"), comment="é")
    matrix, targets = load_svmlight_file(tmp_path / "t.data", zero_based=True, dtype=np.float32)
    found = read(tmp_path / "t.data", source="libsvm")
    assert found["label"] == targets.tolist()
    assert found["features"] == [list(zip(r.indices, r.data, strict=True)) for r in matrix]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("", "contains no rows"),
        ("1 1:1\n1 2\n", "line 2: '2' is not an index:value pair, such as 3:0.5"),
        ("1 1:1 2:x\n", "line 1: '2:x' is not an index:value pair"),
        ("1 1:1_0\n", "line 1: '1:1_0' is not an index:value pair"),
        ("1 -1:1\n", "line 1: '-1:1' is not an index:value pair"),
        ("1 1:2:3\n", "line 1: '1:2:3' is not an index:value pair"),
        ("# a\n\n1:1 2:1\n", "line 3: label '1:1' is not a number"),
        ("1,3 1:1\n", "line 1: label '1,3' is not a number"),
        ("1 1:1 1:2\n", "line 1: duplicate feature index 1"),
        (f"1 1:1\n1 {2**63}:1 1:1 0{2**63}:2\n", f"line 2: duplicate feature index {2**63}"),
        (f"1 {2**64}:1\n", f"line 1: '{2**64}:1' exceeds the maximum feature index"),
        (f"1 1:1\n2 {'9' * 5000}:1\n", f"line 2: '{'9' * 59} exceeds the maximum feature index"),
        ("1 1:1\n2 2:1e99\n", "line 2: feature 2 is 1e+99, not a finite float32"),
        ("1 1:nan\n", "line 1: feature 1 is nan, not a finite float32"),
        ("1 1:\0\n", "not valid"),
    ],
    ids=lambda value: value[:20].replace("\0", ""),
)
def test_libsvm_errors(tmp_path: Path, text: str, message: str) -> None:
    assert error(write(tmp_path / "t.svm", text)).startswith(message)
