"""Implements ``--resume auto``, with which one command line both starts and resumes a run.

Slurm, Kubernetes and systemd restart a job with the command that started it. The command therefore
looks at its ``--output``, and does one of three things:

- The output has no checkpoint. The run starts from the beginning, also if an earlier attempt was killed
  before its first checkpoint.
- The output has a checkpoint. The run resumes, if the command describes the same run.
- That run has finished. The command prints its result, and changes nothing.

Only the absence of every checkpoint leads to a new run. Damaged checkpoints, files that may be
checkpoints, and an unreadable output are errors, because a new run would replace days of training
without anyone noticing.

A job is often restarted while its previous process still holds the directory's lock, for example on a
node that hangs. That ends by itself, so the command exits with the code for "try again".

Unlike ``--resume DIRECTORY``, the command takes no settings from the checkpoint. It loads them as for a
new run, and `nodes.run.driver.resume.check_fixed_keys` compares them with the checkpoint's.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Iterator
from pathlib import Path

from nodes.run.driver.resume import changed_keys
from nodes.run.locations import parse_path
from nodes.run.settings import RunSettings
from paramserver.base import echo
from paramserver.checkpoint import (
    CHECKPOINTS_DIR,
    MODEL_FILE,
    ObjectUrl,
    has_checkpoints,
    open_directory,
    refuse_remains,
)
from paramserver.errors import DirectoryInUse, NotReady, TryAgain, UserError
from paramserver.training import RESULT_FILE, Result, require_unlocked

AUTO = Path("auto")
"""The value of ``--resume`` that lets the output decide."""
DURATION_KEYS = r"train\.epochs$|early_stopping\."
"""Matches the keys that decide when a run ends. Changing one of them reopens a finished run."""


@contextlib.contextmanager
def resume_source(output: Path | None) -> Iterator[Path | None]:
    """Decide what ``--resume auto`` does: yield ``output`` if it has a checkpoint, and else None.

    Start the run inside this context. If another process locks the directory before the run does, the
    context turns that error into `TryAgain`.

    Raises:
        UserError: There is no output, or it has the remains of checkpoints.
        NotReady: The output cannot be read, or the parent of its directory is missing.
        TryAgain: Another process holds the directory's lock.
    """
    if output is None:
        raise UserError("--resume auto needs --output, the directory or URL that keeps the run")
    location = parse_path(output)
    try:
        yield output if _has_run(location) else None
    except DirectoryInUse:
        raise TryAgain(
            f"{location}: another process is still using this directory: try again once it has ended"
        ) from None


def _has_run(location: Path) -> bool:
    try:
        if not isinstance(location, ObjectUrl):
            require_unlocked(location)  # first, because its holder may still change what is there
        if has_checkpoints(location):
            return True
        refuse_remains(location, foreign=True)
        if not isinstance(location, ObjectUrl) and not location.parent.is_dir():
            raise NotReady(
                f"{location.parent}: no such directory: mount it or create it; --resume auto does "
                "not, because a run on a missing mount would start from the beginning"
            )
    except OSError as error:
        raise NotReady(f"cannot read {location}: {error.strerror}") from error
    echo(f"starting a new run: {location} has no checkpoint")
    return False


def finished_result(directory: Path, location: Path, settings: RunSettings) -> Result | None:
    """Return the saved result of a finished run, or None if it must be resumed with ``settings``.

    ``location`` is where the run is kept: that directory, or the URL from which it was downloaded. If
    the result or the model is lost, the run counts as unfinished. Resuming it writes both again.
    """
    try:
        saved = Result.from_json((directory / RESULT_FILE).read_bytes())
    except OSError, ValueError, TypeError:
        return None
    changes = changed_keys(saved.settings or {}, settings)
    if saved.status != "done" or any(re.match(DURATION_KEYS, key) for key, _, _ in changes):
        return None
    if saved.model_file is None or not open_directory(location).read(MODEL_FILE, 1):
        return None
    # The run may have been moved, or the command may run in another working directory.
    saved.output = str(location)
    saved.model_file = str(location / MODEL_FILE)
    if saved.checkpoint is not None:
        saved.checkpoint = str(location / CHECKPOINTS_DIR / Path(saved.checkpoint).name)
    return saved
