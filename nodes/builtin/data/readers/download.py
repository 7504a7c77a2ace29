"""Downloads a dataset file into the cache, with an idle timeout and a checksum."""

from __future__ import annotations

import hashlib
import os
import queue
import tempfile
import threading
from collections.abc import Callable, Iterator
from http.client import IncompleteRead
from pathlib import Path
from urllib.error import HTTPError, URLError
from urllib.parse import urlsplit
from urllib.request import urlopen

from nodes.errors import DataError

CHUNK_BYTES = 1 << 16
"""Maximum bytes per read."""


def download_file(
    url: str,
    target: Path,
    checksum: str,
    idle_timeout: float,
    read: Callable[[Path], bytes] = Path.read_bytes,
) -> None:
    """Download ``url``, verify it, and atomically write it to ``target``.

    Args:
        url: The URL to fetch.
        target: The file to write.
        checksum: The expected SHA-256 of the content, in hexadecimal.
        idle_timeout: Seconds without receiving a byte after which the download fails.
        read: Returns the content of the downloaded file, for example by decompressing it.

    Raises:
        DataError: The download or the verification failed, or the file cannot be written.
    """
    try:
        target.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=target.parent, prefix=".download-") as directory:
            path = Path(directory) / url.rpartition("/")[2]
            with path.open("wb") as file:
                file.writelines(_chunks(url, idle_timeout))
            content = read(path)
            if hashlib.sha256(content).hexdigest() != checksum:
                raise DataError(
                    f"{urlsplit(url).netloc}: {target.name} failed checksum verification"
                )
            path.write_bytes(content)
            os.replace(path, target)
    except OSError as error:
        raise DataError(f"{target.parent}: cannot be written: {error.strerror}") from None


def _chunks(url: str, idle_timeout: float) -> Iterator[bytes]:
    """Yield the response body, received on a daemon thread because DNS lookups have no timeout."""
    received: queue.SimpleQueue[bytes | Exception] = queue.SimpleQueue()
    host = urlsplit(url).netloc

    def receive() -> None:
        try:
            with urlopen(url, timeout=idle_timeout) as response:
                while chunk := response.read1(CHUNK_BYTES):
                    received.put(chunk)
                received.put(IncompleteRead(b"") if response.length else b"")
        except Exception as error:
            received.put(error)

    threading.Thread(target=receive, name="download", daemon=True).start()
    try:
        while item := received.get(timeout=idle_timeout):
            if isinstance(item, Exception):
                raise DataError(f"{host}: {_reason(item)}") from item
            yield item
    except queue.Empty:
        raise DataError(f"{host}: no data received for {idle_timeout:g} s") from None


def _reason(error: Exception) -> str:
    """Return a short description of a download error."""
    match error:
        case HTTPError():
            error.close()  # it holds the response
            return f"HTTP status {error.code}"
        case TimeoutError() | URLError(reason=TimeoutError()):
            return "timed out"
        case IncompleteRead():
            return "connection closed during the download"
    return "unreachable" if isinstance(error, OSError) else type(error).__name__
