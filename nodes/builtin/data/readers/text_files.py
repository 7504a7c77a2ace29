"""Reads a text file in chunks of whole lines, decompressing and decoding it as needed."""

from __future__ import annotations

import bz2
import codecs
import contextlib
import csv
import gzip
import itertools
import lzma
import re
from collections.abc import Iterator
from io import IncrementalNewlineDecoder
from pathlib import Path
from typing import IO, Any

from nodes.builtin.data.error_messages import translate_file_errors
from nodes.builtin.data.readers.decompression import max_decompressed_size
from nodes.errors import DataError
from paramserver.base import find_encoding, open_file, regular_file_size

MAX_LINE_CHARS = 64 << 20
CHUNK_BYTES = 1 << 20

_DECOMPRESSORS: dict[bytes, Any] = {
    b"\x1f\x8b": gzip.open,
    b"BZh": bz2.open,
    b"\xfd7zXZ": lzma.open,
}
_CUT_CHARACTER = re.compile(rb"([\xc0-\xff]|[\xe0-\xff][\x80-\xbf]|[\xf0-\xff][\x80-\xbf]{2})\Z")
"""Matches the start of a character of UTF-8, which `find_encoding` would take for Windows-1252."""
_MARKED = ("utf-8-sig", "utf-16", "utf-32")
"""The encodings that `find_encoding` returns for a byte order mark."""
_BINARY_FORMATS = {
    b"PK\x03\x04": "a zip archive or an Excel workbook: extract it, or save it as CSV",
    b"PAR1": "a Parquet file: rename it to .parquet",
    b"\xd0\xcf\x11\xe0": "an Excel workbook: save it as CSV",
}


@contextlib.contextmanager
def open_text(
    path: Path, encoding: str | None, *, prefer_utf8: bool = False, whole_lines: bool = True
) -> Iterator[Iterator[str]]:
    """Open a text file and yield an iterator over chunks of whole lines, with universal newlines.

    Args:
        path: The file. gzip, bzip2 and xz are detected by magic number.
        encoding: Its encoding unless it has a byte order mark. None leaves it to `find_encoding`.
        prefer_utf8: True if ``encoding`` is that of other files, and applies only in place of
            Windows-1252.
        whole_lines: If False, chunks end anywhere, and lines may have any length.

    Raises:
        DataError: The file is missing, corrupt or binary, is not in one encoding, or exceeds a size
            limit.
    """
    try:
        with translate_file_errors(path), open_file(path) as raw, _decompressed(path, raw) as file:
            size = regular_file_size(path)
            blocks = _blocks(path, file, size if file is raw else max_decompressed_size(size))
            chunks = filter(None, _decode(path, blocks, encoding, prefer_utf8=prefer_utf8))
            yield _whole_lines(path, chunks) if whole_lines else chunks
    except csv.Error as error:
        raise DataError(f"{path}: invalid CSV: {error}") from None


def starts_as_utf8(path: Path, encoding: str | None) -> bool:
    """Return True if `open_text` would not decompress a file, and would read its start as UTF-8."""
    with translate_file_errors(path), open_file(path) as file:
        start = file.read(CHUNK_BYTES)
    if start.startswith(tuple(_DECOMPRESSORS)):
        return False
    return codecs.lookup(_choose(start, encoding, prefer_utf8=False)).name.startswith("utf-8")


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


def _blocks(path: Path, file: IO[bytes], max_size: int) -> Iterator[bytes]:
    total = 0
    while block := file.read(CHUNK_BYTES):
        while _CUT_CHARACTER.search(block[-3:]) and (byte := file.read(1)):
            block += byte
            if not 0x80 <= byte[0] < 0xC0:
                break
        total += len(block)
        if total > max_size:
            raise DataError(
                f"{path}: exceeds the decompression limit of {max_size:,} bytes: if you trust the "
                "file, decompress it first"
            )
        yield block


def _choose(start: bytes, encoding: str | None, *, prefer_utf8: bool) -> str:
    found = find_encoding(start)
    is_utf8 = found == "utf-8" and b"\0" not in start
    return found if encoding is None or found in _MARKED or (prefer_utf8 and is_utf8) else encoding


def _decode(
    path: Path, blocks: Iterator[bytes], encoding: str | None, *, prefer_utf8: bool
) -> Iterator[str]:
    """Yield the text of each block. The encoding is open for as long as the file is ASCII."""
    newlines = IncrementalNewlineDecoder(None, translate=True)
    decoder = None
    before = b""
    line = 1
    for block in itertools.chain(blocks, [b""]):
        if decoder is None:
            chosen = _choose(before + block, encoding, prefer_utf8=prefer_utf8)
            before = b" "  # later blocks cannot start with a byte order mark
            if chosen != "utf-8" or not block.isascii() or (encoding and not prefer_utf8):
                decoder = codecs.getincrementaldecoder(chosen)()
        try:
            text = decoder.decode(block, final=not block) if decoder else block.decode()
        except UnicodeError as error:
            where = ""
            if isinstance(error, UnicodeDecodeError):
                line += error.object.count(b"\n", 0, error.start)
                where = f"line {line}: byte {error.object[error.start]:#x} is "
            raise DataError(
                f"{path}: {where}not valid {chosen.removesuffix('-sig').upper()}: save the file as "
                "UTF-8, or set data.encoding"
            ) from None
        if "\0" in text:
            raise DataError(
                f"{path}: not valid {chosen.removesuffix('-sig').upper()} text, since it has a NUL: "
                'set data.encoding to "utf-16-le" if it is UTF-16 without a byte order mark'
            )
        text = newlines.decode(text, final=not block)
        line += text.count("\n")
        yield text


def _whole_lines(path: Path, chunks: Iterator[str]) -> Iterator[str]:
    rest = ""
    for chunk in chunks:
        lines, newline, unfinished = chunk.rpartition("\n")
        if newline:
            yield rest + lines + newline
            rest = ""
        rest += unfinished
        if len(rest) > MAX_LINE_CHARS:
            raise DataError(
                f"{path}: a line exceeds {MAX_LINE_CHARS >> 20} MiB: is this a CSV file?"
            )
    if rest:
        yield rest
