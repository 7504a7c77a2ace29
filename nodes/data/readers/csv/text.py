"""The text of a CSV file: unpacked, decoded, and in pieces that end with a line."""

from __future__ import annotations

import bz2
import contextlib
import csv
import gzip
import itertools
import lzma
import zlib
from collections.abc import Iterator
from io import TextIOWrapper
from pathlib import Path
from typing import IO, Any

from nodes.data.readers.decompression import most_unpacked
from nodes.errors import DataError
from paramserver.base.files import open_file, regular_file_size

MAX_LINE = 64 << 20
PIECE = 1 << 20
"""Characters that are read at once; a piece is longer by the rest of its last line."""

_PACKED: dict[bytes, Any] = {b"\x1f\x8b": gzip.open, b"BZh": bz2.open, b"\xfd7zXZ": lzma.open}
_MARKS = {
    b"\xef\xbb\xbf": "utf-8-sig",
    b"\xff\xfe\0\0": "utf-32",
    b"\0\0\xfe\xff": "utf-32",
    b"\xff\xfe": "utf-16",
    b"\xfe\xff": "utf-16",
}
"""Byte order marks, with which a file says its encoding."""
_OTHERS = {
    b"PK\x03\x04": "a zip archive or an Excel workbook: unpack it, or save it as CSV",
    b"PAR1": "a Parquet file: name it .parquet",
    b"\xd0\xcf\x11\xe0": "an Excel workbook: save it as CSV",
}


@contextlib.contextmanager
def open_text(path: Path, encoding: str) -> Iterator[Iterator[str]]:
    """Yield a file's text in pieces that end with a line; all ends of lines are a newline.

    A byte order mark wins over ``encoding``.

    Raises:
        UnicodeDecodeError: it is in another encoding.
        DataError: it is missing, damaged or no text; one line that names it.
    """
    try:
        size = regular_file_size(path)
        with (
            open_file(path) as raw,
            _unpacked(path, raw) as file,
            _decoded(file, encoding) as text,
        ):
            yield _pieces(path, text, size if file is raw else most_unpacked(size))
    except FileNotFoundError:
        raise DataError(f"{path}: no such file") from None
    except EOFError:
        raise DataError(f"{path}: truncated: its packed text ends too early") from None
    except (gzip.BadGzipFile, zlib.error, lzma.LZMAError) as error:
        raise DataError(f"{path}: damaged: {error}") from None
    except OSError as error:
        raise DataError(f"{path}: cannot be read: {error.strerror or error}") from None
    except csv.Error as error:
        raise DataError(f"{path}: not valid CSV: {error}") from None


@contextlib.contextmanager
def _unpacked(path: Path, raw: IO[bytes]) -> Iterator[IO[bytes]]:
    start = raw.read(8)
    raw.seek(0)
    for magic, what in _OTHERS.items():
        if start.startswith(magic):
            raise DataError(f"{path}: no text but {what}")
    for magic, unpack in _PACKED.items():
        if start.startswith(magic):
            with unpack(raw) as file:
                yield file
            return
    yield raw


def _decoded(file: IO[bytes], encoding: str) -> TextIOWrapper:
    start = file.read(4)
    file.seek(0)
    marked = next((_MARKS[mark] for mark in _MARKS if start.startswith(mark)), encoding)
    return TextIOWrapper(file, encoding=marked)


def _pieces(path: Path, file: TextIOWrapper, most: int) -> Iterator[str]:
    total = 0
    while piece := file.read(PIECE):
        if not piece.endswith("\n"):
            rest = file.readline(MAX_LINE)
            if len(rest) == MAX_LINE:
                raise DataError(f"{path}: a line is over {MAX_LINE >> 20} MiB: is this a CSV file?")
            piece += rest
        if "\0" in piece:
            raise UnicodeDecodeError(file.encoding, b"\0", 0, 1, "zero bytes")
        total += len(piece)
        if total > most:
            raise DataError(
                f"{path}: would grow to over {most:,} bytes when it is unpacked: unpack it yourself, "
                "if it is what you expect"
            )
        yield piece


def undecodable(path: Path, encoding: str) -> DataError:
    """Return the error for a file that is not in this encoding; it names the first such line."""
    place, advice = "", '"cp1252" for a file from Excel on Windows'
    with (
        contextlib.suppress(OSError, EOFError, zlib.error, lzma.LZMAError),
        open_file(path) as raw,
        _unpacked(path, raw) as file,
    ):
        for number in itertools.count(1):
            line = file.readline(MAX_LINE)
            try:
                line.decode(encoding)
            except UnicodeDecodeError as error:
                place = f"line {number}: byte {line[error.start]:#x} is "
                break
            if b"\0" in line:
                advice = '"utf-16-le" if it is UTF-16 without a byte order mark'
            if not line or b"\0" in line:
                break
    return DataError(
        f"{path}: {place}not {encoding.upper()} text: save it as UTF-8, or set data.encoding, such as "
        f"{advice}"
    )
