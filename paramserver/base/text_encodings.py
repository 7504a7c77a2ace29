"""Chooses the encoding of the text files that users save."""

from __future__ import annotations

import re

_ENCODINGS = {"utf_8": "utf-8", "utf_16": "utf-16", "utf_32": "utf-32", "cp1252": "cp1252"}
_DECIDING_TEXT = re.compile(rb"[\0\x80-\xff][^\r\n]{,1000}[\x80-\xbf]{,3}")
"""Matches a line from its first byte that is not ASCII text, without cutting a character of UTF-8."""
_WIDE_MARK = re.compile(rb"\xff\xfe(\0\0)?|(\0\0)?\xfe\xff")
"""Matches the mark of UTF-16 or UTF-32, whose lines cannot be found before they are decoded."""


def find_encoding(start: bytes) -> str:
    """Return the encoding of a file: that of its byte order mark, else UTF-8, else Windows-1252.

    The first line that is not ASCII decides, so ``start`` must reach that far. A UTF-8 file with a
    damaged byte in a later line is thus refused, instead of being garbled as a whole.

    Returns:
        "utf-8-sig", "utf-16" or "utf-32" for a byte order mark, and otherwise "utf-8" or "cp1252".
    """
    found = _WIDE_MARK.match(start) or _DECIDING_TEXT.search(start)
    if found is None:
        return "utf-8"
    from charset_normalizer import from_bytes  # slow to import

    sample = start[max(found.start() - 1, 0) : found.end()]  # only the first bytes can be a mark
    # The library also judges how plausible a text looks, and would take the UTF-8 of the password
    # "§$%&€" for Windows-1252. With one character to judge and no threshold, only validity counts.
    best = from_bytes(
        sample,
        cp_isolation=list(_ENCODINGS),
        steps=1,
        chunk_size=1,
        threshold=float("inf"),
        preemptive_behaviour=False,
    ).best()
    encoding = _ENCODINGS[best.encoding] if best is not None else "utf-8"
    return "utf-8-sig" if best is not None and best.bom and encoding == "utf-8" else encoding


def decode_text(content: bytes, errors: str = "strict") -> str:
    """Return the text of a whole file, in the encoding that `find_encoding` chooses.

    Raises:
        UnicodeDecodeError: The file is not in that encoding throughout, and ``errors`` is "strict".
    """
    return content.decode(find_encoding(content), errors)
