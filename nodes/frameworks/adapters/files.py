"""Writes a library's output files so that a worker's death neither skips one nor leaves half of one."""

from __future__ import annotations

import contextlib
import os
import shutil
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from nodes.frameworks.loop.script import Script
from paramserver.errors import NotReady

_PREFIX = ".partial-"


def in_main_worker(script: Script, label: str, work: Callable[[], object]) -> None:
    """Call ``work`` in the main worker, and again in its successor if that worker fails meanwhile.

    All workers must call this function at the same place, which ``label`` names. They return once the
    work is done. It does not advance the random generators that they share.
    """
    is_done = False
    while True:
        if script.is_main:
            generators = script.generators.get()
            work()
            script.generators.set(generators)
            is_done = True
        if any(script.exchange(label, is_done).values()):
            return


@contextlib.contextmanager
def staged(directory: str | os.PathLike[str]) -> Iterator[Path]:
    """Yield an empty directory, whose entries are moved to ``directory`` once the block has succeeded.

    Each file or subdirectory appears there complete, and replaces any other of its name. What a killed
    worker has left behind is deleted, so only the main worker may call this function.

    Raises:
        NotReady: Another worker has become the main one, while this one was frozen.
    """
    (target := Path(directory)).mkdir(parents=True, exist_ok=True)
    for left in target.glob(f"{_PREFIX}*"):
        shutil.rmtree(left, ignore_errors=True)
    work = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=target))
    try:
        new, old = work / "new", work / "old"
        new.mkdir()
        old.mkdir()
        yield new
        if not old.exists():  # the block may have created `new` again, without its first files
            raise NotReady(f"another worker has taken over the writing of {target}")
        for entry in sorted(new.iterdir()):
            if (path := target / entry.name).is_dir():
                path.rename(old / entry.name)
            entry.replace(path)
    finally:
        shutil.rmtree(work, ignore_errors=True)


def remove(directory: str | os.PathLike[str]) -> None:
    """Delete a directory, so that no part of it stays under its name if this worker is killed."""
    with staged(Path(directory).parent) as new:
        Path(directory).rename(new.with_name("removed"))
