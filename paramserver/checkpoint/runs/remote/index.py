"""The index ``run.json``, which lists a run's checkpoints and files and names the driver that owns it.

The invariant is that only the driver that the index names can make a checkpoint visible. Otherwise a
driver that was frozen could replace its successor's checkpoints with older ones. The index therefore
changes only by conditional writes, and each driver uploads checkpoints into folders that carry its own
ID. Clocks decide when a silent driver may be replaced, but safety does not depend on them.

For example, driver A reads revision 7 of the index and freezes. After `LEASE` seconds, driver B takes
the lock by writing revision 8. A wakes up and tries to add its checkpoint, on the condition that the
index is still revision 7. The store refuses. A reads the index again, finds B's ID, and raises
`LockLost`. B later deletes A's folder, because the index does not list it.
"""

from __future__ import annotations

import contextlib
import socket
import threading
import time
from collections.abc import Callable
from typing import Annotated, Any, Literal

from pydantic import Field, ValidationError

from paramserver.base import echo
from paramserver.checkpoint.storage.bucket import Bucket
from paramserver.checkpoint.storage.urls import ObjectUrl
from paramserver.config import FrozenModel
from paramserver.errors import BadCheckpoint, LockLost, UserError

INDEX_FILE = "run.json"
LEASE = 30.0
"""Seconds after its last renewal for which a lock is respected."""
RENEWALS_PER_LEASE = 3
POLL_INTERVAL = 1.0

Name = Annotated[str, Field(pattern=r"^[A-Za-z0-9_-][A-Za-z0-9._-]{0,200}$")]
"""One level of a key; it is also used as a local file name."""


class RunIndex(FrozenModel):
    """The content of `INDEX_FILE`.

    Attributes:
        format: The version of the layout.
        driver: The random ID of the driver that wrote it.
        host: That driver's host name.
        locked: False once that driver has finished.
        revision: Increases with each write, so that an ETag never repeats.
        checkpoints: The folders of the complete checkpoints, newest first.
        files: The BLAKE3 hash of each other file.
    """

    format: Literal["paramserver-run/1"] = "paramserver-run/1"
    driver: Name
    host: str
    locked: bool = True
    revision: int = 0
    checkpoints: tuple[Name, ...] = ()
    files: dict[Name, str] = Field(default_factory=dict)


def read_index(bucket: Bucket, url: ObjectUrl) -> RunIndex | None:
    """Return the index of the run at ``url``; None if there is no run.

    Raises:
        BadCheckpoint: It is corrupt, or has another format.
    """
    document = bucket.read_document((url / INDEX_FILE).key)
    return _parse(document.content, url) if document is not None else None


def _parse(content: bytes, url: ObjectUrl) -> RunIndex:
    try:
        return RunIndex.model_validate_json(content)
    except ValidationError:
        raise BadCheckpoint(
            f"{url / INDEX_FILE} is corrupt, or was not written by this version of paramserver"
        ) from None


class RunLock:
    """One driver's exclusive right to change the run at ``url``. All methods block.

    Attributes:
        url: The run's prefix.
        index: What the driver wants the index to be; `update` writes it.
        lost: Set once another driver is known to have taken over.
    """

    def __init__(self, url: ObjectUrl, driver: str) -> None:
        self.url = url
        self.index = RunIndex(driver=driver, host=socket.gethostname())
        self.lost: LockLost | None = None
        self._bucket = Bucket(url.bucket, retries=1)
        self._key = (url / INDEX_FILE).key
        self._writing = threading.Lock()
        self._closed = threading.Event()

    def acquire(self, check: Callable[[RunIndex | None], None]) -> None:
        """Take the lock, and renew it in the background until `close`.

        If another driver holds it, waits up to `LEASE` seconds to see whether that one is alive.

        Args:
            check: Called with the current index; raises if this driver must not replace it.

        Raises:
            UserError: Another driver is alive, or access is denied.
            NotReady: The store is unreachable.
        """
        document = self._bucket.read_document(self._key)
        found = _parse(document.content, self.url) if document is not None else None
        check(found)
        mine = self.index
        if document is not None and found is not None:
            left = min(document.modified + LEASE - time.time(), LEASE)
            if found.locked and found.driver != mine.driver and left > 0:
                echo(f"{self.url} is locked by {found.host}: waiting {left:.0f} s for it to expire")
                deadline = time.monotonic() + left
                while time.monotonic() < deadline:
                    time.sleep(POLL_INTERVAL)
                    if read_index(self._bucket, self.url) != found:
                        raise self._in_use()
            kept = found.model_dump(include={"revision", "checkpoints", "files"})
            self.index = mine.model_copy(update=kept)
        if not self._write(document.version if document is not None else None):
            raise self._in_use()
        threading.Thread(target=self._renew, name="run lock", daemon=True).start()

    def update(self, **changes: Any) -> None:
        """Change fields of the index, and confirm that this driver still holds the lock.

        After an error, the changes are written with the next update.

        Raises:
            LockLost: Another driver has taken over, or the index was deleted.
            NotReady, UserError: The store is unreachable, or denies access.
        """
        with self._writing:
            self.index = self.index.model_copy(update=changes)
            while self.lost is None:
                document = self._bucket.read_document(self._key)
                if document is None:
                    self.lost = LockLost(f"{self.url / INDEX_FILE} was deleted")
                elif (found := _parse(document.content, self.url)).driver != self.index.driver:
                    self.lost = LockLost(f"a driver on {found.host} has taken over {self.url}")
                elif self._write(document.version):
                    return
                else:
                    self._closed.wait(POLL_INTERVAL)
            raise self.lost.copy()

    def close(self) -> None:
        """Stop renewing the lock, so that it expires."""
        self._closed.set()

    def release(self) -> None:
        """Release the lock on the run in the object store.

        If the run has no checkpoints or files, its index is deleted. Raises the same errors as
        `update`.
        """
        self.close()
        self.update(locked=not (self.index.checkpoints or self.index.files))
        if self.index.locked:  # nobody else can have taken it since
            self._bucket.delete([self._key])

    def _write(self, version: dict[str, Any] | None) -> bool:
        self.index = self.index.model_copy(update={"revision": self.index.revision + 1})
        content = self.index.model_dump_json(indent=1).encode()
        # The conflict may be with this very write, if its reply was lost and it was repeated.
        return (
            self._bucket.write_if(self._key, content, version)
            or read_index(self._bucket, self.url) == self.index
        )

    def _renew(self) -> None:
        while not self._closed.wait(LEASE / RENEWALS_PER_LEASE) and self.lost is None:
            with contextlib.suppress(Exception):  # the uploader reports an outage
                self.update()

    def _in_use(self) -> UserError:
        return UserError(f"{self.url}: another run is using this prefix; stop it first")
