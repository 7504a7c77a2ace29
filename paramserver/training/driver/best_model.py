"""Keep a run's best-model file consistent with its checkpoints.

The best model is written after each validation that improves, and checkpoints only periodically, so
after a crash the file may be newer than the checkpoint. Each checkpoint therefore includes the best
model as of its snapshot. Several validations may replace that model before the driver learns which one
the snapshot names, so each is pinned under a second name until then.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import shutil
from pathlib import Path

from paramserver.base import echo, open_atomic
from paramserver.checkpoint import BEST_FILE, Checkpoint, digest_of, read_json_metadata
from paramserver.errors import BadCheckpoint

log = logging.getLogger(__name__)

PINNED_PREFIX = ".pinned-best-"
VALIDATION_KEY = "validation"
"""The metadata key under which a best-model file stores its validation result as JSON."""


def read_validation(path: Path) -> dict[str, object] | None:
    """Return the validation result stored in a model file; None if it has none or is unreadable."""
    result = read_json_metadata(path, VALIDATION_KEY)
    return result if isinstance(result.get("epoch"), int) else None


def pin_best(directory: Path, number: int) -> None:
    """Keep the run's current best model available, even if a better one replaces its file.

    The model is hard-linked under a name that contains ``number``, until `unpin_all` is called.

    Raises:
        NotReady: The file had to be copied, and the copy failed.
        OSError: The directory is not writable.
    """
    link(directory / BEST_FILE, directory / f"{PINNED_PREFIX}{number}")


def unpin_all(directory: Path) -> None:
    """Delete the pinned models in a run's directory, also those that a crashed driver has left."""
    with contextlib.suppress(OSError):  # the next checkpoint tries again
        for model in directory.glob(f"{PINNED_PREFIX}*"):
            model.unlink()


def link_best(validation: object, directory: Path, target: Path) -> None:
    """Find the saved best model whose validation result is ``validation``, and link ``target`` to it.

    The models that `pin_best` has kept in ``directory`` are searched first, because the current best
    model may be replaced at any moment. Nothing happens if no model matches.
    """
    for model in (*sorted(directory.glob(f"{PINNED_PREFIX}*")), directory / BEST_FILE):
        if validation is not None and read_validation(model) == validation:
            link(model, target)
            return


def link(source: Path, target: Path) -> None:
    """Hard-link ``target`` to ``source``, or copy it; do nothing if ``source`` does not exist.

    An existing ``target`` is replaced by a copy, atomically.

    Raises:
        NotReady: The copy failed.
    """
    with contextlib.suppress(FileNotFoundError):
        try:
            os.link(source, target)
        except FileNotFoundError:
            raise
        except OSError:  # the target exists, or the file system has no hard links
            with source.open("rb") as original, open_atomic(target) as copy:
                shutil.copyfileobj(original, copy)


def restore_best(checkpoint: Checkpoint, directory: Path) -> None:
    """Put the best model as of a checkpoint into ``directory``.

    A best model that is damaged, or that an abandoned attempt has left, is renamed rather than deleted.
    """
    validation = checkpoint.run["early_stopping"]["best"]
    target = directory / BEST_FILE
    digest = checkpoint.manifest.opaque.get(BEST_FILE)

    def matches(model: Path) -> bool:
        is_same = validation is not None and read_validation(model) == validation
        return is_same and (digest is None or digest == digest_of(model))

    if matches(target):
        return
    set_best_aside(directory)
    if matches(checkpoint.home / BEST_FILE):
        link(checkpoint.home / BEST_FILE, target)
    if not target.exists() and BEST_FILE in checkpoint.manifest.opaque:
        try:
            checkpoint.fetch(BEST_FILE, target)
        except BadCheckpoint as error:
            log.warning("%s: the run has no best model until its validation loss improves", error)


def set_best_aside(directory: Path) -> None:
    """Rename the best model's file in ``directory``, so that a new attempt does not use it."""
    path = directory / BEST_FILE
    if path.exists():
        found = read_validation(path)
        epoch = f"epoch-{found['epoch']}" if found is not None else "unknown"
        renamed = set_aside(path, f"best-{epoch}", path.suffix)
        echo(f"{path} is damaged or belongs to an abandoned attempt: renamed to {renamed.name}")


def set_aside(path: Path, stem: str, suffix: str = "") -> Path:
    """Rename a file or a folder in its directory, and return its new path. Nothing is replaced.

    The new name is ``stem`` and ``suffix``, with a number between them if that name is taken.
    """
    names = (f"{stem}{f'.{number}' if number else ''}{suffix}" for number in itertools.count())
    return path.rename(next(p for p in map(path.with_name, names) if not os.path.lexists(p)))
