"""Column formatting, and escaping of control characters."""

from __future__ import annotations

import pytest

from paramserver.base.wording import echo, format_columns

MALICIOUS = "id\x1b]0;owned\x07\x9b2J\r\x7f"
SHOWN = r"id\x1b]0;owned\x07\x9b2J\x0d\x7f"


def test_control_characters_are_escaped(capsys: pytest.CaptureFixture[str]) -> None:
    echo(f"Größe\t{MALICIOUS}\nnext")
    assert capsys.readouterr().err == f"Größe\t{SHOWN}\nnext\n"
    assert format_columns([(MALICIOUS, "a"), ("", "b")]) == [f"{SHOWN}  a", f"{'':{len(SHOWN)}}  b"]
    assert format_columns([("done\nresume with:", "a")]) == ["done resume with:  a"]


def test_columns_are_as_wide_as_their_widest_cell() -> None:
    rows = [["family", "GB/s", "µs"], ["a", "1.5", ""], ["bbbbbbbb", "123.4", "7"]]
    assert format_columns(rows, "<>>") == [
        "family     GB/s  µs",
        "a           1.5",
        "bbbbbbbb  123.4   7",
    ]
