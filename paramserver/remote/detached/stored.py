"""The files of a detached run in ``cluster.storage``, and the tenures that fence its drivers.

    detached/open/RUN/0               exists until the run has ended
    detached/tenures/RUN/TENURE       the peer that claimed this tenure; created once
    detached/states/RUN/TENURE        the `RunState`, as the driver of this tenure last wrote it
    detached/inputs/RUN/HASH          the parts of the `Submission` and of its files
    detached/outputs/RUN/TENURE-HASH  the parts of the run's directory, and of their index
    detached/checkpoints/RUN/         the run's `CheckpointLog`, with one segment for each tenure
    detached/stop/RUN                 exists once a stop was requested

The invariant is that a replaced driver can neither change the run's state nor delete a file that its
successor needs, however long it was frozen. Each driver writes only keys of its own tenure, and the
state of the highest tenure is the run's state. A driver deletes parts only after it has written a state
without them and has then seen no later tenure. A successor claims its tenure before it reads the state,
so it never inherits a deleted part. No clock is involved.

For example, the driver of tenure 3 has stored the best model of epoch 1, and freezes while it uploads
that of epoch 2. A shard creates ``tenures/RUN/4``, reads ``states/RUN/3``, and downloads the first
model. The old driver wakes up and overwrites ``states/RUN/3``, which nobody reads once
``states/RUN/4`` exists. It then sees tenure 4, and raises `LockLost` before it deletes the parts of
the first model.

The checkpoints are not among these files. Their log commits and fences them like those of any run.

When a run is deleted, the claim of its highest tenure remains. It fences the run's old drivers from a
later run with the same name.

Damage to one file neither changes, ends nor hides a run. Parts are named by their hashes. A state has a
checksum, and both it and the open marker have a copy, whose key ends in ``.copy``. A claim that is lost
or unreadable has no owner, so a shard begins the next tenure, which is always safe.
"""

from __future__ import annotations

import contextlib
import json
import logging
import re
import time
from collections.abc import Iterable
from pathlib import Path
from typing import Annotated, Any, ClassVar, Literal, Self

from pydantic import AfterValidator, BaseModel, Field, ValidationError, model_validator

from paramserver.base import StoredFormat, content_hash, migrated
from paramserver.checkpoint import CheckpointLog, Directory, RunLog
from paramserver.checkpoint.messages import RunName
from paramserver.config import FrozenModel
from paramserver.errors import (
    BlobUnavailable,
    InvalidDocument,
    LockLost,
    StorageFailed,
    UnsupportedFormat,
    UserError,
)
from paramserver.migrations import migrate_settings
from paramserver.remote.detached.messages import MAX_LISTED_RUNS, FilePart, Tenure
from paramserver.rpc import Seconds

log = logging.getLogger(__name__)


FORMAT = StoredFormat("paramserver-detached", version=9, oldest=8)
"""The format of a detached run in the storage.

Its version covers all of the run's files except its checkpoints, because the run's state is always read
first.
"""
ROOT = "detached"
FOLDERS = ("open", "stop", "inputs", "outputs", "checkpoints", "states", "tenures")
"""The folders of a run, in the order of deletion.

The states are deleted late, so that a run whose deletion was interrupted is still listed.
"""
PART_BYTES = 4 << 20
MAX_STATE_BYTES = 1 << 16
MAX_ERROR_CHARS = 500
COPY = ".copy"

_LEVEL = r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,200}"
_RUN = r"[A-Za-z0-9_-][A-Za-z0-9._-]{0,127}"
CHECKPOINT_PREFIX = "checkpoint/"
"""The prefix of the files of a checkpoint that is submitted or downloaded."""
MANIFEST_FILE = f"{CHECKPOINT_PREFIX}manifest.json"
"""The name of the manifest of a checkpoint that is submitted or downloaded.

Among a run's outputs, this file is a copy of the run's newest manifest.
"""
RETURNED_PREFIX = "returned/"
"""The prefix of the outputs into which the files that a script has written are packed."""
RelativePath = Annotated[
    str, Field(pattern=rf"^(data/|{CHECKPOINT_PREFIX}|{RETURNED_PREFIX})?{_LEVEL}$")
]
"""A relative path that cannot leave its directory."""
Text = Annotated[str, AfterValidator(lambda text: text[:MAX_ERROR_CHARS])]


class Index(FrozenModel):
    """Maps the name of each file in a directory to the pieces (`FilePart`) in which it is stored."""

    files: dict[RelativePath, tuple[FilePart, ...]] = Field(default_factory=dict)


class Submission(Index):
    """What a driver needs to start a run: its input ``files``, and the ``recipe`` of its task."""

    recipe: dict[str, Any]

    @model_validator(mode="after")
    def _migrate(self) -> Self:
        """Convert the recipe, which stays as it was submitted when a later release takes over."""
        migrated(self.recipe, migrate_settings)
        return self


class Claim(FrozenModel):
    """The owner of a tenure, which is the peer whose child process drives the run."""

    owner: tuple[str, int] | None


class RunState(FrozenModel):
    """What the storage knows about a run.

    Attributes:
        run: The run's name.
        tenure: The tenure of the driver that wrote this state.
        first_tenure: The tenure in which the run was submitted.
        submitted: When the run was submitted, in Unix seconds.
        submission: The stored `FilePart` that contains the run's `Submission`.
        index: The stored `FilePart` that contains the `Index` of the run's directory, once the
            directory has files.
        host: The peer that drives it.
        status: "running" until the run has ended, and then the status of its result.
        waits_for: What it waits for, if it is not training.
        needs_driver: True from its submission, or from when a driver gave up, until a shard claims it.
        error: Why it failed, or why its last driver gave up.
        cause: The name of the class of the error with which it failed.
        exit_code: The exit code that ``paramserver train`` would have had.
        epochs: Completed epochs.
        steps: Completed steps.
        loss: The training loss.
        checkpoint: The name of its newest checkpoint.
        checkpoint_seconds: For how long its drivers had trained when they wrote that checkpoint.
        failures: The number of drivers that have crashed or given up since the newest checkpoint.
        microbatches: The microbatches per step with which it has started on its own hosts. They
            affect rounding, so a driver that has no checkpoint and fewer hosts must keep them.
    """

    run: RunName
    tenure: Tenure
    first_tenure: Tenure = 0
    submitted: float
    submission: FilePart
    index: FilePart | None = None
    host: Text | None = None
    status: Literal["running", "done", "stopped", "failed"] = "running"
    waits_for: Text | None = None
    needs_driver: bool = False
    error: Text | None = None
    cause: Text | None = None
    exit_code: int = 0
    epochs: int = 0
    steps: int = 0
    loss: float | None = None
    checkpoint: Text | None = None
    checkpoint_seconds: Seconds = 0.0
    failures: int = 0
    microbatches: int | None = None

    DRIVER_START: ClassVar[str] = "its driver to start"
    SCRIPT_START: ClassVar[str] = "the script to call prepare()"

    @property
    def is_starting(self) -> bool:
        """True if the run is only waiting for its driver or its script to start."""
        return (self.waits_for or "").startswith((self.DRIVER_START, self.SCRIPT_START))

    @property
    def ended(self) -> bool:
        """True once no driver will continue the run."""
        return self.status != "running"

    def updated(self, **changes: object) -> RunState:
        """Return a validated copy with some fields changed."""
        return RunState.model_validate({**dict(self), **changes})


def parse[M: BaseModel](model: type[M], content: bytes | bytearray | str, what: str) -> M:
    """Validate untrusted JSON; raise `InvalidDocument`, which names it as ``what``."""
    try:
        return model.model_validate_json(content)
    except ValidationError as error:
        first = error.errors(include_url=False)[0]
        where = ".".join(map(str, first["loc"]))
        raise InvalidDocument(f"{what} is invalid: {where:.100}: {first['msg']:.200}") from None


def part_of(content: bytes, tenure: int) -> FilePart:
    """Return the `FilePart` that identifies ``content`` when the driver of ``tenure`` stores it."""
    return FilePart(tenure, content_hash(content), len(content))


def verify(part: FilePart, content: bytes | bytearray | memoryview, run: str) -> None:
    """Raise `BlobUnavailable` if ``content`` does not match the hash that ``part`` records."""
    if len(content) != part.size or content_hash(content) != part.digest:
        raise BlobUnavailable(f"part {part.digest:.12} of run {run} is missing or damaged")


def already_training(run: str) -> UserError:
    """Return the error for a run that cannot be submitted again, because it has not ended."""
    return UserError(
        f"the cluster is already training a run {run}: `paramserver runs attach` follows it, and "
        "`paramserver runs stop` ends it"
    )


def open_runs(storage: Directory) -> list[str]:
    """Return the names of the open runs: those that are unfinished, or not yet cleaned up."""
    keys = storage.list(f"{ROOT}/open")
    return sorted({key.split("/")[2] for key in keys if key.removesuffix(COPY).endswith("/0")})


def recent_states(storage: Directory) -> list[RunState]:
    """Return the states of the unfinished runs and of the most recent runs, the oldest first."""
    tenures: dict[str, int] = {}
    for key in storage.list(f"{ROOT}/states"):
        if found := re.fullmatch(rf"{ROOT}/states/({_RUN})/([0-9]{{1,9}})", key.removesuffix(COPY)):
            tenures[found[1]] = max(tenures.get(found[1], 0), int(found[2]))
    states: list[RunState] = []
    for name, tenure in tenures.items():
        try:
            states += filter(None, [StoredRun(storage, name).state(tenure)])
        except (InvalidDocument, UnsupportedFormat) as error:
            # It is listed last among the ended runs, so that it is seen.
            lost = RunState(
                run=name, tenure=tenure, submitted=time.time(), submission=part_of(b"?", 0)
            )
            states.append(lost.updated(status="failed", error=str(error)))
    states.sort(key=lambda state: (not state.ended, state.submitted))
    return sorted(states[-MAX_LISTED_RUNS:], key=lambda state: state.submitted)


def _tenure_of(key: str) -> int:
    """Return the tenure of a state's or a claim's key, or 0 for any other file."""
    leaf = key.rpartition("/")[2].removesuffix(COPY)
    return int(leaf) if leaf.isascii() and leaf.isdigit() else 0


class StoredRun:
    """One run's files in a cluster's storage. All methods block, and may raise `StorageFailed`."""

    def __init__(self, storage: Directory, name: str) -> None:
        self._storage = storage
        self.name = name
        self.checkpoints = CheckpointLog(storage.sub(self._key("checkpoints")))

    def log(self, state: RunState) -> RunLog:
        """Return the `RunLog` through which the driver of ``state.tenure`` commits checkpoints."""
        return RunLog(self.checkpoints, state.tenure, since=state.first_tenure)

    def _key(self, folder: str, leaf: object = None) -> str:
        return f"{ROOT}/{folder}/{self.name}" + (f"/{leaf}" if leaf is not None else "")

    def _last_in(self, folder: str) -> int:
        """Return the highest tenure that has a file in ``folder``, or 0 if none has."""
        return max(map(_tenure_of, self._keys_in(folder)), default=0)

    def _last_tenure(self) -> int:
        """Return the highest tenure that has a claim or, in case that was lost, a stored state."""
        return max(self._last_in("states"), self._last_in("tenures"))

    def _write_twice(self, key: str, content: bytes) -> None:
        """Write a file's copy and then the file, so that the copy is never the older of the two."""
        self._storage.write(key + COPY, content)
        self._storage.write(key, content)

    def latest_tenure(self) -> tuple[int, Claim]:
        """Return the number of the run's latest tenure, or 0 if it has none, and who has claimed it."""
        tenure = self._last_tenure()
        key = self._key("tenures", tenure)
        content = self._storage.read(key, MAX_STATE_BYTES)
        if content is not None:
            try:
                return tenure, parse(Claim, content, key)
            except InvalidDocument as error:
                log.warning("%s", error)
        return tenure, Claim(owner=None)

    def state(self, tenure: int | None = None) -> RunState | None:
        """Return the run's state, or that of one tenure; None if there is none.

        Raises:
            InvalidDocument: Neither the state's file nor its copy is intact.
            UnsupportedFormat: A newer release has written the state.
        """
        tenure = tenure if tenure is not None else self._last_in("states")
        key = self._key("states", tenure)
        damage = None
        for one in (key, key + COPY):
            if (content := self._storage.read(one, MAX_STATE_BYTES)) is None:
                continue
            path = f"{self._storage.location}/{one}"
            with contextlib.suppress(ValueError):
                state = parse(RunState, json.dumps(FORMAT.decode(content, path)), path)
                if (state.run, state.tenure) == (self.name, tenure):  # unless it was moved by hand
                    if damage:
                        log.warning("%s: using its copy", damage)
                    return state
            damage = f"{path} is damaged"
        if damage:
            raise InvalidDocument(f"{damage}: restore it from a backup, or delete run {self.name}")
        return None

    def write_state(self, state: RunState) -> None:
        """Store the run's status and progress, on behalf of the driver that owns ``state.tenure``.

        Raises:
            LockLost: A later tenure has begun, so the write may have no effect.
        """
        self._write_twice(
            self._key("states", state.tenure), FORMAT.encode(state.model_dump(mode="json"))
        )
        self.check_tenure(state.tenure)

    def replace_state(self, state: RunState | None) -> None:
        """Make ``state`` the state of a copy that has no driver, or leave the copy without a state.

        Any later tenures are deleted, such as one whose state is damaged.
        """
        tenure = 0
        if state is not None:
            tenure = state.tenure
            with contextlib.suppress(LockLost):
                self.write_state(state)
        keys = [*self._keys_in("states"), *self._keys_in("tenures")]
        self._storage.delete([key for key in keys if _tenure_of(key) > tenure])

    def check_tenure(self, tenure: int) -> None:
        """Raise `LockLost` if a later tenure than ``tenure`` has begun."""
        latest = self._last_tenure()
        if latest < tenure:  # as if the file system were not mounted
            raise StorageFailed(f"{self._storage.location} has lost the files of run {self.name}")
        if latest > tenure:
            raise LockLost(f"another driver has taken over run {self.name}")

    def claim(self, tenure: int, claim: Claim) -> RunState | None:
        """Take the run over as the owner of ``tenure``, which fences all earlier drivers.

        Returns the run's stored state, from which the new driver continues, or None if it has none.

        Raises:
            LockLost: Another peer was faster.
            UnsupportedFormat: A newer release has continued the run.
        """
        # Every driver would fail on a newer checkpoint, and a run that has failed loses its inputs.
        self.checkpoints.newest_manifest()
        self._begin(tenure, claim)
        state = self.state()
        return state.updated(tenure=tenure) if state is not None else None

    def _begin(self, tenure: int, claim: Claim) -> None:
        if not self._storage.create(self._key("tenures", tenure), claim.model_dump_json().encode()):
            raise LockLost(f"another peer has taken over run {self.name}")

    def submit(self, submission: FilePart, now: float) -> RunState:
        """Record a new run, which replaces any earlier run of this name that has ended.

        Raises:
            UserError: Another run of this name has not ended.
        """
        tenure, _ = self.latest_tenure()
        state = self.state()
        if state is not None and not state.ended:
            if state.submission != submission:  # or else the request was repeated
                raise already_training(self.name)
        else:
            self.claim(tenure + 1, Claim(owner=None))
            self._storage.delete([self._key("stop")])
            state = RunState(
                run=self.name,
                tenure=tenure + 1,
                first_tenure=tenure + 1,
                submitted=now,
                submission=submission,
                waits_for="a driver",
                needs_driver=True,
            )
            self.write_state(state)
        self._write_twice(self._key("open", 0), b"")
        return state

    def has_inputs(self, submission: FilePart) -> bool:
        """Return True if the storage has this `Submission`, and every input file that it lists."""
        sizes = self._storage.list(self._key("inputs"))
        if self.part_key(submission) not in sizes:
            return False
        files = parse(Submission, self.read_part(submission), "the submission").files
        parts = (part for one in files.values() for part in one)
        return all(sizes.get(self.part_key(part)) == part.size for part in parts)

    def request_stop(self) -> None:
        """Ask the current and all later drivers to stop."""
        self._storage.write(self._key("stop"), b"")
        self._write_twice(self._key("open", 0), b"")  # in case its submission was interrupted

    def stop_requested(self) -> bool:
        """Return True if the storage holds a request to stop this run; see `request_stop`."""
        return self._storage.read(self._key("stop"), 1) is not None

    def close(self, tenure: int) -> None:
        """Clean up a run that has ended in ``tenure``: delete its inputs, and keep its outputs.

        The run is no longer among the `open_runs`, so no shard starts a driver for it.

        Raises:
            LockLost: It has been submitted again.
        """
        inputs = self._storage.list(self._key("inputs"))
        marker = self._key("open", 0)
        self.check_tenure(tenure)
        self._storage.delete([*inputs, self._key("stop"), marker + COPY, marker])

    def delete(self) -> None:
        """Delete a run that has ended, is damaged, or whose submission was interrupted.

        Raises:
            UserError: The run has not ended, or there is no such run.
            LockLost: Another peer has begun a tenure meanwhile; try again.
        """
        tenure = self._last_in("tenures")  # read first, so that no submission is missed
        state = None
        with contextlib.suppress(InvalidDocument):
            state = self.state()
            if state is not None and not state.ended:
                raise UserError(f"run {self.name} has not ended: `paramserver runs stop` ends it")
        if not any(self._keys_in(one) for one in FOLDERS if one != "tenures"):
            raise UserError(f"the cluster's storage has no run {self.name}")
        self._begin(tenure + 1, Claim(owner=None))
        self._delete_before(tenure + 1)

    def _keys_in(self, folder: str) -> list[str]:
        if folder == "stop":
            return [self._key(folder)] if self.stop_requested() else []
        return [*self._storage.list(self._key(folder))]

    def _delete_before(self, tenure: int) -> None:
        """Delete all files of the run except the record of who claimed ``tenure``.

        Raises `LockLost` if another driver has begun a later tenure.
        """
        for folder in FOLDERS:
            keys = [key for key in self._keys_in(folder) if key != self._key("tenures", tenure)]
            self.check_tenure(tenure)
            self._storage.delete(keys)

    def content_sizes(self, *folders: str) -> dict[str, int]:
        """Return the size of each of the run's files in some of the `FOLDERS`, by its key."""
        listings = (self._storage.list(self._key(folder)) for folder in folders)
        return {key: size for listing in listings for key, size in listing.items()}

    def checkpoint_key(self, name: str) -> str:
        """Return the key in the storage of a file in the directory of `checkpoints`."""
        return self._key("checkpoints", name)

    def part_key(self, part: FilePart) -> str:
        """Return the key of a part in the storage."""
        if not part.tenure:
            return self._key("inputs", part.digest)
        return self._key("outputs", f"{part.tenure}-{part.digest}")

    def write_part(self, part: FilePart, content: bytes | bytearray) -> None:
        """Store one piece of a run's file, so that `read_part` can return it."""
        self._storage.write(self.part_key(part), content)

    def link_part(self, part: FilePart, source: Path) -> None:
        """Like `write_part`, with the content of a local file that is never modified."""
        self._storage.write_file(self.part_key(part), source)

    def read_part(self, part: FilePart) -> bytes:
        """Return the verified content of a part; raise `BlobUnavailable` if there is none."""
        content = self._storage.read(self.part_key(part), part.size) or b""
        verify(part, content, self.name)
        return content

    def read_index(self, state: RunState) -> dict[str, tuple[FilePart, ...]]:
        """Return the run's output files as of ``state``, each with the pieces in which it is stored."""
        content = self.read_part(state.index) if state.index is not None else b"{}"
        return parse(Index, content, f"the index of run {self.name}").files

    def delete_unused(self, tenure: int, used: Iterable[FilePart]) -> None:
        """Delete the stored pieces of output files that the run no longer needs.

        These are the pieces written in ``tenure`` or earlier that are not in ``used``.

        Call it only after `write_state` has succeeded for a state that needs no others.
        """
        kept = set(map(self.part_key, used))
        unused = []
        for key in self._storage.list(self._key("outputs")):
            writer = key.rpartition("/")[2].partition("-")[0]
            if key not in kept and writer.isdecimal() and int(writer) <= tenure:
                unused.append(key)
        self._storage.delete(unused)
