from pathlib import Path
from typing import Literal

from paramserver.config.fields import parse_text


def test_string_is_parsed_by_field_type() -> None:
    assert parse_text("3", int) == 3
    assert parse_text("3", str) == "3"
    assert parse_text("3", str | None) == "3"
    assert parse_text("3", str | int) == 3
    assert parse_text("species", str | int) == "species"
    assert parse_text("1e-3", float) == 1e-3
    assert parse_text(".5", float) == 0.5
    assert parse_text("true", bool) is True
    assert parse_text("none", Literal["int8"] | None) is None
    for annotation in (Literal["int8"], Literal["none"] | None, str | None, Path | None):
        assert parse_text("none", annotation) == "none"
    assert parse_text("[[0, 0.1]]", float) == [[0, 0.1]]
    assert parse_text("data/x.csv", Path) == "data/x.csv"
    assert parse_text("x\ny = 1", int) == "x\ny = 1"
