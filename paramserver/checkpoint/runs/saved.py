"""Finds the checkpoint that a run resumes from. All calls block.

A run's directory, which may be a prefix in an object store, has a `CheckpointLog` in ``checkpoints/``.
Unlike a table of the client library, a run can repeat the steps that a damaged checkpoint had. It
therefore falls back to the previous checkpoint by itself, and says how many steps it repeats.

`load_latest` verifies the manifest and the small files. The slices are verified while the shards load
them, so that they are read only once. If one of them is damaged, the driver calls
`Checkpoint.previous`.
"""

from __future__ import annotations

import contextlib
import logging
import os
import re
import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from paramserver.base import open_atomic, pluralize
from paramserver.checkpoint.log import CheckpointLog, LogPosition, parse_position
from paramserver.checkpoint.manifest import FileDigest, Manifest, SavedRun, slice_file_name
from paramserver.checkpoint.storage.directory import open_directory
from paramserver.checkpoint.storage.identity import find_storage
from paramserver.checkpoint.storage.urls import ObjectUrl, parse_location
from paramserver.config import RunSpec
from paramserver.errors import BadCheckpoint, StorageFailed
from paramserver.migrations import OLD_FOLDER_LABEL
from paramserver.scheduler import read_progress

log = logging.getLogger(__name__)


CHECKPOINTS_DIR = "checkpoints"
MODEL_FILE = "model.safetensors"
BEST_FILE = "best.safetensors"
"""The best model so far. A run can resume from a checkpoint whose copy of it is damaged."""
MODEL_INFO_FILE = "model.json"
"""The opaque file of a checkpoint with what a task needs for a model file, apart from the weights."""
STATE_FILE = "state.safetensors"
"""The opaque file of a script's checkpoint, with the state that its main worker has saved."""
MAX_NAMED = 3
_FOLDER = re.compile(
    r"[0-9]+-[0-9]+-attempt([0-9]{1,10})-step([0-9]{1,18})" + OLD_FOLDER_LABEL + "-[0-9a-f]+"
)


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A checkpoint of a run.

    Attributes:
        log: The checkpoint log in which the checkpoint is committed.
        manifest: Its manifest.
        spec: The run's specification.
        run: The scheduler's state, from `paramserver.scheduler.machine.run.BaseRun.progress`.
        home: The local directory with the run's other files, such as its events.
        older: The positions of the checkpoints to fall back to, the newest first.
        is_named: True if the user named this specific checkpoint, which need not be the newest.
    """

    log: CheckpointLog
    manifest: Manifest
    spec: RunSpec
    run: Mapping[str, Any]
    home: Path
    older: Sequence[LogPosition] = ()
    is_named: bool = False

    @classmethod
    def of(
        cls, checkpoints: CheckpointLog, manifest: Manifest, older: Sequence[LogPosition] = ()
    ) -> Checkpoint:
        """Build a `Checkpoint` from its manifest; raise `BadCheckpoint` if it is not that of a run."""
        if manifest.run is None:
            raise BadCheckpoint(f"{checkpoints.location} has the checkpoints of a table, not a run")
        home = parse_location(checkpoints.location).parent
        progress = manifest.run.progress
        return cls(checkpoints, manifest, manifest.run.spec, progress.to_dict(), home, older)

    def spec_as[S: RunSpec](self, kind: type[S]) -> S:
        """Return `spec` to a caller that can use only one kind of run.

        Raises:
            BadCheckpoint: The other kind of run has written the checkpoint.
        """
        if not isinstance(self.spec, kind):
            command = self.spec.RESUME_COMMAND.format(shlex.quote(str(self.home)))
            raise BadCheckpoint(
                f"checkpoint {self.directory} is {self.spec.ORIGIN}: use `{command}`"
            )
        return self.spec

    @property
    def directory(self) -> Path:
        """The path or URL of the checkpoint's folder, which names it in messages and in commands."""
        return parse_location(self.log.location) / self.manifest.folder

    @property
    def step(self) -> int:
        """The BSP step, or the number of server updates in SSP and ASP."""
        return step_of(self.run)

    @property
    def position(self) -> LogPosition:
        """The checkpoint's position in its log."""
        position, _ = parse_position(self.manifest.folder)
        assert position is not None
        return position

    def with_own_state(self) -> Manifest:
        """Return a copy of the manifest with this object's settings (`spec`) and progress (`run`).

        These may have been replaced since the checkpoint was read, while `manifest` has the saved ones.
        Call this method to store the checkpoint again.
        """
        run = SavedRun(spec=self.spec, progress=read_progress(self.run, self.spec))
        return self.manifest.model_copy(update={"spec": self.spec.table, "run": run})

    def read(self, name: str) -> bytes:
        """Return the content of one of the checkpoint's files.

        Raises:
            BadCheckpoint: The file is missing or corrupt.
        """
        if (digest := self.manifest.files.get(name)) is None:
            raise BadCheckpoint(f"checkpoint {self.directory} has no {name}")
        return self.log.read_file(self.manifest.folders[name], name, digest)

    def read_slice_file(self, index: int, number: int) -> bytes:
        """Return the content of file ``number`` of slice ``index``; raises like `read`."""
        file = self.manifest.slices[index].files[number]
        folder = (self.manifest.folder, *self.manifest.chain)[file.age]
        digest = FileDigest(file.size, file.hash)
        return self.log.read_file(folder, slice_file_name(index, number), digest)

    def fetch(self, name: str, path: Path) -> None:
        """Copy one of the checkpoint's opaque files to ``path``, atomically; raises like `read`."""
        with open_atomic(path) as file:
            file.writelines(self.log.stream(self.manifest.folder, name, self.manifest.opaque[name]))

    def verify(self) -> None:
        """Read all files that a run needs to resume; raises like `read`."""
        self.log.verify(self.manifest, sorted(self.manifest.files.keys() - {BEST_FILE}))

    def with_advice(self, damage: BadCheckpoint) -> BadCheckpoint:
        """Return the error ``damage``, extended with advice on which older checkpoint to use."""
        return _unusable(self.log, {self.position: damage})

    def previous(self, damage: BadCheckpoint) -> Checkpoint:
        """Fall back from this damaged checkpoint: return the newest valid checkpoint before it.

        This checkpoint is marked as damaged, and so are those that share the file that ``damage``
        names.

        Raises:
            BadCheckpoint: There is none.
        """
        return _first_valid(self.log, self.older, {self.position: damage})


def step_of(run: Mapping[str, Any]) -> int:
    """Return the step number for a checkpoint, given the scheduler's saved state ``run``."""
    return int(run["step"] if run.get("consistency") == "bsp" else run["steps"])


def folder_name(position: LogPosition, attempt: int, step: int, writer: str) -> str:
    """Return the name of a checkpoint's folder. The hexadecimal ``writer`` makes it unique."""
    return f"{position}-attempt{attempt}-step{step}-{writer}"


def attempt_and_step(folder: str | None) -> tuple[int, int]:
    """Return the attempt and the step in a checkpoint's name, or zeros if it is not such a name."""
    match = _FOLDER.fullmatch(folder or "")
    return (int(match[1]), int(match[2])) if match else (0, 0)


def is_ahead(checkpoint: str | None, other: str | None) -> bool:
    """Return True if the folder name ``checkpoint`` has a later attempt or step than ``other``."""
    return any(map(int.__gt__, attempt_and_step(checkpoint), attempt_and_step(other), strict=True))


def run_location(location: Path) -> Path:
    """Return a run's directory or URL, given a location that the user has named.

    ``location`` may be the run's own, its folder of checkpoints, or the folder of one checkpoint.
    """
    if _FOLDER.fullmatch(location.name):
        return (
            location.parent.parent if location.parent.name == CHECKPOINTS_DIR else location.parent
        )
    # Users often give a run's own directory this name too.
    is_log = location.name == CHECKPOINTS_DIR and not has_checkpoints(location)
    return location.parent if is_log else location


def open_log(run: Path) -> CheckpointLog:
    """Return the log of the run that has this directory or URL."""
    directory = find_storage(run) or open_directory(run, needs_links=False)
    return CheckpointLog(directory.sub(CHECKPOINTS_DIR))


def has_checkpoints(run: Path) -> bool:
    """Return True if the run with this directory or URL has any checkpoint, even a damaged one."""
    return has_log(run) and bool(open_log(run).listing().checkpoints)


def has_log(run: Path) -> bool:
    """Return True if a run may have checkpoints: it is at a URL, or has a local folder for them."""
    return isinstance(run, ObjectUrl) or (run / CHECKPOINTS_DIR).is_dir()


def refuse_remains(run: Path, *, foreign: bool = False) -> None:
    """Raise an error if a run's directory has checkpoint files although its log lists none.

    Call this before starting a new run there, which would delete those files as garbage.

    Args:
        run: The run's directory or URL.
        foreign: True to refuse unknown files as well, which may be checkpoints in another format.

    Raises:
        BadCheckpoint: It has such files. The message names them.
        StorageFailed: Its checkpoints cannot be listed, such as behind a link to a missing mount.
    """
    if not has_log(run):
        path = run / CHECKPOINTS_DIR
        if os.path.lexists(path):
            raise StorageFailed(f"{path} is not a folder: is the target of its link mounted?")
        return
    checkpoints = open_log(run)
    where = checkpoints.location
    if orphans := checkpoints.orphans():
        raise BadCheckpoint(
            f"{where} has {_some(orphans)}, but {where}/log does not list them: put back a copy of "
            "that folder, or choose another --output"
        )
    if foreign:
        files = checkpoints.foreign_files()
        if files:
            raise BadCheckpoint(
                f"{where} has {_some(files)}, which may be checkpoints that are too old: use the "
                "version that wrote them, move them away, or choose another --output"
            )


def _some(names: Sequence[str]) -> str:
    """Join the last `MAX_NAMED` names for a message, followed by "and N more" if there are others."""
    more = f" and {len(names) - MAX_NAMED} more" if len(names) > MAX_NAMED else ""
    return ", ".join(names[-MAX_NAMED:]) + more


def newest_manifest(run: Path) -> Manifest | None:
    """Return the newest intact manifest of the run with this directory or URL, without any warning."""
    return open_log(run).newest_manifest() if has_log(run) else None


def load_latest(location: Path) -> Checkpoint:
    """Return a run's newest valid checkpoint, and log a warning if newer ones are damaged.

    Args:
        location: The directory or URL of a run or of its checkpoints. If it is the folder of a single
            checkpoint, no other checkpoint is used in its place.

    Raises:
        BadCheckpoint: There is no checkpoint, or all are damaged.
        UnsupportedFormat: A newer release has written the checkpoint.
        StorageFailed: The directory cannot be read at the moment.
    """
    run = run_location(location)
    if not isinstance(location, ObjectUrl) and not location.is_dir():
        raise BadCheckpoint(f"{location}: no such directory")
    checkpoints = open_log(run)
    listing = checkpoints.listing()
    positions = listing.lineage
    is_named = bool(_FOLDER.fullmatch(location.name))
    if is_named:
        positions = [one for one in listing.checkpoints if one == parse_position(location.name)[0]]
    checkpoint = newest_valid(checkpoints, positions)
    if checkpoint is None:
        refuse_remains(run, foreign=True)
    elif not is_named:
        orphans = checkpoints.orphans()
        if orphans:
            log.warning(
                "%s/log has lost the manifests of %s: falling back to the checkpoint of step %d",
                checkpoints.location,
                _some(orphans),
                checkpoint.step,
            )
    # A writer that failed leaves a folder with the same position as the next checkpoint.
    if checkpoint is None or (is_named and checkpoint.manifest.folder != location.name):
        raise BadCheckpoint(
            f"{location} contains no checkpoint: pass the directory of a run with checkpoints (see "
            f"checkpoint.every), or one of the folders in its {CHECKPOINTS_DIR}/"
        )
    return replace(checkpoint, is_named=is_named)


def newest_valid(checkpoints: CheckpointLog, positions: Sequence[LogPosition]) -> Checkpoint | None:
    """Return the first valid checkpoint at ``positions``, or None if there are no positions.

    Raises:
        BadCheckpoint: All are damaged.
    """
    return _first_valid(checkpoints, positions, {}) if positions else None


def _first_valid(
    checkpoints: CheckpointLog,
    positions: Sequence[LogPosition],
    damage: dict[LogPosition, BadCheckpoint],
) -> Checkpoint:
    has_settings = bool(damage)  # the caller has read the manifest that it gave up
    for at, position in enumerate(positions):
        try:
            manifest = checkpoints.read(position)
            if parse_position(manifest.folder)[0] != position:
                raise checkpoints.damaged(f"log/{position}.json", "it is another checkpoint's")
            _raise_if_shared(manifest, damage)
            checkpoints.verify(manifest, sorted(manifest.opaque.keys() - {BEST_FILE}))
        except BadCheckpoint as error:
            damage[position] = error
            continue
        checkpoint = Checkpoint.of(checkpoints, manifest, positions[at + 1 :])
        if damage:
            _announce_fallback(checkpoint, damage, has_settings=has_settings)
        return checkpoint
    raise _unusable(checkpoints, damage)


def _raise_if_shared(manifest: Manifest, damage: Mapping[LogPosition, BadCheckpoint]) -> None:
    """Raise the error in ``damage`` that is about one of a checkpoint's files, if there is one."""
    keys = manifest.sizes
    for error in damage.values():
        if error.detail.get("file") in keys:
            raise error.copy()


def _describe(damage: Mapping[LogPosition, BadCheckpoint]) -> str:
    return "; ".join(dict.fromkeys(map(str, damage.values())))


def _unusable(
    checkpoints: CheckpointLog, damage: Mapping[LogPosition, BadCheckpoint]
) -> BadCheckpoint:
    """Return the error for damaged checkpoints from which there is no automatic fallback."""
    advice = "because no older checkpoint can take its place"
    listing = checkpoints.listing()
    for position in reversed(listing.lineage):
        if position < min(damage) and position not in listing.damaged:
            with contextlib.suppress(BadCheckpoint):
                manifest = checkpoints.read(position)
                _raise_if_shared(manifest, damage)
                advice = f"or pass the older checkpoint {checkpoints.location}/{manifest.folder}"
    return BadCheckpoint(f"{_describe(damage)}: put back a copy, {advice}")


def _announce_fallback(
    checkpoint: Checkpoint, damage: Mapping[LogPosition, BadCheckpoint], *, has_settings: bool
) -> None:
    """Warn that a run falls back to ``checkpoint``, and mark those in ``damage`` as damaged.

    Garbage collection then keeps ``checkpoint`` in their place.
    """
    checkpoints = checkpoint.log
    # The names of the folders tell the steps even if the manifests are lost.
    folders = {key.partition("/")[0] for key in checkpoints.directory.list("")}
    lost = [attempt_and_step(name) for name in folders if parse_position(name)[0] in damage]
    steps = [step for _, step in lost]
    repeated = pluralize(max(*steps, checkpoint.step) - checkpoint.step, "step") if steps else None
    log.warning(
        "%s: falling back to the checkpoint of step %d, which repeats %s",
        _describe(damage),
        checkpoint.step,
        repeated or "the steps since then",
    )
    if not has_settings and any(attempt > checkpoint.spec.attempt for attempt, _ in lost):
        log.warning(
            "that checkpoint is from an earlier attempt: repeat any options that have changed the "
            "run's settings since, such as --epochs"
        )
    with contextlib.suppress(StorageFailed):  # in a read-only directory nothing is collected either
        for position in damage:
            checkpoints.give_up(position)
