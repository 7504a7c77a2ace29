"""A million characters of Shakespeare's plays: from a folder, or by download into the user's cache."""

from __future__ import annotations

import hashlib
import os
import tempfile
from pathlib import Path

from nodes.errors import DataError
from paramserver_kernels.device.cache import preferred_directory, user_directory

FOLDER, FILE = "tinyshakespeare", "input.txt"
HOST = "raw.githubusercontent.com"
URL = f"https://{HOST}/karpathy/char-rnn/master/data/{FOLDER}/{FILE}"
CHECKSUM = "86c4e6aa9db7c042ec79f339dcb96d42b0075e16b8fc2e86bf0ca57e2dc565ed"
PATIENCE = 8.0
"""Seconds without a byte after which the server is given up."""


def find_shakespeare(root: Path | None, url: str = URL) -> Path:
    """Return the text's file below ``data.root``, or else in the cache, fetched there once.

    Raises:
        DataError: it is not here and cannot be fetched; one line that names both ways to get it.
    """
    if root is not None and (root / FOLDER / FILE).is_file():
        return root / FOLDER / FILE
    kept = preferred_directory("cache", FOLDER)
    if kept is not None and (kept / FILE).is_file():
        return kept / FILE
    cache = user_directory("cache", FOLDER)
    try:
        _fetch(url, cache)
    except DataError as error:
        raise DataError(
            f"no text here: set data.path to one of your own, or start once where the network reaches "
            f"Shakespeare's ({error})"
        ) from None
    return cache / FILE


def _fetch(url: str, cache: Path) -> None:
    from nodes.data.readers.download import retrieve  # aiohttp takes a while

    try:
        with tempfile.TemporaryDirectory(dir=cache, prefix=".download-") as folder:
            whole = Path(folder) / FILE
            retrieve(url, HOST, whole, PATIENCE)
            if hashlib.sha256(whole.read_bytes()).hexdigest() != CHECKSUM:
                raise DataError(f"{HOST}: {FILE} has another checksum than the published text")
            os.replace(whole, cache / FILE)
    except OSError as error:
        raise DataError(f"{cache}: cannot be written: {error.strerror}") from None
