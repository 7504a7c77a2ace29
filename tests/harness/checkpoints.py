"""Writes and reads the checkpoints of a small run without a cluster, and damages their files."""

from __future__ import annotations

import fcntl
import json
import os
import secrets
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import numpy as np
import pytest
import safetensors.numpy
from blake3 import blake3

from paramserver.base import content_hash
from paramserver.checkpoint.log import CheckpointLog, LogPosition, parse_position
from paramserver.checkpoint.manifest import FileDigest, Manifest, SavedRun, slice_file_name
from paramserver.checkpoint.messages import SliceFile, StoredSlice
from paramserver.checkpoint.runs.run_log import RunLog
from paramserver.checkpoint.runs.saved import Checkpoint, folder_name, load_latest, open_log
from paramserver.config.spec.run import RunSpec, TableRunSpec
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.config.spec.table import Optimizer, TableSpec
from paramserver.errors import StorageFailed
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.machine.table.saved import SavedTableProgress

SIZE = 2000
PHASES = [{"first": 3, "learning_rate": [[0, 0.1], [2, 0.2]], "momentum": [[0, 0.5], [2, 0.6]]}]
SPEC = TableRunSpec(
    name="a-run",
    examples=100,
    table=TableSpec(
        size=SIZE,
        optimizer=Optimizer(name="adam", phases=PHASES),
        consistency="bsp",
        state=10,
        min_slice_bytes=MIN_SLICE_BYTES,
    ),
)
FIRST_SLICE = slice_file_name(0, 0)


def unwritten(spec: RunSpec) -> Checkpoint:
    """Return a checkpoint in the directory ``somewhere`` that has nothing but a specification."""
    return Checkpoint(mock.Mock(location="."), mock.Mock(folder="somewhere"), spec, {}, Path())


def write_file(log: CheckpointLog, folder: str, name: str, content: bytes) -> FileDigest:
    """Store a file of a checkpoint, and return its digest."""
    log.directory.write(f"{folder}/{name}", content)
    return FileDigest(len(content), blake3(content).hexdigest())


def write_slices(log: CheckpointLog, folder: str, spec: TableSpec, step: int) -> list[StoredSlice]:
    """Store the slices of a table at ``step``, which is also the value of all their weights."""
    slices = []
    for index, size in enumerate(np.diff(spec.bounds)):
        content = safetensors.numpy.save({"weights": np.full(size, step, np.float32)})
        digest = write_file(log, folder, slice_file_name(index, 0), content)
        slices.append(StoredSlice(step, step, [SliceFile(*digest, 0, 0)]))
    return slices


def prepare(
    log: RunLog, step: int, attempt: int = 1, opaque: dict[str, bytes] | None = None
) -> tuple[LogPosition, Manifest]:
    """Write the files of a checkpoint of `SPEC`, and return the arguments that commit it."""
    spec = SPEC.model_copy(update={"attempt": attempt})
    checkpoints = log.checkpoints
    position, _ = log.take_over()
    folder = folder_name(position, attempt, step, secrets.token_hex(4))
    scheduler = TableRun(spec, 0.0)
    scheduler.step.number = step
    try:
        slices = write_slices(checkpoints, folder, spec.table, step)
        files = {n: write_file(checkpoints, folder, n, one) for n, one in (opaque or {}).items()}
    except StorageFailed:
        checkpoints.abandon([folder])
        raise
    return position, Manifest(
        table=spec.table_name,
        spec=spec.table,
        owner=log.owner,
        time=0.0,
        shards=1,
        folder=folder,
        slices=tuple(slices),
        opaque=files,
        run=SavedRun(
            spec=spec, progress=SavedTableProgress.from_dict(scheduler.progress(0.0), spec)
        ),
    )


def save(
    run: Path, step: int, keep: int = 3, attempt: int = 1, opaque: dict[str, bytes] | None = None
) -> Path:
    """Add a checkpoint to the directory ``run`` as a new driver, and return the checkpoint's folder."""
    log = RunLog(open_log(run))
    position, manifest = prepare(log, step, attempt, opaque)
    log.commit(position, manifest)
    log.checkpoints.collect(keep)
    return Checkpoint.of(log.checkpoints, manifest).directory


def weights_of(checkpoint: Checkpoint) -> np.ndarray:
    """Return the verified dense weights of a checkpoint."""
    names = (slice_file_name(index, 0) for index in range(len(checkpoint.manifest.slices)))
    return np.concatenate([safetensors.numpy.load(checkpoint.read(n))["weights"] for n in names])


def step_at(run: Path) -> int:
    """Return the step of the newest checkpoint that `save` has written, after checking its weights."""
    checkpoint = load_latest(run)
    assert (weights_of(checkpoint) == checkpoint.step).all()
    return checkpoint.step


def checkpoints_of(run: Path) -> list[Checkpoint]:
    """Return all checkpoints of the run in this directory, the oldest first."""
    log = open_log(run)
    return [Checkpoint.of(log, log.read(at)) for at in reversed(log.listing().checkpoints)]


def manifest_path(folder: Path) -> Path:
    """Return the manifest of the checkpoint that has its files in ``folder``."""
    return folder.parent / "log" / f"{parse_position(folder.name)[0]}.json"


def forged(document: dict[str, Any]) -> bytes:
    """Return the JSON of a manifest that has been edited, with a checksum that matches."""
    changed = {key: value for key, value in document.items() if key != "checksum"}
    checksum = content_hash(json.dumps(changed, sort_keys=True).encode())
    return json.dumps({**changed, "checksum": checksum}).encode()


def _flip(path: Path) -> None:
    content = bytearray(path.read_bytes())
    content[len(content) // 2] ^= 1
    path.write_bytes(content)


DAMAGE: dict[str, Callable[[Path], object]] = {
    "flipped": _flip,
    "cut": lambda path: path.write_bytes(path.read_bytes()[:-1]),
    "longer": lambda path: path.write_bytes(path.read_bytes() + b"x"),
    "emptied": lambda path: path.write_bytes(b""),
    "gone": Path.unlink,
}
"""The ways to damage a file, by name."""


def contents(directory: Path) -> dict[Path, bytes]:
    """Return the content of every file under a directory."""
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


def act_like_a_fuse_mount(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    """Make hard links, file locks and the syncing of folders fail with the error number ``code``."""
    fsync = os.fsync

    def fail(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "link", fail)
    locks = SimpleNamespace(**{**vars(fcntl), "flock": fail})  # the caches are on another disk
    monkeypatch.setattr("paramserver.training.driver.directory.fcntl", locks)
    monkeypatch.setattr(os, "fsync", lambda fd: (fail if os.path.isdir(fd) else fsync)(fd))
