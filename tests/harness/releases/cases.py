"""The cases of which each release commits files, and its lists."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from tests.harness.releases import Results, api, runs, schemas, storage


class Case(NamedTuple):
    """What to do in a case's folder.

    Attributes:
        write: Fills the empty folder. Only the release itself does this.
        read: Reads the files in this process.
        resume: Starts processes that continue from the files.
    """

    write: Callable[[Path], None]
    read: Callable[[Path], Results] | None = None
    resume: Callable[[Path], Results] | None = None


CASES = {
    "pipeline": Case(runs.write_model, runs.read_model),
    "convolution": Case(runs.write_model, runs.read_model),
    "language": Case(runs.write_model, runs.read_model),
    "dense": Case(runs.write_run, runs.read_model, runs.resume_run),
    "asp": Case(runs.write_run, runs.read_model, partial(runs.resume_run, is_deterministic=False)),
    "solver": Case(runs.write_run, runs.read_model, runs.resume_run),
    "sparse": Case(runs.write_sparse_run, runs.read_model, runs.resume_sparse_run),
    "script": Case(runs.write_script_run, resume=runs.resume_script_run),
    "torch": Case(runs.write_script_run, resume=runs.resume_script_run),
    "search": Case(runs.write_search, resume=runs.resume_search),
    "tables": Case(storage.write_tables, resume=storage.restore_tables),
    "detached": Case(storage.write_detached_run, resume=storage.finish_detached_run),
}
LISTS = {
    "formats.txt": schemas.list_formats,
    "api.txt": api.list_api,
}
