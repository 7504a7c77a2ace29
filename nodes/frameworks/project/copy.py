"""The working copy of a project, which the workers of one run on one host share.

They share it as local workers share the user's directory, so data that one of them has downloaded in
``host_first`` is there for all. The copy is a temporary entry of the cache.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import re
import socket
import time
from collections.abc import Callable, Iterator, Mapping

from nodes.frameworks.project.manifest import ProjectManifest, Stamp, blob_sizes, path_in
from nodes.frameworks.project.snapshot import ByteProgress, ProjectSnapshot
from nodes.frameworks.project.store import PARTIAL_PREFIX, BlobStore
from nodes.run import NESTED_SIZE_FILE, TEMPORARY_PREFIX, Cache
from paramserver.base import content_hash, join_first
from paramserver.errors import BlobUnavailable, TryAgain
from paramserver_kernels.operating_system import files_being_written

LOCK_INTERVAL = 0.05
Download = Callable[[Mapping[str, int], Callable[[memoryview], object]], None]
"""The blocking form of `ProjectClient.download`."""


def complete_snapshot(
    snapshot: ProjectSnapshot, cache: Cache, download: Download, show: Callable[[str], None]
) -> int:
    """Download the blobs of a snapshot that this host lacks, and return their size in bytes."""
    manifest, store = snapshot.manifest, snapshot.store
    if missing := store.missing(blob_sizes(manifest.files.values())):
        key = content_hash(os.fsencode(f"received project {manifest.root}"))
        if (previous := cache.recall(key)) is not None:
            store.adopt(BlobStore(cache.path(previous[0])), missing)
        cache.remember(key, snapshot.digest, b"")
        missing = store.missing(missing)
        cache.make_room(total := sum(missing.values()))
        progress = ByteProgress("receiving the project", total, show)
        download(missing, BlobStore(store.directory, progress).add)
    return sum(missing.values())


class WorkingCopy:
    """The directory into which a host extracts the project snapshot, and where its scripts run.

    The run's workers on that host share it, and find it by the run's random ``token``. The methods
    block.

    Attributes:
        cache: The cache that holds it.
        name: The name of its entry there.
        folder: That entry, which also has the workers' own files.
    """

    def __init__(self, cache: Cache, token: str) -> None:
        self.cache = cache
        # Hosts may share their home directory, but cannot see which files the others have open.
        self.name = TEMPORARY_PREFIX + content_hash(f"{token} {socket.gethostname()}".encode())[:16]
        self.folder = cache.path(self.name).resolve()
        self._root = str(self.folder / "files")

    def locate(self, path: str) -> str:
        """Translate an absolute ``path`` on the driver's machine to its path in the working copy."""
        return self._root + path

    def with_driver_paths(self, text: str) -> str:
        """Return a text in which each path into the copy is replaced by the driver's own."""
        return text.replace(f"{self._root}/", "/")

    def translate(self, argument: str, manifest: ProjectManifest) -> str:
        """Rewrite a script's argument that is an absolute path in the project, to point into the copy.

        Any other argument is returned unchanged.
        """
        path = path_in(argument)
        if not os.path.isabs(path) or path not in manifest.arguments:
            return argument
        slash = "/" if path.endswith("/") else ""
        return argument.removesuffix(path) + self.locate(manifest.arguments[path]) + slash

    def create(
        self,
        snapshot: ProjectSnapshot,
        download: Download,
        show: Callable[[str], None],
        patience: float,
    ) -> int:
        """Fetch and extract the snapshot unless another worker does, and return the fetched bytes.

        Raises:
            TryAgain: That worker has made no progress for ``patience`` seconds.
            OSError: The disk is full.
        """
        manifest, marker = snapshot.manifest, self.folder / NESTED_SIZE_FILE

        def report(text: str) -> None:
            os.utime(self.folder)  # for the workers that wait
            show(text)

        with self._exclusively(patience):
            if marker.exists():
                return 0
            self.folder.chmod(0o700)
            fetched = complete_snapshot(snapshot, self.cache, download, report)
            total = sum(version.size for version in manifest.files.values())
            self.cache.make_room(total)
            progress = ByteProgress("copying the project", total, report)
            store = BlobStore(snapshot.store.directory, progress)
            for directory in (manifest.directory, *manifest.directories):
                os.makedirs(self.locate(directory), exist_ok=True)
            for path, version in manifest.files.items():
                try:
                    store.extract(version, self.locate(path))
                except BlobUnavailable:  # a power failure may have damaged any of the file's blobs
                    for digest in version.blobs:
                        (store.directory / digest).unlink(missing_ok=True)
                    download(blob_sizes([version]), store.add)
                    store.extract(version, self.locate(path))
            marker.write_text(str(total))
        return fetched

    @contextlib.contextmanager
    def _exclusively(self, patience: float) -> Iterator[None]:
        with (self.folder / "creating").open("a") as lock:
            progress, since = 0, time.monotonic()
            while True:
                with contextlib.suppress(BlockingIOError):
                    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                    break
                if (touched := self.folder.stat().st_mtime_ns) != progress:
                    progress, since = touched, time.monotonic()
                if time.monotonic() - since > patience:
                    raise TryAgain(
                        f"the worker that creates {self.folder} hangs for {patience:g} s"
                    )
                time.sleep(LOCK_INTERVAL)
            yield

    def scan(self) -> dict[str, Stamp]:
        """Return the stamp of each regular file, by the driver's path. No link is followed."""
        stamps, directories = {}, [self._root]
        while directories:
            entries = []
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                entries = list(os.scandir(directories.pop()))
            for entry in entries:
                if entry.name == "__pycache__" or entry.name.startswith(PARTIAL_PREFIX):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    directories.append(entry.path)
                elif entry.is_file(follow_symlinks=False):
                    with contextlib.suppress(FileNotFoundError):
                        stamps[entry.path.removeprefix(self._root)] = Stamp.of(entry.stat())
        return stamps

    def open_files(self) -> set[str]:
        """Return the driver's paths of the files that any process has open for writing."""
        paths = files_being_written()
        return {path.removeprefix(self._root) for path in paths if path.startswith(self._root)}


def explain_omission(error: str, manifest: ProjectManifest, *, in_setup: bool = False) -> str:
    """Return advice to append to a script's error, if that may be about a file which was not sent.

    Args:
        error: The error's message.
        manifest: The project's snapshot.
        in_setup: True if the script has raised an exception before it joined the run.
    """
    # A plain word, such as "data", counts as a file's name only in a path or in quotation marks.
    paths = [word for word in error.split() if re.search(r"""[/'"]|\.\w""", word)]
    names = {name for path in paths for name in path.strip("'\":,()").split("/")}
    mentioned = [manifest.label(p) for p in manifest.omitted if os.path.basename(p) in names]
    if mentioned:
        return (
            f"; not sent to the workers: {join_first(mentioned, 3)}; add --include {mentioned[0]}"
        )
    if "FileNotFoundError" in error or "No such file" in error:
        return "; this host has only the project's snapshot: send other files with --include PATH"
    if in_setup and manifest.omitted:  # a failed assertion or an empty dataset names no file
        omitted = join_first([manifest.label(path) for path in manifest.omitted], 3)
        return f"; if the script needs something that was not sent ({omitted}), add --include PATH"
    return ""
