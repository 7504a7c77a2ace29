"""The encoding of a text file follows from a rule, however short or odd its text is."""

import pytest

from paramserver.base import decode_text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32", "cp1252"])
@pytest.mark.parametrize(
    "text", ["", "é", "x='§$%&€'\n", "a=ÿþ\n", "±²³µ", "+/v8 ü", "# coding: cp1251\n7\xa0642;réglé"]
)
def test_text_is_decoded(text: str, encoding: str) -> None:
    assert decode_text(text.encode(encoding)) == text


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be"])
@pytest.mark.parametrize("text", ["名前\tx\n", "上海\n", "a😊\nb", "\n\n"])
def test_a_mark_decides_whatever_follows(text: str, encoding: str) -> None:
    assert decode_text(f"\ufeff{text}".encode(encoding)) == text


def test_a_damaged_byte_does_not_garble_a_file() -> None:
    with pytest.raises(UnicodeDecodeError):
        decode_text("grün\n".encode() + b"\xfc")
