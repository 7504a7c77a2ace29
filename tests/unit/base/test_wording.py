"""Texts for people: in columns, and without what would drive the terminal."""

from __future__ import annotations

import pytest

from paramserver.base.wording import echo, format_columns

STRANGE = "id\x1b]0;owned\x07\x9b2J\r\x7f"
SHOWN = r"id\x1b]0;owned\x07\x9b2J\x0d\x7f"


def test_a_stranger_s_words_do_not_drive_the_terminal(capsys: pytest.CaptureFixture[str]) -> None:
    echo(f"Größe\t{STRANGE}\nnext")
    assert capsys.readouterr().err == f"Größe\t{SHOWN}\nnext\n"
    assert format_columns([(STRANGE, "a"), ("", "b")]) == [f"{SHOWN}  a", f"{'':{len(SHOWN)}}  b"]


def test_columns_are_as_wide_as_their_widest_cell() -> None:
    rows = [["family", "GB/s", "µs"], ["a", "1.5", ""], ["bbbbbbbb", "123.4", "7"]]
    assert format_columns(rows, "<>>") == [
        "family     GB/s  µs",
        "a           1.5",
        "bbbbbbbb  123.4   7",
    ]
