"""The file service, which moves immutable content between a run's machines.

A *blob* is a sequence of bytes that never changes, and that is named by its digest. As in the
content-addressable storage of Bazel's Remote Execution API, a client can read blobs, write them, and
ask which ones a server lacks. Each request covers several small blobs, or one range of a large one.

- `messages` defines these three requests. Start reading there.
- `server` passes them to the store of their scope, which keeps the blobs and decides who gets them.
- `client` batches, retries and verifies them.
- `transfer` repeats the requests of a transfer for as long as it makes progress.
- `directory` keeps blobs on a disk.
- `cache` keeps them, and prepared datasets, for later runs on the same machine.
"""

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from paramserver.files.cache import (
        NESTED_SIZE_FILE,
        TEMPORARY_PREFIX,
        Cache,
        CachedBlobs,
        Reservation,
        private_cache,
        run_variables,
    )
    from paramserver.files.client import FileClient, Route, RoutedRequest
    from paramserver.files.directory import PARTIAL_PREFIX, BlobDirectory, replacing
    from paramserver.files.server import FileServer, FileStore
    from paramserver.files.transfer import MAX_REQUESTS, OnProgress, Pending, RangedTransfer
else:
    __getattr__ = lazy_exports(__name__)
