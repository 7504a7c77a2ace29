"""The cases of which each release commits files."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.harness.releases import Results, runs, stopped, storage


class Case(NamedTuple):
    """What to do in a case's folder.

    Attributes:
        write: Fills the empty folder. Only the release itself does this, so it is None for a feature
            or a layout that today's code lacks.
        read: Reads the files in this process.
        resume: Starts processes that continue from the files.
    """

    write: Callable[[Path], None] | None
    read: Callable[[Path], Results] | None = None
    resume: Callable[[Path], Results] | None = None


CASES = {
    "pipeline": Case(runs.write_model, runs.read_model),
    "convolution": Case(runs.write_model, runs.read_model),
    "language": Case(runs.write_model, runs.read_model),
    "dense": Case(runs.write_run, runs.read_model, runs.resume_run),
    "asp": Case(runs.write_run, runs.read_model, partial(runs.resume_run, is_deterministic=False)),
    "hogwild": Case(runs.write_run, runs.read_model, runs.resume_run),
    "schedule": Case(None, runs.read_model, runs.resume_without_learning),
    "average": Case(None, runs.read_model, runs.resume_without_learning),
    "downpour": Case(None, runs.read_model, runs.resume_without_learning),
    "diloco": Case(None, runs.read_model, runs.resume_without_learning),
    "follow": Case(None),
    "solver": Case(runs.write_run, runs.read_model, runs.resume_run),
    "sparse": Case(runs.write_sparse_run, runs.read_model, runs.resume_sparse_run),
    "script": Case(runs.write_script_run, resume=runs.resume_script_run),
    "torch": Case(runs.write_script_run, resume=runs.resume_script_run),
    "stopped": Case(
        lambda home: stopped.write_stopped_script(home, "--microbatches=2"),
        resume=stopped.resume_stopped_script,
    ),
    "local": Case(
        lambda home: stopped.write_stopped_script(home, "--local-steps=2"),
        resume=partial(stopped.resume_stopped_script, is_deterministic=False),
    ),
    "ssh": Case(storage.write_ssh_record),
    "search": Case(runs.write_search, resume=runs.resume_search),
    "tables": Case(storage.write_tables, resume=storage.restore_tables),
    "tensors": Case(storage.write_tensors, resume=storage.restore_tensors),
    "detached": Case(storage.write_detached_run, resume=storage.finish_detached_run),
}
NEED_TORCH = ("torch", "stopped", "local")
