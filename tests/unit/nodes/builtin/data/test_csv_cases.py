"""Real-world CSV files: constant columns, unusual labels, headers, delimiters and encodings."""

import bz2
import gzip
import lzma
from pathlib import Path

import numpy as np
import pytest

from nodes.builtin.data import DataConfig, Dataset, load_dataset
from nodes.errors import DataError
from tests.harness.tables import feature_names, load_text, read_inputs

ROWS = 30
COLOURS = ("red", "green", "blue")
RNG = np.random.default_rng(5)
NUMBERS = np.round(RNG.normal(size=(ROWS, 3)) + np.arange(ROWS)[:, None] % 3, 3)


def table(labels: tuple[str, ...] = COLOURS, header: str = "a,b,c,colour", sep: str = ",") -> str:
    """Return CSV text with three numbers and a label per row."""
    rows = [header.replace(",", sep)] if header else []
    rows += [sep.join([*map(str, row), labels[i % len(labels)]]) for i, row in enumerate(NUMBERS)]
    return "\n".join(rows) + "\n"


def load(directory: Path, content: str | bytes, name: str = "mine.csv", **keys: object) -> Dataset:
    path = directory / name
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return load_dataset(DataConfig.model_validate({"path": path, **keys}))


@pytest.mark.parametrize("constant", [14.62, 0.1, -3.7e-5, 1e9 + 0.1, 3e38, 0.0])
@pytest.mark.parametrize("rows", [2, 1000])
def test_constant_column_standardizes_to_zero(tmp_path: Path, constant: float, rows: int) -> None:
    text = "".join(f"{constant!r},{i % 7},{i % 2}\n" for i in range(rows))
    data = load(tmp_path, text, test=0.0, pipeline=[{"type": "standardize", "columns": [0, 1]}])
    assert not data.train.features()[:, 0].any()
    assert read_inputs([[14.63, 1]], data.schema)[0][0, 0] == 0


def test_rounding_noise_counts_as_constant(tmp_path: Path) -> None:
    values = [14.62, float(np.nextafter(14.62, 15)), 14.62 * (1 + 1e-15)] * 10
    data = load(tmp_path, "".join(f"{x!r},{i % 7},{i % 2}\n" for i, x in enumerate(values)))
    assert feature_names(data.schema) == ["1"]


@pytest.mark.parametrize(
    ("labels", "names"),
    [
        (("1_1", "11", "1_2"), ("11", "1_1", "1_2")),
        (("01", "1", "001"), ("1", "001", "01")),
        (("007", "010", "100"), ("100", "007", "010")),
        (("1E2", "100", "2E1"), ("100", "1E2", "2E1")),
        (("9007199254740992", "9007199254740993"), ("9007199254740992", "9007199254740993")),
        (("0.0", "1.0", "2"), ("0", "1", "2")),
        (("-1", " +1", "1"), ("-1", "1", "+1")),
        (("٣", "3", "x"), ("3", "x", "٣")),
        (("NaN", "yes", "no"), ("NaN", "no", "yes")),
        (("inf", "fin", "sub"), ("fin", "inf", "sub")),
        (("größe ✓", "grün", "青"), ("größe ✓", "grün", "青")),
        (("True", "False"), ("False", "True")),
    ],
)
def test_class_names_are_preserved(
    tmp_path: Path, labels: tuple[str, ...], names: tuple[str, ...]
) -> None:
    data = load(tmp_path, table(labels), test=0.0)
    assert data.class_names == names
    given = [labels[i % len(labels)].strip().removesuffix(".0") for i in range(ROWS)]
    assert [names[code] for code in data.train.labels()] == given


@pytest.mark.parametrize("missing", ["", "nan", "NA", "?"])
def test_missing_label_error_names_the_line(tmp_path: Path, missing: str) -> None:
    text = table(("0.0", "1.0", "2.0")) + f"1,2,3,{missing}\n"
    with pytest.raises(DataError, match=r"line 32: missing label in column 'colour'"):
        load(tmp_path, text)
    assert len(load(tmp_path, text, missing="drop", test=0.0).train.features()) == ROWS


@pytest.mark.parametrize(
    ("header", "named"),
    [
        ("0,1,2,label", True),  # as pandas names columns
        ("0,1,2,3", True),
        ("2019,2020,2021,label", True),
        ("a,b,c,label", True),
        (",0,1,label", True),
        ("", False),
    ],
)
def test_header_detection(
    tmp_path: Path, header: str, named: bool, capsys: pytest.CaptureFixture[str]
) -> None:
    data = load(tmp_path, table(("0", "1", "2"), header), test=0.0)
    assert (len(data.train.features()), data.outputs) == (ROWS, 3)
    assert data.schema.tabular.named is named
    warned = "data.header = false" in capsys.readouterr().err
    assert warned is any(part.isdecimal() for part in header.split(","))
    if header == "0,1,2,3":
        text = table(("0", "1", "2"), header)
        assert (
            len(load(tmp_path, text, header=False, classes=9, test=0.0).train.features())
            == ROWS + 1
        )


@pytest.mark.parametrize(
    ("name", "content", "keys"),
    [
        ("mine.csv", gzip.compress(table().encode()), {}),
        ("mine.csv.gz", gzip.compress(table().encode()), {}),
        ("mine.csv.bz2", bz2.compress(table().encode()), {}),
        ("mine.tsv.xz", lzma.compress(table(sep="\t").encode()), {}),
        ("mine.tsv", table(sep="\t").encode(), {}),
        ("mine.txt", table(sep=" ").encode(), {}),
        ("mine.csv", table(sep=";").encode(), {}),
        ("mine.csv", table(sep="|").encode(), {}),
        ("mine.csv", table(sep="~").encode(), {"delimiter": "~"}),
        ("mine.csv", ("sep=;\n" + table(sep=";")).encode(), {}),
        ("mine.csv", table(sep=";").replace(".", ",").encode(), {}),  # 1,5 as in Europe
        ("mine.csv", table().replace("\n", "\r\n").encode("utf-16"), {}),
        ("mine.csv", table().replace("\n", "\r").encode("utf-8-sig"), {}),
        ("mine.csv", table().encode("utf-16-le"), {"encoding": "utf-16-le"}),
        ("mine.csv", (table() + ",,,\n\n , , ,\n").encode(), {}),  # empty rows of a spreadsheet
    ],
)
def test_delimiter_encoding_and_compression_are_detected(
    tmp_path: Path, name: str, content: bytes, keys: dict[str, object]
) -> None:
    data = load(tmp_path, content, name, standardize=False, test=0.0, **keys)
    assert data.name == "mine"
    np.testing.assert_array_equal(data.train.features(), NUMBERS.astype(np.float32))
    assert [data.class_names[code] for code in data.train.labels()[:3]] == list(COLOURS)
    np.testing.assert_array_equal(
        read_inputs(tmp_path / name, data.schema, **keys)[0], data.train.features()
    )


@pytest.mark.parametrize("lines", [2, 20, 150])
def test_multiline_fields_do_not_confuse_detection(tmp_path: Path, lines: int) -> None:
    text = "\n".join(["my pump leaks, please help"] * lines)
    rows = "".join(f'{i * 3 % 7},{i % 5},"{text}",{"xy"[i % 2]}\n' for i in range(ROWS))
    for content in (f"id,a,body,y\n{rows}", rows):
        data = load(tmp_path, content, test=0.0)
        assert (len(data.train.features()), len(data.schema.tabular.names)) == (ROWS, 4)


def test_wrong_encoding_error_and_override(tmp_path: Path) -> None:
    text = table(("groß", "klein")).encode("cp1252")
    with pytest.raises(DataError, match=r"line 2: byte 0xdf is not valid UTF-8: .* data\.encoding"):
        load(tmp_path, text, encoding="utf-8")
    assert load(tmp_path, text).class_names == ("groß", "klein")
    assert load(tmp_path, text, encoding="cp1251").class_names == ("groЯ", "klein")
    with pytest.raises(DataError, match="utf-16-le"):
        load(tmp_path, table().encode("utf-16-le"))
    with pytest.raises(DataError, match="Excel workbook"):
        load(tmp_path, b"PK\x03\x04" + bytes(100))


def test_numeric_categories_with_decimal_commas(tmp_path: Path) -> None:
    rows = "".join(
        f"{('1,5', '2,5', 'large')[i % 3]};{i % 7},25;{'xy'[i % 2]}\n" for i in range(60)
    )
    data = load(tmp_path, f"size;width;label\n{rows}")
    assert feature_names(data.schema)[1:] == ["size=1.5", "size=2.5", "size=large"]
    np.testing.assert_array_equal(
        read_inputs(tmp_path / "mine.csv", data.schema)[0][:3, 1:], np.eye(3)
    )


def test_decimal_commas_after_the_sample(tmp_path: Path) -> None:
    rows = "".join(
        f"{i % 9};{'0' if i < 150 else f'{i % 7},2'};{'xy'[i % 2]}\n" for i in range(200)
    )
    data = load(tmp_path, f"wind;rain;label\n{rows}", standardize=False, test=0.0)
    np.testing.assert_allclose(data.train.features()[[0, 149, 150, 199], 1], [0, 0, 3.2, 3.2])


def test_decimal_key_resolves_ambiguous_commas(tmp_path: Path) -> None:
    prices = "".join(f"1,{300 + i};{i % 5};{'xy'[i % 2]}\n" for i in range(ROWS))
    data = load(tmp_path, f"price;size;label\n{prices}", decimal=",", standardize=False, test=0.0)
    np.testing.assert_allclose(data.train.features()[:3, 0], [1.3, 1.301, 1.302], rtol=1e-6)


def test_drop_accepts_comma_separated_indices(tmp_path: Path) -> None:
    data = load(tmp_path, table(header=""), drop="0, 2")
    assert data.features == 1
    assert load(tmp_path, table(header="a,2020,c,colour"), drop="2020", header=True).features == 2


def test_ambiguous_header_read_as_data_warns(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    rows = "".join(f"{i % 7}.5,{i % 5},{'xy'[i % 2]}\n" for i in range(ROWS))
    load(tmp_path, f"width,2024,kind\n{rows}", classes=3)
    assert "(width, 2024, kind) as data; if that is wrong, set data.header = true" in (
        capsys.readouterr().err
    )


def test_a_time_of_day_is_no_leak(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    rows = "".join(f"{minute // 60:02}:{minute % 60:02},{minute / 7}\n" for minute in range(1440))
    load_text(tmp_path / "demand.csv", f"start,demand\n{rows}", task="regression")
    assert "warning" not in capsys.readouterr().err
