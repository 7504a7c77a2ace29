"""The file format of checkpoints: whole or absent, checked on reading, the last few kept.

A checkpoint is a folder named by run, attempt and step (in ssp and asp: server updates):

    manifest.json        format, step, time, the run's specification with its recipe, the run's state,
                         the (n, step) of each slice, the size and checksum of each file
    state.safetensors    the optimizer's state: float32 tensors ``state.0``, ``state.1``, … [size]
    model.safetensors    the weights, in the format of a model file (`nodes.models.file`)

It is written under a name that begins with a dot. Every file and the folder are synced, and then one
rename gives the folder its name. So a crash at any moment leaves the earlier checkpoints alone.
"""

from __future__ import annotations

import contextlib
import json
import math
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

from paramserver.base.arrays import Floats
from paramserver.base.files import open_file, regular_file_size
from paramserver.base.histogram import Count
from paramserver.client.capture import TableState
from paramserver.errors import BadCheckpoint, NotReady
from paramserver.scheduler.progress import Progress
from paramserver.spec.run import MAX_ATTEMPTS, RunSpec
from paramserver.spec.slicing import slice_bounds
from paramserver.spec.table import FrozenModel, TableSpec
from paramserver_kernels.optimizer import state_count

FORMAT = "paramserver-checkpoint/3"
MANIFEST = "manifest.json"
STATE_FILE = "state.safetensors"
MODEL_FILE = "model.safetensors"
CHECKPOINTS_DIR = "checkpoints"
BLOCK = 1 << 20
LARGEST_MANIFEST = 32 << 20
_NAME = re.compile(r"[^.].*-([0-9]{1,10})-([0-9]{9,18})")


class _File(FrozenModel):
    bytes: Count
    xxh3: str


class _Manifest(FrozenModel):
    format: str
    step: Count
    written: float
    spec: RunSpec
    run: Progress
    versions: list[tuple[Count, Count]]
    files: dict[str, _File]

    @model_validator(mode="after")
    def _check(self) -> _Manifest:
        if set(self.files) != {STATE_FILE, MODEL_FILE}:
            raise ValueError(f"it names other files: {', '.join(self.files) or 'none'}")
        slices = len(slice_bounds(self.spec.table.size)) - 1
        if len(self.versions) != slices:
            raise ValueError(f"it has {len(self.versions)} slices, not {slices}")
        consistency = self.spec.table.consistency
        if (consistency, self.spec.examples) != (self.run.consistency, self.run.examples_per_epoch):
            raise ValueError("the run's state is of another run")
        steps = {step for _, step in self.versions}
        if self.step != self.run.updates or (consistency == "bsp" and steps != {self.step}):
            raise ValueError("the run and its slices are not at the same step")
        return self


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A checkpoint's manifest; `load` has checked every file against its checksum.

    ``run`` is the run's state as `paramserver.scheduler.run.Run.progress` returned it. ``versions`` holds
    the (n, step) of each slice, int64 [slices, 2].
    """

    directory: Path
    spec: RunSpec
    step: int
    written: float
    run: Mapping[str, Any]
    versions: npt.NDArray[np.int64]

    def states(self) -> tuple[Floats, ...]:
        """Read the optimizer's state: float32 [size] each.

        Raises:
            BadCheckpoint: the file does not hold the state of the run's optimizer.
        """
        names = _check_tensors(self.directory, self.spec.table)
        with safe_open(self.directory / STATE_FILE, "numpy") as file:
            return tuple(file.get_tensor(name) for name in names)


def write(
    parent: Path,
    spec: RunSpec,
    run: Mapping[str, Any],
    table: TableState,
    write_model: Callable[[Path], None],
    *,
    keep: int,
) -> Path:
    """Write a checkpoint under ``parent`` and remove all but the last ``keep``; return its folder.

    If the disk has no room for it, older ones than the last make some.

    ``run`` is a snapshot of the run's state, and ``write_model`` writes the weights to the path that it
    is given. The run's attempt must be above all attempts with checkpoints there: see `next_attempt`.

    Raises:
        NotReady: the disk is full, or the folder cannot be written to; earlier checkpoints stay.
    """
    step = int(run["step"] if run["consistency"] == "bsp" else run["steps"])
    final = parent / f"{spec.name}-{spec.attempt}-{step:09d}"
    part = parent / f".{final.name}.part"
    try:
        parent.mkdir(parents=True, exist_ok=True)
        _clear(parent)
        if final.exists():
            return final  # this attempt's own: nothing was trained since
        part.mkdir()
        save_file(
            {f"state.{index}": values for index, values in enumerate(table.states)},
            part / STATE_FILE,
        )
        write_model(part / MODEL_FILE)
        manifest = {
            "format": FORMAT,
            "step": step,
            "written": time.time(),
            "spec": spec.model_dump(mode="json"),
            "run": dict(run),
            "versions": table.versions.tolist(),
            "files": {
                name: {"bytes": regular_file_size(part / name), "xxh3": _digest(part / name)}
                for name in (STATE_FILE, MODEL_FILE)
            },
        }
        text = json.dumps({**manifest, "checksum": _checksum(manifest)}, allow_nan=False)
        (part / MANIFEST).write_text(text + "\n", encoding="utf-8")
        for path in (*part.iterdir(), part):
            _sync(path)
        part.rename(final)
        _sync(parent)
    except (OSError, SafetensorError, ValueError, NotReady) as error:
        shutil.rmtree(part, ignore_errors=True)
        if _make_room(parent):
            return write(parent, spec, run, table, write_model, keep=keep)
        why = error.strerror if isinstance(error, OSError) and error.strerror else str(error)
        raise NotReady(f"cannot write the checkpoint {final}: {why}") from error
    with contextlib.suppress(OSError):
        for old in list_checkpoints(parent)[keep:]:
            if old != final:
                shutil.rmtree(old, ignore_errors=True)
    return final


def _make_room(parent: Path) -> bool:
    """Remove the oldest of several checkpoints if there is no room for one more; return True then."""
    with contextlib.suppress(OSError):
        newest, *older = list_checkpoints(parent)
        size = sum(path.stat().st_size for path in newest.iterdir())
        if older and shutil.disk_usage(parent).free < size:
            shutil.rmtree(older[-1])
            return True
    return False


def next_attempt(parent: Path, checkpoint: Checkpoint) -> int:
    """Return the number of an attempt that goes on from a checkpoint and writes into ``parent``.

    It is above the attempts of all checkpoints there, so that its own count as the newest.
    """
    with contextlib.suppress(OSError):
        found = [_attempt_and_step(folder)[0] for folder in list_checkpoints(parent)]
        return max(checkpoint.spec.attempt, *found, 0) + 1
    return checkpoint.spec.attempt + 1


def load(folder: Path) -> Checkpoint:
    """Read a checkpoint and check all of it.

    Raises:
        BadCheckpoint: a file is missing, damaged or of another table, or the format is another one.
    """
    manifest = _manifest(folder)
    for name, described in manifest.files.items():
        try:
            there = regular_file_size(folder / name)
            digest = _digest(folder / name) if there == described.bytes else "not read"
        except OSError as error:
            raise BadCheckpoint(
                f"checkpoint {folder}: cannot read {name}: {error.strerror or error}"
            ) from error
        if digest != described.xxh3:
            raise BadCheckpoint(
                f"checkpoint {folder}: {name} is damaged ({there} bytes, checksum {digest}; it was "
                f"written with {described.bytes}, {described.xxh3})"
            )
    _check_tensors(folder, manifest.spec.table)
    return Checkpoint(
        folder,
        manifest.spec,
        manifest.step,
        manifest.written,
        manifest.run.to_dict(),
        np.array(manifest.versions, np.int64),
    )


def load_latest(path: Path, warn: Callable[[str], None], since: int = 0) -> Checkpoint:
    """Read the newest good checkpoint of a run's folder, or the one that ``path`` is.

    ``warn`` is told of each damaged one, and the one before it is read instead. Attempts before
    ``since`` do not count.

    Raises:
        BadCheckpoint: there is none, or all are damaged.
    """
    if (path / MANIFEST).exists():
        return load(path)
    if not path.exists():
        raise BadCheckpoint(f"{path}: there is no such folder")
    parent = path / CHECKPOINTS_DIR if (path / CHECKPOINTS_DIR).is_dir() else path
    found = list_checkpoints(parent, since)
    if not found:
        raise BadCheckpoint(
            f"{path} holds no checkpoint: give the folder of a run that was saved (see "
            "checkpoint.every), or of a checkpoint"
        )
    if len(found) == 1:
        return load(found[0])
    for folder in found:
        try:
            return load(folder)
        except BadCheckpoint as error:
            warn(f"{error}; looking at the one before it")
    raise BadCheckpoint(f"{path}: all {len(found)} checkpoints are damaged")


def _manifest(folder: Path) -> _Manifest:
    """Read a manifest; a person may have changed it, and made its checksum anew."""
    try:
        with open_file(folder / MANIFEST) as file:
            text = file.read(LARGEST_MANIFEST)
        document = json.loads(text)
        checksum = document.pop("checksum", None)
        right = _checksum(document) == checksum
    except OSError as error:
        raise BadCheckpoint(
            f"checkpoint {folder}: cannot read {MANIFEST}: {error.strerror}"
        ) from error
    except (ValueError, RecursionError, AttributeError, TypeError) as error:
        raise BadCheckpoint(f"checkpoint {folder}: {MANIFEST} is damaged: {error}") from error
    if (version := document.get("format")) != FORMAT:
        raise BadCheckpoint(
            f"checkpoint {folder} has format {version!r}, but this version reads {FORMAT!r}: "
            "resume with the version of paramserver that wrote it"
        )
    if not right:
        raise BadCheckpoint(f"checkpoint {folder}: {MANIFEST} is damaged: its checksum is wrong")
    try:
        # As JSON again: pydantic then bounds its depth, and takes no text for a number.
        return _Manifest.model_validate_json(json.dumps(document), strict=True)
    except ValidationError as error:
        fault = error.errors(include_url=False)[0]
        where = "".join(f"{part}: " for part in fault["loc"][:3])
        raise BadCheckpoint(
            f"checkpoint {folder}: {MANIFEST} is damaged: {where}{fault['msg']}"
        ) from error
    except BadCheckpoint as error:  # the run's state is in the format of another version
        raise BadCheckpoint(f"checkpoint {folder}: {error}") from error
    except (LookupError, TypeError, ValueError, AttributeError, RecursionError) as error:
        raise BadCheckpoint(f"checkpoint {folder}: {MANIFEST} is damaged: {error!r}") from error


def _check_tensors(folder: Path, table: TableSpec) -> list[str]:
    """Check that a checkpoint's arrays have the size of its table; return the names of the states.

    Raises:
        BadCheckpoint: one of the files is of another table.
    """
    names = [f"state.{index}" for index in range(state_count(table.optimizer.name))]
    if _float_tensors(folder / STATE_FILE) != {name: [table.size] for name in names}:
        raise BadCheckpoint(f"checkpoint {folder}: {STATE_FILE} is of another table")
    weights = sum(math.prod(shape) for shape in _float_tensors(folder / MODEL_FILE).values())
    if weights != table.size:
        raise BadCheckpoint(
            f"checkpoint {folder}: {MODEL_FILE} has {weights:,} weights, but its table {table.size:,}"
        )
    return names


def _float_tensors(path: Path) -> dict[str, list[int]]:
    """Return the shapes of a file's float32 tensors by name; nothing else of it is read.

    Raises:
        BadCheckpoint: it is no safetensors file.
    """
    try:
        with safe_open(path, "numpy") as file:
            slices = {name: file.get_slice(name) for name in file.keys()}  # noqa: SIM118
            return {
                name: one.get_shape() for name, one in slices.items() if one.get_dtype() == "F32"
            }
    except (OSError, SafetensorError) as error:
        raise BadCheckpoint(f"{path}: {error}") from error


def _attempt_and_step(folder: Path) -> tuple[int, int]:
    """Return attempt and step from a checkpoint's name; raise ValueError if it is no such name."""
    found = _NAME.fullmatch(folder.name)
    if found is None or int(found[1]) > MAX_ATTEMPTS:
        raise ValueError(f"{folder.name} is no checkpoint's name")
    return int(found[1]), int(found[2])


def list_checkpoints(parent: Path, since: int = 0) -> list[Path]:
    """Return the checkpoints in a folder, if it is there, by attempt and step: the newest first.

    Those of attempts before ``since`` are left out.
    """
    found = []
    for folder in parent.iterdir() if parent.is_dir() else ():
        with contextlib.suppress(ValueError):
            attempt, step = _attempt_and_step(folder)
            if attempt >= since and folder.is_dir():
                found.append((attempt, step, folder))
    return [folder for *_, folder in sorted(found, reverse=True)]


def _clear(parent: Path) -> None:
    """Remove the checkpoints that a process left unfinished when it died."""
    for left in parent.glob(".*.part"):
        shutil.rmtree(left, ignore_errors=True)


def _digest(path: Path) -> str:
    digest = xxhash.xxh3_128()
    with path.open("rb") as file:
        while block := file.read(BLOCK):
            digest.update(block)
    checksum: str = digest.hexdigest()
    return checksum


def _checksum(manifest: Mapping[str, object]) -> str:
    return xxhash.xxh3_128_hexdigest(json.dumps(manifest, sort_keys=True).encode())


def _sync(path: Path) -> None:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)
