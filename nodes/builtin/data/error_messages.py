"""The translation of file errors that the data readers share."""

import contextlib
import gzip
import lzma
import zlib
from collections.abc import Iterator
from pathlib import Path

from nodes.errors import DataError


@contextlib.contextmanager
def translate_file_errors(path: Path) -> Iterator[None]:
    """Convert I/O and decompression errors to a `DataError` that names ``path``."""
    try:
        yield
    except FileNotFoundError:
        raise DataError(f"{path}: no such file") from None
    except EOFError:
        raise DataError(f"{path}: truncated: the compressed stream ends early") from None
    except (gzip.BadGzipFile, zlib.error, lzma.LZMAError) as error:
        raise DataError(f"{path}: corrupt: {error}") from None
    except OSError as error:
        raise DataError(f"{path}: cannot be read: {error.strerror or error}") from None
