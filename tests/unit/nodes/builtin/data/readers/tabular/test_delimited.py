"""CSV dialects, quotes and malformed rows."""

import bz2
import gzip
import lzma
from pathlib import Path

import pytest

from nodes.builtin.data import DataConfig, load_dataset
from nodes.builtin.data.readers import text_files
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.tabular.opening import open_files
from tests.unit.nodes.builtin.data.readers.tabular.reading import (
    columns,
    error,
    read,
    source,
    write,
)

TABLE = {"a": [n / 4 for n in range(30)], "b": list(range(30, 0, -1)), "y": ["red", "grün"] * 15}
TEXT = "a,b,y\n" + "".join(f"{a},{b},{y}\n" for a, b, y in zip(*TABLE.values(), strict=True))
LONG = (TEXT + f"1,2,{'x' * 2000}\n" * 1200).encode()  # more than is read for the dialect


@pytest.mark.parametrize(
    ("name", "content", "keys"),
    [
        ("t.csv", TEXT.removesuffix("\n"), {}),
        ("t[1].csv", TEXT, {}),
        ("it's.csv", TEXT, {}),
        ("t.csv", gzip.compress(TEXT.encode()), {}),
        ("t.csv.gz", TEXT, {}),
        ("t.csv.bz2", bz2.compress(TEXT.encode()), {}),
        ("t.tsv.xz", lzma.compress(TEXT.replace(",", "\t").encode()), {}),
        ("t.txt", TEXT.replace(",", "   "), {}),
        ("t.csv", TEXT.replace(",", ", "), {}),
        ("t.csv", TEXT.replace(",", "~"), {"delimiter": "~"}),
        ("t.csv", "sep=;\n" + TEXT.replace(",", ";").replace(".", ","), {}),
        ("t.csv", '# a 5" disk\n# more\n' + TEXT, {}),
        ("t.csv", "\n" + TEXT, {}),
        ("t.csv", TEXT.replace("\n", ",\n"), {}),
        ("t.csv", TEXT.replace("\n", "\r\n").encode("utf-16"), {}),
        ("t.csv", TEXT.replace("\n", "\r").encode("utf-8-sig"), {}),
        ("t.csv", TEXT.replace("\n", "\r\n", 7), {}),
        ("t.csv", TEXT.encode("cp1252"), {}),
        ("t.csv", gzip.compress(TEXT.encode("cp1252")), {}),
        ("t.csv", TEXT.encode("utf-32"), {}),
        ("t.csv", TEXT.encode("cp850"), {"encoding": "cp850"}),
        ("t.csv", TEXT + ",,\n\n , ,\n \n", {}),
    ],
    ids=lambda value: value if isinstance(value, str) and len(value) < 12 else "",
)
def test_dialects(tmp_path: Path, name: str, content: str | bytes, keys: dict[str, str]) -> None:
    write(tmp_path / "t1.csv", "what the name t[1].csv matches as a pattern")
    assert read(write(tmp_path / name, content), **keys) == TABLE


def test_long_fields(tmp_path: Path) -> None:
    text = "a, b " * 40_000 + "c"
    assert read(write(tmp_path / "t.csv", f'n,text\n1,"{text}"\n2,x\n'))["text"] == [text, "x"]


def test_empty_rows_are_counted(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    table = source(write(tmp_path / "t.csv", "a,b\n1,2\n,\n\n3,4\n"))
    assert (table.parse().rows, table.parse().locate(1)) == (2, f"{table.name}: line 5")
    assert "ignored 1 empty row" in capsys.readouterr().err


@pytest.mark.parametrize("delimiter", ["\t", ","])
@pytest.mark.parametrize("position", [0, 1, 2])
@pytest.mark.parametrize("rows", [(0,), (0, 1), (60, 110), (150, 299)])
def test_ditto_marks_do_not_join_rows(
    tmp_path: Path, delimiter: str, position: int, rows: tuple[int, ...]
) -> None:
    cells = [[f"p{n % 3}", f"q{n % 2}", f"r{n % 5}"] for n in range(300)]
    for row in rows:
        cells[row][position] = '"'
    text = "".join(delimiter.join(row) + "\n" for row in [["a", "b", "c"], *cells])
    table = source(write(tmp_path / "t.csv", text))
    assert [list(row) for row in zip(*columns(table).values(), strict=True)] == cells
    assert table.parse().locate(299).endswith("line 301")


@pytest.mark.parametrize("note", ['"fine" said the fitter', '"open', '5" pipe'])
def test_stray_quotes_are_text(tmp_path: Path, note: str) -> None:
    text = f"note\tn\nok\t1\n{note}\t2\nok\t3\n{note}\t4\n"
    assert read(write(tmp_path / "t.tsv", text))["note"] == ["ok", note, "ok", note]


@pytest.mark.parametrize("delimiter", ["\t", ","])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_quoted_fields(tmp_path: Path, delimiter: str, newline: str) -> None:
    text = 'n,note\n1,"two\nlines"\n2,"say ""hi"""\n3, "a,b"\n'
    text = text.replace(",", delimiter).replace("\n", newline)
    table = source(write(tmp_path / "t.csv", text))
    assert columns(table)["note"] == ["two\nlines", 'say "hi"', f"a{delimiter}b"]
    assert table.parse().locate(2).endswith("line 5")


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("", "contains no rows"),
        ("a,b,c\n", "contains no rows"),
        (TEXT + "1,2\n", "line 32: expected 3 columns, found 2: check its delimiters and quotes"),
        (TEXT + "\n1,2,3,4\n", "line 33: expected 3 columns, found 4"),
        (TEXT + '1,2,"cut of', "line 32: unclosed quote"),
        (TEXT + "1,x,red\n", "line 32: column 'b' is 'x', not a number"),
        (TEXT + "1e39,1,red\n", "line 32: column 'a' is 1e+39, not a finite float32"),
        (TEXT.encode() + b"1,2,gr\xfcn\n", "line 32: byte 0xfc is not valid UTF-8"),
        (LONG + b"1,2,\xff\n", "line 1232: byte 0xff is not valid UTF-8"),
        (LONG + b"1,2,\0\n", "not valid UTF-8"),
        (gzip.compress(LONG)[:-20], "truncated"),
    ],
    ids=lambda value: value[:20] if isinstance(value, str) else "",
)
def test_errors(tmp_path: Path, content: str | bytes, message: str) -> None:
    assert error(write(tmp_path / "t.csv", content)).startswith(message)


@pytest.mark.usefixtures("small_batches")
def test_skipped_rows_are_counted_and_the_others_keep_their_lines(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    bad = {10: "x,1", 5000: "1", 5001: '"1,2', 5003: "inf,1", 8000: "1,2,3", 8998: "oops,1"}
    lines = [bad.get(n, f"{n},{n % 2}") for n in range(9000)]
    path = write(tmp_path / "t.csv", "a,b\n" + "\n".join(lines))
    data = load_dataset(DataConfig(path=path, on_error="skip", test=0.0, standardize=False))
    assert data.train.features()[:, 0].tolist() == [n for n in range(9000) if n not in bad]
    report = capsys.readouterr().err
    assert "skipped 3 of 9,000 rows (data.on_error), such as" in report
    assert f"left out 3 of 8,997 rows as invalid (data.on_error), such as {path}: line 12" in report
    table = source(path, on_error="skip")
    kept = [n for n in range(9000) if n not in (5000, 5001, 8000)]
    for row in (0, 9, 10, 4999, 5000, 8996):
        assert table.parse().locate(row).endswith(f"line {kept[row] + 2}")


def test_late_irregularity_neither_repeats_nor_loses_rows(
    tmp_path: Path, small_batches: None
) -> None:
    notes = ['"' if n in (7000, 7050) else "ok" for n in range(9000)]
    text = "note\tn\n" + "".join(f"{note}\t{n}\n" for n, note in enumerate(notes))
    assert read(write(tmp_path / "t.tsv", text)) == {"note": notes, "n": list(range(9000))}


@pytest.mark.usefixtures("small_batches")
def test_decimal_commas_after_the_first_batch(tmp_path: Path) -> None:
    text = "rain;y\n" + "0;a\n" * 5000 + "3,2;b\n"
    assert read(write(tmp_path / "t.csv", text))["rain"][-2:] == [0, 3.2]


@pytest.mark.parametrize("encoding", ["utf-8", "cp1252"])
@pytest.mark.parametrize("shift", range(3))
def test_the_first_accent_may_come_late(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, encoding: str, shift: int
) -> None:
    text = "n,y\n" + "1,a\n" * 300
    monkeypatch.setattr(text_files, "CHUNK_BYTES", len(text) + 2 + shift)  # this cuts the €
    path = write(tmp_path / "t.csv", (text + "2,€\n3,é\n").encode(encoding))
    assert read(path)["y"] == ["a"] * 300 + ["€", "é"]
    assert read(write(path, gzip.compress(path.read_bytes())))["y"][-2:] == ["€", "é"]


@pytest.mark.usefixtures("small_batches")
def test_empty_rows_are_kept_across_batches(tmp_path: Path) -> None:
    path = write(tmp_path / "a.csv", "a,b\n1,x\n" + ",\n" * 5000 + "2,y\n" + ",\n" * 3000)
    table = open_files(path, ReadOptions(keep_empty_rows=True))
    assert columns(table)["a"] == [1, *[None] * 5000, 2]
    assert table.parse().locate(5001) == f"{path}: line 5003"
