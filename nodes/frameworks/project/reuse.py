"""Keeps the unchanged files of a working copy for the project's next run. All functions block.

The last worker that leaves a copy turns it into an ordinary entry of the cache, which may be evicted.
The next run takes that entry with an atomic rename, so two runs never share a file. It moves the files
that it needs into a new copy, which therefore has nothing else that the last script has left.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
from collections.abc import Callable
from pathlib import Path

from nodes.frameworks.project.manifest import (
    DriverPath,
    FileVersion,
    ProjectDocument,
    ProjectManifest,
)
from nodes.frameworks.project.snapshot import wait_for_tick
from nodes.frameworks.project.store import leads_through_link, starts_with
from nodes.run import NESTED_SIZE_FILE, Cache
from paramserver.base import content_hash
from paramserver.errors import BadMessage, NotReady
from paramserver.operating_system import boot_id, files_being_written

FILES = "files"
"""The directory of a cache entry that stands for ``/`` on the driver's machine."""
_RECORD = "extracted.json"


class _Record(ProjectDocument):
    """The files of a copy of the project ``root``, each with its ``st_ctime_ns``.

    Any write changes that time, and no tool can set it back. A power failure may damage a file without
    changing it, so the files are verified if the machine has had another ``boot`` since.
    """

    root: str
    boot: str | None
    files: dict[DriverPath, tuple[int, FileVersion]]


def _entry_name(root: str) -> str:
    return content_hash(os.fsencode(f"working copy {root} {socket.gethostname()}"))


def record_files(folder: Path, root: str, files: dict[str, FileVersion]) -> None:
    """Record that the cache entry ``folder`` has exactly these versions of the project's files."""
    timed = {
        path: (os.lstat(f"{folder}/{FILES}{path}").st_ctime_ns, version)
        for path, version in files.items()
    }
    record = _Record.model_construct(root=root, boot=boot_id(), files=timed)
    (folder / _RECORD).write_bytes(record.encode())
    wait_for_tick(changed_ns for changed_ns, _ in timed.values())
    (folder / NESTED_SIZE_FILE).write_text(str(sum(version.size for version in files.values())))


def keep_files(cache: Cache, name: str) -> None:
    """Delete the working copy ``name`` except for the snapshot's files, unless a worker holds it."""
    with contextlib.suppress(OSError, BadMessage, NotReady), cache.scratch() as scratch:
        old = scratch.resolve() / "old"
        kept = scratch / "kept"
        if not cache.take(name, old):
            return
        record = _Record.decode((old / _RECORD).read_bytes())
        for parent, _, names in os.walk(old / FILES):
            for file in (f"{parent}/{one}" for one in names):
                recorded = record.files.get(file.removeprefix(f"{old}/{FILES}"))
                if recorded is None or recorded[0] != os.lstat(file).st_ctime_ns:
                    os.unlink(file)
        kept.mkdir(mode=0o700)
        for part in (FILES, _RECORD, NESTED_SIZE_FILE):
            (old / part).rename(kept / part)
        cache.discard(_entry_name(record.root))
        kept.rename(cache.path(_entry_name(record.root)))
    cache.discard(name)  # a full disk has no room for the scratch directory


def reuse_files(
    cache: Cache, manifest: ProjectManifest, folder: Path, on_progress: Callable[[int], None]
) -> set[str]:
    """Move the kept files that ``manifest`` lists into the new copy ``folder``; return their paths."""
    old = folder / "previous"
    reused = set()
    with contextlib.suppress(OSError, BadMessage):
        cache.take(_entry_name(manifest.root), old)
        record = _Record.decode((old / _RECORD).read_bytes())
        is_trusted = record.boot is not None and record.boot == boot_id()
        open_files = files_being_written()  # by a process that has outlived the last script
        for path, (changed_ns, version) in record.files.items():
            source = f"{old}/{FILES}{path}"
            wanted = manifest.files.get(path)
            if wanted is None or wanted != version._replace(modified_ns=wanted.modified_ns):
                continue
            if source in open_files or leads_through_link(source) or not os.path.isfile(source):
                continue
            status = os.lstat(source)
            if (status.st_ctime_ns, status.st_size) != (changed_ns, version.size):
                continue
            if is_trusted or starts_with(source, version, on_progress):
                target = f"{folder}/{FILES}{path}"
                os.rename(source, target)
                os.utime(target, ns=(wanted.modified_ns, wanted.modified_ns))
                reused.add(path)
                on_progress(0)
    shutil.rmtree(old, ignore_errors=True)
    return reused
