"""Finds the prepared form of a source in the cache, or prepares it."""

from __future__ import annotations

import contextlib
import functools
import json
import os
import stat
import threading
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path

import xxhash

from nodes.builtin.data.blocks.manifest import FORMAT
from nodes.builtin.data.blocks.store import BlockStore
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.dataset import Dataset
from nodes.errors import DataError
from paramserver.base import content_hash, echo, record_echo, suppress_echo
from paramserver.files import Cache

MAX_HASHED_BYTES = 16 << 20
"""Files up to this size are identified by their content instead of their modification time.

A small file can be rewritten within one tick of the file system's clock.
"""
MAX_VERIFIED_BYTES = 256 << 20
"""A cached dataset up to this size is verified at once. A larger one is verified as it is read."""


def load_prepared(
    config: DataConfig,
    identify: Callable[[], object],
    prepare: Callable[[], Dataset],
    directories: Collection[str] = (),
    *,
    choose_sparse: bool = False,
) -> Dataset:
    """Return a source's dataset from the cache, preparing it if it is absent or damaged.

    What ``prepare`` prints is stored, and printed again when the dataset is found in the cache. If
    a block turns out to be damaged later, the source is prepared again at that point.

    Args:
        config: The settings, which are part of the cache key.
        identify: Returns a JSON value that changes whenever the inputs of ``prepare`` other than
            ``config`` change. It returns None if it cannot detect changes; the source is then always
            prepared.
        prepare: Reads the source, and writes it with a `BlockWriter`.
        directories: Filled by ``prepare`` with the directories of further files that it read, such
            as the images that tabular data names. A change in them invalidates the cached dataset too.
        choose_sparse: True if ``prepare`` chooses the value of `data.sparse`. The dataset is then also
            cached under the chosen value, which the run's recipe will have.

    Raises:
        DataError: The source is invalid, or changed while it was read.
        NotReady: The disk is full, or the cache is not writable.
    """
    cache = Cache.default()
    identity = identify()
    settings = config.model_dump(mode="json", exclude={"augment"})

    def key(sparse: bool | None) -> str:
        parts = [FORMAT, _code_version(), settings | {"sparse": sparse}, identity]
        return content_hash(json.dumps(parts, default=str).encode())

    asked = None if choose_sparse else config.sparse
    dataset = _find(cache, key(asked)) if identity is not None else None
    if dataset is None:
        with record_echo() as notes:
            dataset = prepare()
        if identity is not None:
            if identify() != identity:
                raise DataError(
                    f"{config.path or dataset.name}: changed while it was being read: run again "
                    "when it is complete"
                )
            further = {path: _identify_entries(path) for path in directories}
            record = json.dumps({"name": dataset.name, "notes": notes, "directories": further})
            choices = [None, dataset.schema.ids is not None] if choose_sparse else [asked]
            for sparse in choices:
                cache.remember(key(sparse), dataset.fingerprint(), record.encode())
    dataset.store.fetch = _Rebuild(dataset.name, cache.path(dataset.fingerprint()), prepare)
    return dataset


def identify_files(paths: Iterable[Path]) -> str | None:
    """Return a hash that changes whenever one of the files or directories in ``paths`` changes.

    Returns:
        None if a path is missing or unreadable.
    """
    digest = xxhash.xxh3_128()
    try:
        for path in paths:
            status = path.stat()
            digest.update(os.fsencode(path.absolute()))
            if stat.S_ISREG(status.st_mode) and 0 < status.st_size <= MAX_HASHED_BYTES:
                digest.update(path.read_bytes())
                continue
            for line in _describe(str(path), set()):
                digest.update(os.fsencode(line))
    except OSError:
        return None
    return digest.hexdigest()


def _identify_entries(directory: str) -> str | None:
    """Return a hash that changes whenever a file in a directory does, ignoring subdirectories.

    The result is None if the directory cannot be read.
    """
    digest = xxhash.xxh3_128()
    try:
        for path in sorted(entry.path for entry in os.scandir(directory) if not entry.is_dir()):
            digest.update(os.fsencode("".join(_describe(path, set()))))
    except OSError, ValueError:
        return None
    return digest.hexdigest()


def _describe(path: str, ancestors: set[tuple[int, int]]) -> Iterator[str]:
    """Yield a line with the path, size and timestamps of a file, or of each file in a directory.

    The caller hashes these lines to detect changes. Symbolic links are followed.
    """
    try:
        status = os.stat(path)
    except OSError as error:  # such as a broken link, which a reader may skip
        yield f"{path} {error.errno}\n"
        return
    if not stat.S_ISDIR(status.st_mode):
        yield f"{path} {status.st_size} {status.st_mtime_ns} {status.st_ctime_ns}\n"
    elif (inode := (status.st_dev, status.st_ino)) not in ancestors:
        yield f"{path}/\n"
        for name in sorted(os.listdir(path)):
            yield from _describe(os.path.join(path, name), ancestors | {inode})


@functools.cache
def _code_version() -> str | None:
    """Return a hash of the data package's code, so that an upgrade or an edit invalidates the cache."""
    return identify_files(sorted(Path(__file__).parents[1].rglob("*.py")))


def _find(cache: Cache, key: str) -> Dataset | None:
    """Return the dataset that is cached under ``key``, or None if it is absent, stale or damaged.

    The messages that were printed when the dataset was prepared are printed again.
    """
    found = cache.recall(key)
    if found is None:
        return None
    with contextlib.suppress(DataError, ValueError, LookupError, TypeError):
        record = json.loads(found[1])
        store = BlockStore(cache, found[0])
        if any(_identify_entries(path) != old for path, old in dict(record["directories"]).items()):
            return None
        name = str(record["name"])
        notes = [str(note) for note in record["notes"]]
        size = sum(block.size for block in store.manifest.blocks)
        if store.is_complete(verify=size <= MAX_VERIFIED_BYTES):
            for note in notes:
                echo(note)
            return Dataset(name, store.manifest.data_schema, store)
    echo(f"{cache.path(found[0])}: incomplete or damaged: preparing the data again")
    return None


class _Rebuild:
    """A `Fetch` callback that restores a missing or damaged block by preparing the data again.

    Preparing the data rewrites every block in ``directory``.
    """

    def __init__(self, name: str, directory: Path, prepare: Callable[[], Dataset]) -> None:
        self._name = name
        self._directory = directory
        self._prepare = prepare
        self._lock = threading.Lock()
        self._store: BlockStore | None = None
        self._failure: DataError | None = None

    def __call__(self, digest: str) -> bytes:
        with self._lock:
            if self._store is not None:
                with contextlib.suppress(DataError):  # an earlier call may have repaired it
                    return self._store.read(digest)
            if self._failure is None:
                echo(f"{self._name}: a prepared block is missing or damaged: preparing it again")
                with suppress_echo():
                    store = self._prepare().store
                if store.digest == self._directory.name:
                    self._store = store
                    return store.read(digest)
                self._failure = DataError(
                    f"{self._name}: a block in {self._directory} is missing or damaged, and the "
                    "source has changed since it was prepared: restore it, or start a new run"
                )
            raise self._failure
