"""The best model of a run across its attempts: the file has to be the one that the scheduler means.

Best weights are written when a validation finds them, checkpoints now and then: after a crash the file
may be newer than the checkpoint. So each checkpoint holds the best model of its moment, as a link. That
model may be replaced while the checkpoint is made: until then it has a second name, `BEFORE`.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path

from nodes.models.file import BEST_FILE, read_validation
from paramserver.base.files import write_atomic
from paramserver.base.wording import echo
from paramserver.checkpoint.files import Checkpoint

BEFORE = f".{BEST_FILE}"
"""The second name of the best model while a checkpoint is made."""


def hold_best(folder: Path, wanted: object = None) -> None:
    """Keep the best model of a run's folder until a checkpoint is made, if it is the ``wanted`` one.

    Raises:
        NotReady: as `link`.
        OSError: the folder cannot be written to.
    """
    found = [read_validation(folder / name) for name in (BEFORE, BEST_FILE)]
    if wanted is not None and (found[0] == wanted or found[1] != wanted):
        return
    (folder / BEFORE).unlink(missing_ok=True)
    link(folder / BEST_FILE, folder / BEFORE)


def link_best(wanted: object, folder: Path, place: Path) -> None:
    """Make ``place`` the best model that a checkpoint names: the folder's, or that of a moment ago."""
    for model in (folder / BEST_FILE, folder / BEFORE):
        if wanted is not None and read_validation(model) == wanted:
            link(model, place)
            return


def link(model: Path, place: Path) -> None:
    """Make ``place`` a second name of a model's file, or else a copy; nothing if there is no file.

    Raises:
        NotReady: as `write_atomic`.
    """
    with contextlib.suppress(FileNotFoundError):
        try:
            os.link(model, place)
        except FileNotFoundError:
            raise
        except OSError:  # a file system without links
            write_atomic(place, model.read_bytes())


def bring_best(checkpoint: Checkpoint, own: Path, folder: Path) -> None:
    """Make ``folder`` hold the best model that a checkpoint names, and no other.

    ``own`` is the folder of the checkpoint's run. A model of an attempt that is given up is renamed.
    """
    wanted, place = checkpoint.run["early_stopping"]["best"], folder / BEST_FILE
    there = read_validation(place)
    if wanted is not None and there == wanted:
        return
    if place.exists():
        epoch = f"epoch-{there['epoch']}" if there is not None else "unknown"
        aside = folder / f"best-{epoch}.safetensors"
        place.rename(aside)
        echo(f"{place} is of an attempt that was given up: renamed to {aside.name}")
    for model in (own / BEST_FILE, checkpoint.directory / BEST_FILE):
        if wanted is not None and read_validation(model) == wanted:
            link(model, place)
            return
