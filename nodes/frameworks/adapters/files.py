"""Writes a library's output files so that a worker's death neither skips one nor leaves half of one."""

from __future__ import annotations

import contextlib
import hashlib
import io
import logging
import os
import shutil
import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path

import xxhash

from nodes.frameworks.loop.script import Script
from paramserver.base import keep_access
from paramserver.errors import NotReady

log = logging.getLogger(__name__)

_PREFIX = ".partial-"
PIECE_BYTES = 16 << 20
"""The most bytes of a file in one collective."""


def in_main_worker(script: Script, label: str, work: Callable[[], object]) -> None:
    """Call ``work`` in the main worker, and again in its replacement if that worker fails meanwhile.

    All workers must call this function at the same place, which ``label`` names. They return once the
    work is done. While there is no main worker, the oldest one does it. The work does not advance the
    random generators that they share.
    """

    def produce() -> bytes:
        generators = script.generators.get()
        work()
        script.generators.set(generators)
        return b""

    script.main.from_main(label, produce)
    script.main.note_library_code()  # the files may still be lost with their host


def continue_directories(script: Script, attributes: Mapping[str, tuple[object, str]]) -> bool:
    """Make a library write to the directories of the run's first main worker.

    A directory's name often contains the time at which the process has started, so each new main worker
    would begin another one. A directory that the command line names stays as it is, so that a resumed
    run can be given a new one. All workers must call this function right after a ``prepare``.

    Args:
        script: The script.
        attributes: The object and the attribute that hold each directory, by a name for messages.

    Returns:
        True if an attribute has changed.
    """
    values = {key: getattr(owner, name, None) for key, (owner, name) in attributes.items()}
    own = {key: str(value) for key, value in values.items() if isinstance(value, str | Path)}
    first = script.first_directories(own)
    arguments = {os.path.abspath(argument.rpartition("=")[2]) for argument in sys.argv[1:]}
    has_changed = False
    for key, directory in own.items():
        if first.get(key, directory) == directory or os.path.abspath(directory) in arguments:
            continue
        owner, name = attributes[key]
        setattr(owner, name, Path(first[key]) if isinstance(values[key], Path) else first[key])
        has_changed = True
        if script.is_main:
            log.warning("%s stays %s, with which the run has begun", key, first[key])
    return has_changed


def copy_to_all_hosts(script: Script, path: Path) -> None:
    """Give a file to the workers that share no file system with the one that wrote it.

    All workers must call this function at the same place. They get the main worker's file, or else that
    of the oldest worker that has one. If that worker fails meanwhile, they get none.
    """
    label = f"the copying of {path.name}"
    token = os.urandom(8)
    with path.open("rb") if path.is_file() else io.BytesIO() as file:
        own = hashlib.file_digest(file, xxhash.xxh3_128).digest(), file.seek(0, os.SEEK_END)
        workers = script.exchange(label, (script.is_main, token, own)).values()
        notes = [note[1:] for note in sorted(workers, key=lambda note: not note[0])]
        source, wanted = next((note for note in notes if note[1][1]), (token, own))
        if all(found == wanted for _, found in notes):
            return
        file.seek(0)
        partial = path.with_name(f"{_PREFIX}{token.hex()}")
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(os.devnull if own == wanted else partial, "wb") as copy:
            for _ in range(0, wanted[1], PIECE_BYTES):
                piece = file.read(PIECE_BYTES) if source == token else b""
                copy.write(b"".join(script.exchange(label, piece).values()))
    if own != wanted and partial.stat().st_size == wanted[1]:
        keep_access(partial, path)
        partial.replace(path)
    partial.unlink(missing_ok=True)


@contextlib.contextmanager
def staged(directory: str | os.PathLike[str], *, updated: Iterable[str] = ()) -> Iterator[Path]:
    """Yield a new directory, whose entries are moved to ``directory`` once the block has succeeded.

    Each file or subdirectory appears there complete, and replaces any other of its name. What a killed
    worker has left behind is deleted, so only the main worker may call this function.

    Args:
        directory: Where the entries appear.
        updated: The names of the files to which the block adds. It gets copies of them.

    Raises:
        NotReady: Another worker has become the main one, while this one was frozen.
    """
    target = Path(directory)
    target.mkdir(parents=True, exist_ok=True)
    for left in target.glob(_PREFIX + 16 * "[0-9a-f]"):
        shutil.rmtree(left, ignore_errors=True)
    work = target / f"{_PREFIX}{os.urandom(8).hex()}"
    work.mkdir(mode=0o700)
    try:
        new = work / "new"
        old = work / "old"
        new.mkdir()
        old.mkdir()
        for name in updated:
            if (target / name).exists():
                shutil.copy(target / name, new)
        yield new
        if not old.exists():  # the block may have created `new` again, without its first files
            raise NotReady(f"another worker has taken over the writing of {target}")
        for entry in sorted(new.iterdir()):
            path = target / entry.name
            keep_access(entry, path)
            if path.is_dir():
                path.rename(old / entry.name)
            entry.replace(path)
    finally:
        shutil.rmtree(work, ignore_errors=True)


def remove(directory: str | os.PathLike[str]) -> None:
    """Delete a directory, so that no part of it stays under its name if this worker is killed."""
    with staged(Path(directory).parent) as new:
        Path(directory).rename(new.with_name("removed"))
