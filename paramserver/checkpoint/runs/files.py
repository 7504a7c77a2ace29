"""The on-disk format of checkpoints: written atomically, verified on reading, and rotated.

A checkpoint is a directory named after the run, attempt and step (server updates in SSP and ASP):

    manifest.json        format, step, time, the run's specification and recipe, the run's state, the
                         (update count, step) of each slice, and the size and checksum of each file
    state.safetensors    the optimizer state: float32 [size] tensors ``state.0``, ``state.1``, …
    model.safetensors    the weights, as a model file (`nodes.builtin.models.file`)

The last two also have the run's rows, if any: see `paramserver.checkpoint.runs.row_state`.

If the shards wrote the slices to ``cluster.storage``, its name ends in ``.stored``, and the manifest
lists their files. In place of the two above, it then has only:

    model.json           what the task needs from a model file to resume, apart from the weights

A checkpoint is either complete or absent; `PartialCheckpoint.commit` explains how.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import re
import shutil
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import numpy.typing as npt
import xxhash
from pydantic import ValidationError, model_validator
from safetensors import SafetensorError, safe_open
from safetensors.numpy import save_file

from paramserver.base import Floats, open_file, regular_file_size
from paramserver.checkpoint.messages import SliceFile
from paramserver.checkpoint.runs.row_state import saved_rows
from paramserver.checkpoint.runs.row_transfer import RowSource
from paramserver.checkpoint.runs.snapshots import TableState
from paramserver.checkpoint.tensors import MappedTensors
from paramserver.cluster.messages import Folder
from paramserver.config import MAX_ATTEMPTS, FrozenModel, RunSpec, TableSpec
from paramserver.errors import BadCheckpoint, NotReady
from paramserver.rpc import Count
from paramserver.scheduler import SavedProgress
from paramserver_kernels.optimizer import state_count

FORMAT = "paramserver-checkpoint/5"
MANIFEST = "manifest.json"
STATE_FILE = "state.safetensors"
MODEL_FILE = "model.safetensors"
MODEL_INFO_FILE = "model.json"
STORED_SUFFIX = ".stored"
CHECKPOINTS_DIR = "checkpoints"
MAX_MANIFEST_BYTES = 32 << 20
WRITE_ERRORS = OSError, SafetensorError, ValueError, NotReady
_NAME = re.compile(r"[^.].*-([0-9]{1,10})-([0-9]{9,18})(?:\.stored)?")


class _File(FrozenModel):
    bytes: Count
    xxh3: str


class StoredSlices(FrozenModel):
    """A snapshot of a run's table in ``cluster.storage``; see `paramserver.checkpoint.tables.runs`.

    Attributes:
        checkpoint: The folder of its files.
        slices: The file of each slice.
    """

    checkpoint: Folder
    slices: tuple[SliceFile, ...]

    @property
    def versions(self) -> npt.NDArray[np.int64]:
        """The (update count, step) of each slice, int64 [slices, 2]."""
        return np.array([(file.updates, file.step) for file in self.slices], np.int64)

    @property
    def updates(self) -> int:
        """The highest update count of any slice."""
        return max(file.updates for file in self.slices)


class _Manifest(FrozenModel):
    format: str
    step: Count
    written: float
    spec: RunSpec
    run: SavedProgress
    versions: list[tuple[Count, Count]]
    files: dict[str, _File]
    stored: StoredSlices | None = None

    @model_validator(mode="after")
    def _check(self) -> _Manifest:
        if set(self.files) != set(_file_names(stored=self.stored is not None)):
            raise ValueError(f"unexpected list of files: {', '.join(self.files) or 'none'}")
        slices = self.spec.table.slices
        if len(self.versions) != slices:
            raise ValueError(f"{len(self.versions)} slices instead of {slices}")
        if self.stored and [(one.updates, one.step) for one in self.stored.slices] != self.versions:
            raise ValueError("the stored slices do not match their versions")
        consistency = self.spec.table.consistency
        if (consistency, self.spec.examples) != (self.run.consistency, self.run.examples_per_epoch):
            raise ValueError("the run's state does not match its specification")
        steps = {step for _, step in self.versions}
        if self.step != self.run.updates or (consistency == "bsp" and steps != {self.step}):
            raise ValueError("the run and its slices are not at the same step")
        return self


def _file_names(*, stored: bool) -> tuple[str, ...]:
    return (MODEL_INFO_FILE,) if stored else (STATE_FILE, MODEL_FILE)


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A checkpoint whose files `load` has verified against their checksums.

    Attributes:
        directory: The checkpoint's directory.
        spec: The run's specification.
        step: The BSP step, or the number of server updates in SSP and ASP.
        written: When it was written, in seconds since the Unix epoch.
        run: The scheduler's state, from `paramserver.scheduler.machine.run.Run.progress`.
        versions: The (update count, step) of each slice, int64 [slices, 2].
        stored: Set if the weights and the optimizer state are in a cluster's storage, not here.
    """

    directory: Path
    spec: RunSpec
    step: int
    written: float
    run: Mapping[str, Any]
    versions: npt.NDArray[np.int64]
    stored: StoredSlices | None = None

    def states(self) -> tuple[Floats, ...]:
        """Read the optimizer's state arrays, float32 [size] each.

        Raises:
            BadCheckpoint: The tensors do not match the run's table and optimizer.
        """
        names = _check_tensors(self.directory, self.spec.table)
        with safe_open(self.directory / STATE_FILE, "numpy") as file:
            return tuple(file.get_tensor(name) for name in names)

    def rows(self) -> list[RowSource]:
        """Memory-map the checkpoint's sparse tables, and return one reader per row store.

        The readers keep working if the checkpoint is deleted.

        Raises:
            BadCheckpoint: The tensors do not match the run's sparse tables.
        """
        return saved_rows(self.spec.table, self.directory / MODEL_FILE, self.directory / STATE_FILE)


def checkpoint_name(run: str, attempt: int, step: int, *, stored: bool) -> str:
    """Return the name of a checkpoint's directory.

    ``stored`` is True if the checkpoint's slices are in ``cluster.storage`` instead of in the
    directory.
    """
    return f"{run}-{attempt}-{step:09d}{STORED_SUFFIX if stored else ''}"


def step_of(run: Mapping[str, Any]) -> int:
    """Return the step number for a checkpoint, given the scheduler's saved state ``run``."""
    return int(run["step"] if run["consistency"] == "bsp" else run["steps"])


def write(
    parent: Path,
    spec: RunSpec,
    run: Mapping[str, Any],
    table: TableState | StoredSlices,
    write_model: Callable[[Path], None],
    *,
    keep: int,
) -> Path:
    """Write a checkpoint atomically, and delete all but the newest ``keep``.

    If the disk is full, older checkpoints are deleted to make room, but never the newest one.

    Args:
        parent: The directory that holds the run's checkpoints.
        spec: The run. Its attempt must be newer than other attempts in ``parent``; see `next_attempt`.
        run: A snapshot of the scheduler's state.
        table: A snapshot of the weights and the optimizer state.
        write_model: Writes the model file to the given path; for stored slices, `MODEL_INFO_FILE`.
        keep: The number of checkpoints to keep.

    Returns:
        The checkpoint's directory.

    Raises:
        NotReady: The disk is full, or ``parent`` is not writable; the newest checkpoint is kept.
    """
    partial = PartialCheckpoint(parent, spec, run, table)
    while True:
        try:
            if partial.begin(write_model):
                partial.commit(keep)
            return partial.final
        except WRITE_ERRORS as error:
            partial.make_room(error)


class PartialCheckpoint:
    """Performs the stages of `write` one by one, so that a caller can add rows to the files in between.

    All methods block. `begin` and `commit` raise one of `WRITE_ERRORS` if they fail.

    Attributes:
        directory: Where the files are until `commit`.
        final: The checkpoint's directory.
    """

    def __init__(
        self, parent: Path, spec: RunSpec, run: Mapping[str, Any], table: TableState | StoredSlices
    ) -> None:
        self._parent, self._spec, self._run, self._table = parent, spec, run, table
        self._step, stored = step_of(run), isinstance(table, StoredSlices)
        self.final = parent / checkpoint_name(spec.name, spec.attempt, self._step, stored=stored)
        self.directory = parent / f".{self.final.name}.part"

    def begin(self, write_model: Callable[[Path], None]) -> bool:
        """Start the checkpoint by writing its dense tensors; return False if it exists already."""
        self._parent.mkdir(parents=True, exist_ok=True)
        _remove_partial(self._parent)
        if self.final.exists():
            return False  # written by this attempt, with no training since
        self.directory.mkdir()
        if isinstance(self._table, StoredSlices):
            write_model(self.directory / MODEL_INFO_FILE)
            return True
        save_file(
            {f"state.{index}": values for index, values in enumerate(self._table.states)},
            self.directory / STATE_FILE,
        )
        write_model(self.directory / MODEL_FILE)
        return True

    def commit(self, keep: int) -> None:
        """Complete the checkpoint, and delete all but the newest ``keep``.

        The invariant is that a checkpoint is either complete or absent, even after a power failure.
        Otherwise a run could resume from half a checkpoint, or delete a good checkpoint in favor of a
        broken one. The files are therefore written into a hidden directory, which readers ignore. They
        are flushed to the disk, and only then does one atomic rename give the directory its final name.
        Older checkpoints are rotated out only after the rename has been flushed too.

        For example, run ``mnist`` has the checkpoint ``mnist-1-000000100``, and writes that of step 200
        into ``.mnist-1-000000200.part``. If the machine crashes before the rename, the run resumes from
        step 100, and the next `begin` deletes the leftover. If it crashes after the rename, all files
        of step 200 are on the disk.
        """
        partial = self.directory
        manifest = {
            "format": FORMAT,
            "step": self._step,
            "written": time.time(),
            "spec": self._spec.model_dump(mode="json"),
            "run": dict(self._run),
            "versions": self._table.versions.tolist(),
            "files": {
                name: {"bytes": regular_file_size(partial / name), "xxh3": _digest(partial / name)}
                for name in _file_names(stored=isinstance(self._table, StoredSlices))
            },
        }
        if isinstance(self._table, StoredSlices):
            manifest["stored"] = self._table.model_dump(mode="json")
        text = json.dumps({**manifest, "checksum": _checksum(manifest)}, allow_nan=False)
        (partial / MANIFEST).write_text(text + "\n", encoding="utf-8")
        for path in (*partial.iterdir(), partial):
            _fsync(path)
        partial.rename(self.final)
        _fsync(self._parent)
        with contextlib.suppress(OSError):
            for old in list_checkpoints(self._parent)[keep:]:
                if old != self.final:
                    shutil.rmtree(old, ignore_errors=True)

    def discard(self) -> None:
        """Delete the incomplete files."""
        shutil.rmtree(self.directory, ignore_errors=True)

    def make_room(self, error: Exception) -> None:
        """Prepare to retry a failed write, by deleting the incomplete files and an old checkpoint.

        The old checkpoint is deleted only if the disk is full. Raises `NotReady`, caused by ``error``,
        if no checkpoint was deleted, because a retry would then not help.
        """
        self.discard()
        if not _free_space(self._parent):
            reason = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
            raise NotReady(f"cannot write the checkpoint {self.final}: {reason}") from error


def _free_space(parent: Path) -> bool:
    """Delete the oldest checkpoint if the disk has no room for another, and return True if so.

    The newest checkpoint is never deleted.
    """
    with contextlib.suppress(OSError, ValueError):  # there may be no checkpoint yet
        newest, *older = list_checkpoints(parent)
        size = sum(path.stat().st_size for path in newest.iterdir())
        if older and shutil.disk_usage(parent).free < size:
            shutil.rmtree(older[-1])
            return True
    return False


def next_attempt(parent: Path, checkpoint: Checkpoint) -> int:
    """Return the attempt number for a run that resumes from ``checkpoint`` and writes to ``parent``.

    It is higher than that of every checkpoint in ``parent``, so that the new checkpoints sort as
    newest.
    """
    with contextlib.suppress(OSError):
        attempts = [attempt_and_step(directory)[0] for directory in list_checkpoints(parent)]
        return max(checkpoint.spec.attempt, *attempts, 0) + 1
    return checkpoint.spec.attempt + 1


def load(directory: Path) -> Checkpoint:
    """Read the checkpoint in ``directory``, and verify all its files.

    Raises:
        BadCheckpoint: A file is missing, corrupt or does not match the table, or the format is
            unsupported.
    """
    manifest = _read_manifest(directory)
    for name, expected in manifest.files.items():
        try:
            size = regular_file_size(directory / name)
            digest = _digest(directory / name) if size == expected.bytes else "not read"
        except OSError as error:
            raise BadCheckpoint(
                f"checkpoint {directory}: cannot read {name}: {error.strerror or error}"
            ) from error
        if digest != expected.xxh3:
            raise BadCheckpoint(
                f"checkpoint {directory}: {name} is corrupt ({size} bytes, checksum {digest}; it was "
                f"written with {expected.bytes}, {expected.xxh3})"
            )
    if manifest.stored is None:
        _check_tensors(directory, manifest.spec.table)
    checkpoint = Checkpoint(
        directory,
        manifest.spec,
        manifest.step,
        manifest.written,
        manifest.run.to_dict(),
        np.array(manifest.versions, np.int64),
        manifest.stored,
    )
    if manifest.stored is None:
        checkpoint.rows()
    return checkpoint


def load_latest(path: Path, warn: Callable[[str], None], since: int = 0) -> Checkpoint:
    """Read the newest valid checkpoint, skipping corrupt ones.

    Args:
        path: A run's directory, its checkpoints directory, or a single checkpoint.
        warn: Called with a message for each corrupt checkpoint that is skipped.
        since: Ignore the checkpoints of earlier attempts than this.

    Returns:
        The checkpoint.

    Raises:
        BadCheckpoint: There is no checkpoint, or all are corrupt.
    """
    if (path / MANIFEST).exists():
        return load(path)
    if not path.exists():
        raise BadCheckpoint(f"{path}: no such directory")
    parent = path / CHECKPOINTS_DIR if (path / CHECKPOINTS_DIR).is_dir() else path
    checkpoints = list_checkpoints(parent, since)
    if not checkpoints:
        raise BadCheckpoint(
            f"{path} contains no checkpoint: pass the directory of a run with checkpoints (see "
            "checkpoint.every), or of a checkpoint"
        )
    if len(checkpoints) == 1:
        return load(checkpoints[0])
    for directory in checkpoints:
        try:
            return load(directory)
        except BadCheckpoint as error:
            warn(f"{error}; trying the previous checkpoint")
    raise BadCheckpoint(f"{path}: all {len(checkpoints)} checkpoints are corrupt")


def _read_manifest(directory: Path) -> _Manifest:
    """Read and validate a manifest. It is untrusted even if its checksum matches."""
    try:
        with open_file(directory / MANIFEST) as file:
            text = file.read(MAX_MANIFEST_BYTES)
        document = json.loads(text)
        checksum = document.pop("checksum", None)
        intact = _checksum(document) == checksum
    except OSError as error:
        raise BadCheckpoint(
            f"checkpoint {directory}: cannot read {MANIFEST}: {error.strerror}"
        ) from error
    except (ValueError, RecursionError, AttributeError, TypeError) as error:
        raise BadCheckpoint(f"checkpoint {directory}: {MANIFEST} is corrupt: {error}") from error
    if (version := document.get("format")) != FORMAT:
        raise BadCheckpoint(
            f"checkpoint {directory} has format {version!r}, but this version reads {FORMAT!r}: "
            "resume with the version of paramserver that wrote it"
        )
    if not intact:
        raise BadCheckpoint(f"checkpoint {directory}: {MANIFEST} is corrupt: checksum mismatch")
    try:
        # Validate as JSON: pydantic then limits the depth, and rejects strings for numbers.
        return _Manifest.model_validate_json(json.dumps(document), strict=True)
    except ValidationError as error:
        detail = error.errors(include_url=False)[0]
        where = "".join(f"{part}: " for part in detail["loc"][:3])
        raise BadCheckpoint(
            f"checkpoint {directory}: {MANIFEST} is corrupt: {where}{detail['msg']}"
        ) from error
    except BadCheckpoint as error:  # the run's state is in the format of another version
        raise BadCheckpoint(f"checkpoint {directory}: {error}") from error
    except (LookupError, TypeError, ValueError, AttributeError, RecursionError) as error:
        raise BadCheckpoint(f"checkpoint {directory}: {MANIFEST} is corrupt: {error!r}") from error


def _check_tensors(directory: Path, table: TableSpec) -> list[str]:
    """Check that a checkpoint's tensors match its table; return the optimizer state's tensor names.

    Raises:
        BadCheckpoint: A file does not match the table's size or optimizer.
    """
    names = [f"state.{index}" for index in range(state_count(table.optimizer.name))]
    found = _float_tensors(directory / STATE_FILE)
    if table.rows:  # `Checkpoint.rows` checks the others
        found = {name: shape for name, shape in found.items() if name.startswith("state.")}
    if found != {name: [table.size] for name in names}:
        raise BadCheckpoint(f"checkpoint {directory}: {STATE_FILE} does not match the run's table")
    _float_tensors(directory / MODEL_FILE)  # only the run's task knows which tensors it must have
    return names


def _float_tensors(path: Path) -> dict[str, list[int]]:
    """Return the shapes of a file's float32 tensors by name, reading only the header.

    Raises:
        BadCheckpoint: The file is not a valid safetensors file.
    """
    tensors = MappedTensors(path).tensors
    return {name: list(info.shape) for name, info in tensors.items() if info.dtype == "F32"}


def attempt_and_step(directory: Path) -> tuple[int, int]:
    """Parse the attempt and step from a checkpoint's name; raise ValueError if it does not match."""
    match = _NAME.fullmatch(directory.name)
    if match is None or int(match[1]) > MAX_ATTEMPTS:
        raise ValueError(f"{directory.name} is not a checkpoint name")
    return int(match[1]), int(match[2])


def is_ahead(checkpoint: str | None, other: str | None) -> bool:
    """Return True if ``checkpoint`` has a later attempt or a later step than ``other``.

    Only the directory names are compared. None or an invalid name counts as no checkpoint.
    """

    def position(name: str | None) -> tuple[int, int]:
        with contextlib.suppress(ValueError):
            return attempt_and_step(Path(name or ""))
        return 0, 0

    return any(a > b for a, b in zip(position(checkpoint), position(other), strict=True))


def list_checkpoints(parent: Path, since: int = 0) -> list[Path]:
    """Return the checkpoint directories in ``parent``, newest first by attempt and step.

    Of two at the same step, the one that needs no storage comes first. Attempts before ``since`` are
    omitted. The list is empty if ``parent`` does not exist.
    """
    checkpoints = []
    for directory in parent.iterdir() if parent.is_dir() else ():
        with contextlib.suppress(ValueError):
            attempt, step = attempt_and_step(directory)
            if attempt >= since and directory.is_dir():
                checkpoints.append((attempt, step, directory.suffix != STORED_SUFFIX, directory))
    return [directory for *_, directory in sorted(checkpoints, reverse=True)]


def _remove_partial(parent: Path) -> None:
    """Delete the incomplete checkpoints that a crashed process left behind."""
    for leftover in parent.glob(".*.part"):
        shutil.rmtree(leftover, ignore_errors=True)


def _digest(path: Path) -> str:
    with path.open("rb") as file:
        return hashlib.file_digest(file, xxhash.xxh3_128).hexdigest()


def _checksum(manifest: Mapping[str, object]) -> str:
    return xxhash.xxh3_128_hexdigest(json.dumps(manifest, sort_keys=True).encode())


def _fsync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
