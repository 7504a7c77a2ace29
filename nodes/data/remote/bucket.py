"""A bucket of an object store, through obstore, which takes credentials from the environment."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from datetime import timedelta
from typing import Any, NamedTuple

from nodes.errors import DataError
from paramserver.base.extras import import_optional
from paramserver.errors import NotReady

CONNECT_TIMEOUT, IDLE_TIMEOUT = timedelta(seconds=5), timedelta(seconds=30)
REQUEST_TIMEOUT = timedelta(days=7)
"""Replaces obstore's 30 s for a whole request: a slow download is not a failure."""
STREAM_BYTES = 64 << 10
MAX_REASON_CHARS = 300
_VARIABLES = {
    "s": "AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, AWS_REGION and AWS_ENDPOINT_URL",
    "g": "GOOGLE_APPLICATION_CREDENTIALS",
    "a": "AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
}
"""What to check if a store cannot be used, by the first letter of its scheme."""


class ObjectInfo(NamedTuple):
    """An object's key, size in bytes, ETag if the store has them, and time of modification."""

    key: str
    size: int
    etag: str | None
    modified: str


class Bucket:
    """Lists, reads and writes objects. All methods block, and are thread-safe.

    They raise `DataError` if the store denies access or the bucket does not exist, and `NotReady` if
    it is unreachable or silent for `IDLE_TIMEOUT`. No message contains credentials.

    Args:
        url: The bucket's URL, such as ``s3://bucket``.
        retries: How often a failed request is repeated.

    Raises:
        NotReady: obstore is not installed.
    """

    def __init__(self, url: str, retries: int = 4) -> None:
        self.url = url
        self._obstore = import_optional("obstore", "reading from an object store", "s3")
        with self._errors(""):
            self._store = self._obstore.store.from_url(
                url,
                client_options={
                    "allow_http": True,  # only if the user's own endpoint starts with http://
                    "connect_timeout": CONNECT_TIMEOUT,
                    "read_timeout": IDLE_TIMEOUT,
                    "timeout": REQUEST_TIMEOUT,
                },
                retry_config={"max_retries": retries, "retry_timeout": REQUEST_TIMEOUT},
            )

    def head(self, key: str) -> ObjectInfo | None:
        """Describe an object; return None if there is none."""
        with self._errors(key), contextlib.suppress(FileNotFoundError):
            return _info(self._store.head(key))._replace(key=key)
        return None

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        """Yield the objects under a directory-like prefix, at any depth and in any order."""
        with self._errors(prefix):
            for page in self._store.list(prefix or None, chunk_size=1000):
                yield from map(_info, page)

    def read(self, key: str, etag: str | None = None) -> Iterator[memoryview]:
        """Yield an object's content in pieces.

        Raises:
            FileNotFoundError: There is no such object, or it no longer has ``etag``.
        """
        gone = FileNotFoundError, self._obstore.exceptions.PreconditionError
        with self._errors(key), contextlib.suppress(*gone):
            reply = self._store.get(key, options={"if_match": etag} if etag else {})
            yield from (memoryview(piece) for piece in reply.stream(STREAM_BYTES))
            return
        raise FileNotFoundError(f"{self.url}/{key}")

    def write(self, key: str, content: bytes) -> None:
        """Create or replace an object, atomically."""
        with self._errors(key):
            self._store.put(key, content)

    @contextlib.contextmanager
    def _errors(self, key: str) -> Iterator[None]:
        try:
            yield
        except (self._obstore.exceptions.BaseError, OSError, ValueError) as error:
            where, advice = f"{self.url}/{key}", f"check {_VARIABLES[self.url[0]]}"
            text = str(error).partition("\n\nDebug source")[0]
            if "NoSuchBucket" in text or isinstance(error, FileNotFoundError):
                raise DataError(f"{self.url}: no such bucket") from None
            if re.search(r"\b40[13] (Forbidden|Unauthorized)", text):
                raise DataError(f"{where}: access denied: {advice}") from None
            # A response's body or a signed URL's query can repeat credentials.
            reason = re.sub(r"\?\S+", "", " ".join(text.partition("<")[0].split()))
            raise NotReady(f"{where}: {reason[:MAX_REASON_CHARS]}: {advice}") from None


def _info(meta: Any) -> ObjectInfo:
    return ObjectInfo(meta["path"], meta["size"], meta["e_tag"], str(meta["last_modified"]))
