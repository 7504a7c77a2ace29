"""A checkpoint in an object store: independent parts, and a manifest that is written after them.

    parts/FILE.OFFSET    a byte range of one of the checkpoint's files
    manifest.json        the size and BLAKE3 hash of each file's parts

Parts may have any size and any writer, so that shards could each write their own ranges. Unlike those
of a multipart upload, they can be listed and deleted after a crash.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import threading
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path
from typing import BinaryIO, Literal, TypeVar

from blake3 import blake3
from pydantic import PositiveInt, ValidationError

from paramserver.base import content_hash, echo
from paramserver.checkpoint.runs.files import CHECKPOINTS_DIR, MANIFEST, Checkpoint, load
from paramserver.checkpoint.runs.remote.index import Name
from paramserver.checkpoint.storage.bucket import Bucket
from paramserver.checkpoint.storage.urls import ObjectUrl
from paramserver.config import FrozenModel
from paramserver.errors import BadCheckpoint, NotReady

T = TypeVar("T")

PART_BYTES = 8 << 20
MAX_TRANSFERS = 4

OnProgress = Callable[[int], None]
"""Called with the number of bytes that were just transferred, by one thread at a time."""


class PartEntry(FrozenModel):
    """The size and the hash of one of the consecutive parts in which a file is uploaded."""

    bytes: PositiveInt
    blake3: str


class _Manifest(FrozenModel):
    format: Literal["paramserver-parts/1"] = "paramserver-parts/1"
    files: dict[Name, list[PartEntry]]


def local_name(folder: str) -> str:
    """Return the name of a checkpoint's directory, given its folder ``NAME.DRIVER`` in the store."""
    return folder.rpartition(".")[0] or folder


def run_url(url: ObjectUrl) -> ObjectUrl:
    """Return the URL of a run, given either that URL or the URL of one of the run's checkpoints."""
    is_checkpoint = url.parent.name == CHECKPOINTS_DIR and re.search(r"\.[0-9a-f]{16}$", url.name)
    return url.parent.parent if is_checkpoint else url


def upload(
    bucket: Bucket,
    url: ObjectUrl,
    files: Mapping[str, BinaryIO],
    done: dict[tuple[str, int], PartEntry],
    on_progress: OnProgress,
    transfers: int,
) -> None:
    """Write the parts of a checkpoint's open ``files`` under ``url``, and then its manifest.

    Args:
        bucket: The bucket of ``url``.
        url: The checkpoint's folder.
        files: Its files by name.
        done: The parts that are already there, by file and offset; updated for a later retry.
        on_progress: Called after each part.
        transfers: The number of parts in flight, and in memory.
    """
    offsets = {
        name: range(0, os.fstat(file.fileno()).st_size, PART_BYTES) for name, file in files.items()
    }
    reporting = threading.Lock()

    def send(part: tuple[str, int]) -> None:
        content = os.pread(files[part[0]].fileno(), PART_BYTES, part[1])
        bucket.write(_part_key(url, *part), content)
        done[part] = PartEntry(bytes=len(content), blake3=content_hash(content))
        with reporting:
            on_progress(len(content))

    wanted = [(name, offset) for name in files for offset in offsets[name]]
    _in_parallel(send, [part for part in wanted if part not in done], transfers)
    parts = {name: [done[name, offset] for offset in offsets[name]] for name in files}
    bucket.write((url / MANIFEST).key, _Manifest(files=parts).model_dump_json().encode())


def download(
    bucket: Bucket,
    url: ObjectUrl,
    directory: Path,
    on_progress: OnProgress,
    only: str | None = None,
) -> None:
    """Write the files of the checkpoint at ``url``, or ``only`` one, into an existing directory.

    Raises:
        BadCheckpoint: The checkpoint is incomplete or corrupt.
        NotReady: The store is unreachable, or the disk is full.
    """
    document = bucket.read_document((url / MANIFEST).key)
    if document is None:
        raise BadCheckpoint(f"checkpoint {url}: {MANIFEST} is missing")
    try:
        files = _Manifest.model_validate_json(document.content).files
    except ValidationError:
        raise BadCheckpoint(f"checkpoint {url}: {MANIFEST} is corrupt") from None
    if only is not None and only not in files:
        raise BadCheckpoint(f"checkpoint {url} has no {only}")
    reporting = threading.Lock()

    def receive(job: tuple[str, int, PartEntry]) -> None:
        name, offset, part = job
        key, digest = _part_key(url, name, offset), blake3()
        with (directory / name).open("r+b") as file, contextlib.suppress(FileNotFoundError):
            file.seek(offset)
            for piece in bucket.read(key):
                digest.update(piece)
                if file.tell() + len(piece) > offset + part.bytes:
                    break
                file.write(piece)
                with reporting:
                    on_progress(len(piece))
        if digest.hexdigest() != part.blake3:
            raise BadCheckpoint(f"checkpoint {url}: {name} is corrupt or missing at byte {offset}")

    try:
        jobs = []
        for name in files if only is None else [only]:
            (directory / name).write_bytes(b"")
            offset = 0
            for part in files[name]:
                jobs.append((name, offset, part))
                offset += part.bytes
        _in_parallel(receive, jobs, MAX_TRANSFERS)
    except OSError as error:
        raise NotReady(f"cannot download {url} to {directory}: {error.strerror}") from None


def download_latest(
    bucket: Bucket, candidates: list[ObjectUrl], run: Path, on_progress: OnProgress
) -> tuple[ObjectUrl, Checkpoint]:
    """Download the first valid one of several checkpoints into the run directory ``run``.

    An outage is an error, never a reason to go back to an older checkpoint.

    Raises:
        BadCheckpoint: All are corrupt.
        NotReady: The store is unreachable, or the disk is full.
    """
    for url in candidates:
        final = run / CHECKPOINTS_DIR / local_name(url.name)
        partial = final.with_name(f".{final.name}.part")
        try:
            partial.mkdir(parents=True, exist_ok=True)
            download(bucket, url, partial, on_progress)
            return url, load(partial.rename(final))
        except BadCheckpoint as error:
            shutil.rmtree(final, ignore_errors=True)
            message = str(error).replace(str(final), str(url))
            if len(candidates) == 1:
                raise BadCheckpoint(message) from None
            echo(f"{message}; trying the previous checkpoint")
        except OSError as error:
            raise NotReady(f"cannot download {url} to {final}: {error.strerror}") from None
        finally:
            shutil.rmtree(partial, ignore_errors=True)
    raise BadCheckpoint(f"{candidates[0].parent}: all {len(candidates)} checkpoints are corrupt")


def _part_key(url: ObjectUrl, name: str, offset: int) -> str:
    return (url / "parts" / f"{name}.{offset:015d}").key


def _in_parallel(function: Callable[[T], None], items: Iterable[T], threads: int) -> None:
    """Call ``function`` for each item on several threads, and stop once a call fails.

    This does not use an executor, whose threads would keep the process from exiting while a request is
    stalled.
    """
    remaining, errors = iter(list(items)), list[BaseException]()

    def work() -> None:
        try:
            while not errors and (item := next(remaining, None)) is not None:
                function(item)
        except Exception as error:
            errors.append(error)

    workers = [threading.Thread(target=work, name="transfer", daemon=True) for _ in range(threads)]
    try:
        for worker in workers:
            worker.start()
        for worker in workers:
            worker.join()
    except BaseException as interrupt:
        errors.append(interrupt)
        raise
    if errors:
        raise errors[0]
