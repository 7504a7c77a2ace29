"""Finds or downloads Tiny Shakespeare, about one million characters of Shakespeare's plays."""

from __future__ import annotations

import hashlib
import os
import tempfile
from pathlib import Path

from nodes.errors import DataError
from paramserver_kernels.device.cache import preferred_directory, user_directory

DIRECTORY, FILE = "tinyshakespeare", "input.txt"
HOST = "raw.githubusercontent.com"
URL = f"https://{HOST}/karpathy/char-rnn/master/data/{DIRECTORY}/{FILE}"
CHECKSUM = "86c4e6aa9db7c042ec79f339dcb96d42b0075e16b8fc2e86bf0ca57e2dc565ed"
IDLE_TIMEOUT = 8.0
"""Seconds without data after which the download fails."""


def find_shakespeare(root: Path | None, url: str = URL) -> Path:
    """Return the path of Tiny Shakespeare under ``root`` or in the cache, downloading it if needed.

    Raises:
        DataError: The file is not available locally, and the download failed.
    """
    if root is not None and (root / DIRECTORY / FILE).is_file():
        return root / DIRECTORY / FILE
    cached = preferred_directory("cache", DIRECTORY)
    if cached is not None and (cached / FILE).is_file():
        return cached / FILE
    cache = user_directory("cache", DIRECTORY)
    try:
        _fetch(url, cache)
    except DataError as error:
        raise DataError(
            f"cannot download Tiny Shakespeare ({error}): retry with network access, or set "
            "data.path to your own text"
        ) from None
    return cache / FILE


def _fetch(url: str, cache: Path) -> None:
    from nodes.data.readers.download import download_file  # aiohttp is slow to import

    try:
        with tempfile.TemporaryDirectory(dir=cache, prefix=".download-") as directory:
            downloaded = Path(directory) / FILE
            download_file(url, HOST, downloaded, IDLE_TIMEOUT)
            if hashlib.sha256(downloaded.read_bytes()).hexdigest() != CHECKSUM:
                raise DataError(f"{HOST}: {FILE} failed checksum verification")
            os.replace(downloaded, cache / FILE)
    except OSError as error:
        raise DataError(f"{cache}: cannot be written: {error.strerror}") from None
