"""Reads and writes a bucket of an object store, such as S3, with the ``obstore`` library."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from typing import Any, NamedTuple

from paramserver.base import import_optional
from paramserver.checkpoint.storage.credentials import profile_options
from paramserver.errors import NotReady, UserError

CONNECT_TIMEOUT = timedelta(seconds=5)
IDLE_TIMEOUT = timedelta(seconds=30)
REQUEST_TIMEOUT = timedelta(days=7)
"""Replaces obstore's 30 s for a whole request: a slow download is not a failure."""
STREAM_BYTES = 64 << 10
MAX_REASON_CHARS = 300
CONCURRENT_DELETIONS = 10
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

    They raise `UserError` if the store denies access or the bucket does not exist, and `NotReady` if
    it is unreachable or silent for `IDLE_TIMEOUT`. No message contains credentials.

    Args:
        url: The bucket's URL, such as ``s3://bucket``.
        retries: How often a failed request is repeated.
        idle_timeout: Replaces `IDLE_TIMEOUT`.

    Raises:
        NotReady: obstore is not installed.
    """

    def __init__(self, url: str, retries: int = 4, idle_timeout: timedelta | None = None) -> None:
        self.url = url
        self._obstore = import_optional("obstore", "an object store", "s3")
        profile = profile_options() if url.startswith("s3") else {}
        with self._errors(""):
            self._store = self._obstore.store.from_url(
                url,
                client_options={
                    "allow_http": True,  # only if the user's own endpoint starts with http://
                    "connect_timeout": CONNECT_TIMEOUT,
                    "read_timeout": idle_timeout or IDLE_TIMEOUT,
                    "timeout": REQUEST_TIMEOUT,
                },
                retry_config={"max_retries": retries, "retry_timeout": REQUEST_TIMEOUT},
                **profile,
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

    def read(
        self, key: str, etag: str | None = None, span: tuple[int, int] | None = None
    ) -> Iterator[memoryview]:
        """Yield an object's content in pieces; with ``span``, what it has in that half-open range.

        Raises:
            FileNotFoundError: There is no such object, or it no longer has ``etag``.
        """
        gone = FileNotFoundError, self._obstore.exceptions.PreconditionError
        with self._errors(key), contextlib.suppress(*gone):
            options = {"if_match": etag, "range": span}
            try:
                reply = self._store.get(key, options={k: v for k, v in options.items() if v})
            except self._obstore.exceptions.GenericError:
                if span and self._store.head(key)["size"] <= span[0]:
                    return  # stores refuse a range that starts beyond the end
                raise
            yield from (memoryview(piece) for piece in reply.stream(STREAM_BYTES))
            return
        raise FileNotFoundError(f"{self.url}/{key}")

    def write(self, key: str, content: bytes) -> None:
        """Create or replace an object, atomically."""
        with self._errors(key):
            self._store.put(key, content, use_multipart=False)

    def write_stream(self, key: str, pieces: Iterator[bytes], size: int, transfers: int) -> None:
        """Like `write`, with ``transfers`` parts of ``size`` bytes in memory at a time."""
        # On obstore's own thread, the iterator could not make requests.
        with self._errors(key), ThreadPoolExecutor(1, "read") as reader:
            source = iter(lambda: reader.submit(lambda: next(pieces, b"")).result(), b"")
            self._store.put(key, source, chunk_size=size, max_concurrency=transfers)

    def create(self, key: str, content: bytes) -> bool:
        """Write an object unless it exists; return True if it was written."""
        errors = self._obstore.exceptions
        conflicts = errors.AlreadyExistsError, errors.PreconditionError
        with self._errors(key), contextlib.suppress(*conflicts):
            self._store.put(key, content, mode="create", use_multipart=False)
            return True
        return False

    def delete(self, keys: Sequence[str]) -> None:
        """Delete objects; some may be gone already."""
        if not keys:
            return
        with self._errors(keys[0]), contextlib.suppress(FileNotFoundError):
            self._store.delete(keys)
            return
        # Unlike S3, Google's store reports a missing key, and obstore then drops the remaining ones.
        with ThreadPoolExecutor(CONCURRENT_DELETIONS, "delete") as pool:
            list(pool.map(self._delete_one, keys))

    def _delete_one(self, key: str) -> None:
        with self._errors(key), contextlib.suppress(FileNotFoundError):
            self._store.delete(key)

    @contextlib.contextmanager
    def _errors(self, key: str) -> Iterator[None]:
        try:
            yield
        except (self._obstore.exceptions.BaseError, OSError, ValueError) as error:
            where = f"{self.url}/{key}"
            advice = f"check {_VARIABLES[self.url[0]]}"
            text = str(error).partition("\n\nDebug source")[0]
            if "NoSuchBucket" in text or isinstance(error, FileNotFoundError):
                raise UserError(f"{self.url}: no such bucket") from None
            if "/latest/api/token" in text:  # instance metadata, the last source to be tried
                raise UserError(
                    f"{self.url}: found no credentials: set AWS_ACCESS_KEY_ID and "
                    "AWS_SECRET_ACCESS_KEY, or install boto3 to use a profile in ~/.aws"
                ) from None
            if re.search(r"\b40[13] (Forbidden|Unauthorized)", text):
                raise UserError(f"{where}: access denied: {advice}") from None
            # A response's body or a signed URL's query can repeat credentials.
            reason = re.sub(r"\?\S+", "", " ".join(text.partition("<")[0].split()))
            raise NotReady(f"{where}: {reason[:MAX_REASON_CHARS]}: {advice}") from None


def _info(meta: Any) -> ObjectInfo:
    return ObjectInfo(meta["path"], meta["size"], meta["e_tag"], str(meta["last_modified"]))
