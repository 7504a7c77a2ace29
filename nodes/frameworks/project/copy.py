"""The working copy of a project, which the workers of one run on one host share.

They share it as local workers share the user's directory, so data that one of them has downloaded in
``host_first`` is there for all. The copy is a temporary entry of the cache.
"""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import os
import re
import shutil
import socket
import time
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Mapping
from pathlib import Path
from typing import TextIO

from nodes.frameworks.project.manifest import (
    FileVersion,
    ProjectManifest,
    Stamp,
    blob_sizes,
    path_in,
)
from nodes.frameworks.project.messages import MainWorkerTerm
from nodes.frameworks.project.packs import PackedStore
from nodes.frameworks.project.snapshot import ByteProgress, ProjectSnapshot
from nodes.frameworks.project.store import BlobStore, leads_through_link
from paramserver.base import content_hash, join_first
from paramserver.errors import BlobUnavailable, TryAgain
from paramserver.files import NESTED_SIZE_FILE, PARTIAL_PREFIX, TEMPORARY_PREFIX, Cache
from paramserver.operating_system import files_being_written

FILES = "files"
"""The directory of a working copy that stands for ``/`` on the driver's machine."""
LOCK_INTERVAL = 0.05
MISSING_PACKAGE = (
    "; this host may lack a package: for --on ssh, declare it in pyproject.toml or "
    "requirements.txt, or add it to launch.ssh.packages"
)
Download = Callable[[Mapping[str, int], Callable[[memoryview], object]], None]
"""The blocking form of `ProjectClient.download`."""


def complete_snapshot(
    snapshot: ProjectSnapshot, cache: Cache, download: Download, show: Callable[[str], None]
) -> int:
    """Download the blobs of a snapshot that this host lacks, and return their size in bytes."""
    store = snapshot.store
    sizes = blob_sizes(snapshot.manifest.files.values())
    snapshot.entry.reuse(store.needed_for(sizes))
    if store.needed_for(sizes):
        snapshot.entry.reuse(sizes)  # the user's own machine has loose blobs instead of packs
    if missing := store.needed_for(sizes):
        total = sum(missing.values())
        cache.make_room(total)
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
        shared_record: The file that lists what the copy has got at barriers.
    """

    def __init__(self, cache: Cache, token: str) -> None:
        self.cache = cache
        # Hosts may share their home directory, but cannot see which files the others have open.
        self.name = TEMPORARY_PREFIX + content_hash(f"{token} {socket.gethostname()}".encode())[:16]
        self.folder = cache.path(self.name).resolve()
        self._root = str(self.folder / FILES)
        self.shared_record = self.folder / "shared.json"
        self._manifest: ProjectManifest

    def outputs_folder(self, term: MainWorkerTerm) -> Path:
        """Return the directory for a main worker's blobs, which exists only in that worker's copy."""
        return self.folder / f"outputs-{term.key}"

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
        manifest = snapshot.manifest
        self._manifest = manifest
        marker = self.folder / NESTED_SIZE_FILE

        def report(text: str) -> None:
            self.note_progress()
            show(text)

        if marker.exists():
            return 0
        with (self.folder / "updating").open("a") as lock:
            for pause in self._acquire(lock, patience):
                time.sleep(pause)
            if marker.exists():
                return 0
            self.folder.chmod(0o700)
            for directory in manifest.all_directories():
                os.makedirs(self.locate(directory), exist_ok=True)
            fetched = complete_snapshot(snapshot, self.cache, download, report)
            total = sum(version.size for version in manifest.files.values())
            self.cache.make_room(total)
            progress = ByteProgress("copying the project", total, report)
            store = PackedStore(snapshot.store.directory, manifest.packs, progress)
            for path, version in manifest.files.items():
                try:
                    store.extract(version, self.locate(path))
                except BlobUnavailable:  # a power failure may have damaged any of the file's blobs
                    store.discard_damaged(version.blobs)
                    download(store.needed_for(blob_sizes([version])), store.add)
                    store.extract(version, self.locate(path))
            marker.write_text(str(total))
        return fetched

    @contextlib.asynccontextmanager
    async def updating(self, patience: float) -> AsyncIterator[None]:
        """Keep the host's other workers from downloading files into the copy; see `create`."""
        with (self.folder / "updating").open("a") as lock:
            for pause in self._acquire(lock, patience):
                await asyncio.sleep(pause)
            try:
                yield
            finally:
                fcntl.flock(lock, fcntl.LOCK_UN)  # a forked child may keep the descriptor open

    def _acquire(self, lock: TextIO, patience: float) -> Iterator[float]:
        """Lock a file, and yield the seconds for which the caller must sleep between the tries."""
        progress = 0
        waited = 0.0
        while waited <= patience:
            with contextlib.suppress(BlockingIOError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                return
            touched = self.folder.stat().st_mtime_ns
            if touched != progress:
                progress = touched
                waited = 0.0
            yield LOCK_INTERVAL
            waited += LOCK_INTERVAL
        raise TryAgain(f"the worker that writes {self.folder} hangs for {patience:g} s")

    def note_progress(self, _size: int = 0) -> None:
        """Touch the copy's folder, so that the workers that wait for this one see its progress."""
        os.utime(self.folder)

    def find_stale(self, files: Mapping[str, FileVersion | None]) -> dict[str, FileVersion | None]:
        """Return those of a main worker's ``files`` that `restore` must write or delete."""
        # Replacing an open file would lose all that the script writes to it from now on.
        open_files = self.open_files() if files else set()
        stale = {}
        for path, version in files.items():
            local = self.locate(path)
            if path in open_files or self._manifest.is_pinned(path) or leads_through_link(local):
                continue
            found = Stamp.of(os.stat(local)) if os.path.isfile(local) else None
            if found != (version and version.stamp):
                stale[path] = version
        return stale

    def restore(
        self, files: Mapping[str, FileVersion | None], directories: Iterable[str], store: BlobStore
    ) -> None:
        """Write and delete a main worker's ``files``, and create its ``directories``."""
        for path, version in sorted(files.items(), key=lambda item: item[1] is not None):
            local = self.locate(path)
            if version is None:
                Path(local).unlink(missing_ok=True)
                continue
            if os.path.isdir(local):
                shutil.rmtree(local)
            store.extract(version, local)
        for local in map(self.locate, directories):
            if not (os.path.lexists(local) or leads_through_link(local)):
                os.makedirs(local, exist_ok=True)

    def scan(self, on_directory: Callable[[str], None] = lambda _: None) -> dict[str, Stamp]:
        """Return the stamp of each regular file, by the driver's path. No link is followed."""
        stamps = {}
        directories = [self._root]
        while directories:
            entries = []
            with contextlib.suppress(FileNotFoundError, NotADirectoryError):
                entries = list(os.scandir(directories.pop()))
            for entry in entries:
                if entry.name == "__pycache__" or entry.name.startswith(PARTIAL_PREFIX):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    directories.append(entry.path)
                    on_directory(entry.path.removeprefix(self._root))
                elif entry.is_file(follow_symlinks=False):
                    with contextlib.suppress(FileNotFoundError):
                        stamps[entry.path.removeprefix(self._root)] = Stamp.of(entry.stat())
        return stamps

    def open_files(self) -> set[str]:
        """Return the driver's paths of the files that any process has open for writing."""
        paths = files_being_written()
        return {path.removeprefix(self._root) for path in paths if path.startswith(self._root)}


def explain_git(failure: str, manifest: ProjectManifest) -> str:
    """Return advice to append to a script's error, if the text ``failure`` shows that it asked git."""
    if not re.search(
        r"""['"]git['" ]|bin/git\b|['"/]\.git\b|[Gg]it ?[Rr]epository|GitError""", failure
    ):
        return ""
    instead = "pass what the script needs as an argument, such as $(git rev-parse HEAD)"
    if shutil.which("git") is None:
        return f"; this host has no git to read .git with: {instead}"
    if manifest.repository is None:
        return f"; the workers have no .git: {instead}"
    if manifest.repository in manifest.directories:
        return ""
    return f"; .git was not sent: add --include {manifest.label(manifest.repository)}, or {instead}"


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
    module = re.search(r"No module named '([\w.]+)'", error)
    if module is not None:  # git may ignore a generated module
        parts = module[1].split(".")
        names = {f"{parts[-1]}.py"}
        if len(parts) > 1:  # an ignored directory such as wandb/ does not explain a missing wandb
            names.update(parts)
    mentioned = [manifest.label(p) for p in manifest.omitted if os.path.basename(p) in names]
    if mentioned:
        return (
            f"; not sent to the workers: {join_first(mentioned, 3)}; add --include {mentioned[0]}"
        )
    if re.search("ModuleNotFoundError|PackageNotFoundError|ImportError|No module named", error):
        return MISSING_PACKAGE
    if "FileNotFoundError" in error or "No such file" in error:
        return "; this host has only the project's snapshot: send other files with --include PATH"
    if in_setup and manifest.omitted:  # a failed assertion or an empty dataset names no file
        omitted = join_first([manifest.label(path) for path in manifest.omitted], 3)
        return f"; if the script needs something that was not sent ({omitted}), add --include PATH"
    return ""
