"""Reads a text file in chunks of whole lines, decompressing and decoding it as needed."""

from __future__ import annotations

import bz2
import codecs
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

from nodes.builtin.data.error_messages import translate_file_errors
from nodes.builtin.data.readers.decompression import max_decompressed_size
from nodes.errors import DataError
from paramserver.base import open_file, regular_file_size

MAX_LINE_CHARS = 64 << 20
CHUNK_CHARS = 1 << 20
"""Characters per read; each chunk is then extended to the end of its last line."""

_DECOMPRESSORS: dict[bytes, Any] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
}
_BOM_ENCODINGS = {
    b"\xef\xbb\xbf": "utf-8-sig",
    b"\xff\xfe\0\0": "utf-32",
    b"\0\0\xfe\xff": "utf-32",
    b"\xff\xfe": "utf-16",
    b"\xfe\xff": "utf-16",
}
"""The encoding that each byte order mark indicates."""
_BINARY_FORMATS = {
    b"PK\x03\x04": "a zip archive or an Excel workbook: extract it, or save it as CSV",
    b"PAR1": "a Parquet file: rename it to .parquet",
    b"\xd0\xcf\x11\xe0": "an Excel workbook: save it as CSV",
}


@contextlib.contextmanager
def open_text(path: Path, encoding: str, *, whole_lines: bool = True) -> Iterator[Iterator[str]]:
    """Open a text file and yield an iterator over chunks of whole lines, with universal newlines.

    gzip, bzip2 and xz are detected by magic number. A byte order mark overrides ``encoding``.
    Without ``whole_lines``, chunks end anywhere, and lines may have any length.

    Raises:
        DataError: The file is missing, corrupt or binary, is not in this encoding, or exceeds a size
            limit.
    """
    try:
        with translate_file_errors(path), open_file(path) as raw, _decompressed(path, raw) as file:
            size = regular_file_size(path)
            with _decoded(file, encoding) as text:
                limit = size if file is raw else max_decompressed_size(size)
                yield _chunks(path, text, limit, whole_lines=whole_lines)
    except UnicodeError:
        raise _encoding_error(path, encoding) from None
    except csv.Error as error:
        raise DataError(f"{path}: invalid CSV: {error}") from None


def is_plain_utf8(path: Path, encoding: str) -> bool:
    """Return True if `open_text` would neither decompress a file nor decode it other than as UTF-8."""
    with translate_file_errors(path), open_file(path) as file:
        start = file.read(8)
    if start.startswith(codecs.BOM_UTF8):
        return True
    marked = start.startswith((*_DECOMPRESSORS, *_BOM_ENCODINGS))
    return not marked and codecs.lookup(encoding).name == "utf-8"


@contextlib.contextmanager
def _decompressed(path: Path, raw: IO[bytes]) -> Iterator[IO[bytes]]:
    start = raw.read(8)
    raw.seek(0)
    for magic, advice in _BINARY_FORMATS.items():
        if start.startswith(magic):
            raise DataError(f"{path}: not a text file but {advice}")
    for magic, decompress in _DECOMPRESSORS.items():
        if start.startswith(magic):
            with decompress(raw) as file:
                yield file
            return
    yield raw


def _decoded(file: IO[bytes], encoding: str) -> TextIOWrapper:
    start = file.read(4)
    file.seek(0)
    detected = next(
        (_BOM_ENCODINGS[bom] for bom in _BOM_ENCODINGS if start.startswith(bom)), encoding
    )
    return TextIOWrapper(file, encoding=detected)


def _chunks(path: Path, file: TextIOWrapper, max_size: int, *, whole_lines: bool) -> Iterator[str]:
    total = 0
    while chunk := file.read(CHUNK_CHARS):
        if whole_lines and not chunk.endswith("\n"):
            rest = file.readline(MAX_LINE_CHARS)
            if len(rest) == MAX_LINE_CHARS:
                raise DataError(
                    f"{path}: a line exceeds {MAX_LINE_CHARS >> 20} MiB: is this a CSV file?"
                )
            chunk += rest
        if "\0" in chunk:
            raise UnicodeDecodeError(file.encoding, b"\0", 0, 1, "NUL character")
        total += len(chunk)
        if total > max_size:
            raise DataError(
                f"{path}: exceeds the decompression limit of {max_size:,} bytes: if you trust the "
                "file, decompress it first"
            )
        yield chunk


def _encoding_error(path: Path, encoding: str) -> DataError:
    """Return the error for a file that is not in ``encoding``, naming the first undecodable line."""
    location = ""
    advice = '"cp1252" for a file from Excel on Windows'
    with (
        contextlib.suppress(OSError, EOFError, zlib.error, lzma.LZMAError),
        open_file(path) as raw,
        _decompressed(path, raw) as file,
    ):
        for number in itertools.count(1):
            line = file.readline(MAX_LINE_CHARS)
            try:
                line.decode(encoding)
            except UnicodeDecodeError as error:
                location = f"line {number}: byte {line[error.start]:#x} is "
                break
            if b"\0" in line:
                advice = '"utf-16-le" if it is UTF-16 without a byte order mark'
            if not line or b"\0" in line:
                break
    return DataError(
        f"{path}: {location}not valid {encoding.upper()}: save the file as UTF-8, or set "
        f"data.encoding, such as {advice}"
    )
