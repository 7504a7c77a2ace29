"""Finds or downloads Tiny Shakespeare, about one million characters of Shakespeare's plays."""

from __future__ import annotations

from pathlib import Path

from nodes.errors import DataError
from paramserver_kernels.device.cache import preferred_directory, user_directory

DIRECTORY = "tinyshakespeare"
FILE = "input.txt"
URL = f"https://raw.githubusercontent.com/karpathy/char-rnn/master/data/{DIRECTORY}/{FILE}"
CHECKSUM = "86c4e6aa9db7c042ec79f339dcb96d42b0075e16b8fc2e86bf0ca57e2dc565ed"
IDLE_TIMEOUT = 8.0
"""Seconds without data after which the download fails."""


def find_shakespeare(root: Path | None, url: str = URL) -> Path:
    """Return the path of Tiny Shakespeare under ``root`` or in the cache, downloading it if needed.

    Raises:
        DataError: The file is not available locally, and the download failed.
    """
    from nodes.builtin.data.readers.download import download_file  # urllib is slow to import

    if root is not None and (root / DIRECTORY / FILE).is_file():
        return root / DIRECTORY / FILE
    cached = preferred_directory("cache", DIRECTORY)
    if cached is not None and (cached / FILE).is_file():
        return cached / FILE
    cache = user_directory("cache", DIRECTORY)
    try:
        download_file(url, cache / FILE, CHECKSUM, IDLE_TIMEOUT)
    except DataError as error:
        raise DataError(
            f"cannot download Tiny Shakespeare ({error}): retry with network access, or set "
            "data.path to your own text"
        ) from None
    return cache / FILE
