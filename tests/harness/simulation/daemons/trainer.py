"""A cheap and exact stand-in for training, under the real `StoredDriver`.

Its weights are one line for each step, with the tenure that trained it, and its log has the same lines.
So a checkpoint that is combined with older files, or with those of another term, is noticed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from paramserver.base import content_hash
from paramserver.checkpoint import MODEL_FILE, Manifest
from paramserver.checkpoint.messages import SliceFile, StoredSlice
from paramserver.checkpoint.runs.saved import folder_name
from paramserver.config import TableSpec
from paramserver.errors import BadCheckpoint, StorageFailed
from paramserver.remote import RunWriter, StoredDriver
from paramserver.training import EVENTS_FILE, Result
from tests.harness.simulation.loop import InvariantViolation

STEP_SECONDS = 0.7
STEPS_PER_CHECKPOINT = 3
MAX_CHAIN = 2
PADDING = b" " * 4000
"""Makes a checkpoint's file large enough to take time on a slow link."""
SPEC = TableSpec(size=1)


class Trainer:
    """Trains in one tenure, for as long as ``on_step`` returns True for the next step."""

    def __init__(self, writer: RunWriter, on_step: Callable[[int, int], bool]) -> None:
        self._writer = writer
        self._on_step = on_step
        self._result = Result(writer.state.run, "simulation")
        self._lines: list[bytes] = []
        self._saved = 0
        self._is_stopping = False
        self.driver = StoredDriver(None, writer, self._result, self._stop, lambda: None)

    def _stop(self, reason: str) -> bool:
        self._is_stopping = True
        return True

    async def train(self) -> None:
        """Resume from the newest checkpoint, and train until the end or a stop."""
        writer = self._writer
        lines = self._lines
        self._resume()
        while not self._is_stopping and self._on_step(writer.state.tenure, len(lines) + 1):
            await asyncio.sleep(STEP_SECONDS)
            lines.append(f"{len(lines) + 1} {writer.state.tenure}\n".encode())
            with (writer.directory / EVENTS_FILE).open("ab") as file:
                file.write(lines[-1])
            self._result.steps = len(lines)
            if len(lines) % STEPS_PER_CHECKPOINT == 0 or self._is_stopping:
                try:
                    self._save()
                    writer.log.write_error = None
                except StorageFailed as error:
                    writer.log.write_error = str(error)
        (writer.directory / MODEL_FILE).write_bytes(b"".join(lines))
        self._result.status = "stopped" if self._is_stopping else "done"

    def _resume(self) -> None:
        writer = self._writer
        log = writer.log.checkpoints
        if not writer.stored.has_inputs(writer.state.submission):
            raise InvariantViolation("a driver lacks the run's inputs")
        weights = b""
        for position in writer.log.positions()[:1]:
            try:
                manifest = log.read(position)
                for name, digest in manifest.files.items():
                    weights += log.read_file(manifest.folders[name], name, digest).lstrip()
            except BadCheckpoint as error:
                raise InvariantViolation(f"a driver cannot resume: {error}") from None
        events = writer.directory / EVENTS_FILE
        events.touch()
        if not events.read_bytes().startswith(weights):
            raise InvariantViolation("the run's files do not belong to its checkpoint")
        events.write_bytes(weights)
        self._lines += weights.splitlines(keepends=True)

    def _save(self) -> None:
        """Store the files and then a checkpoint, as a script's driver does. Most are increments."""
        log = self._writer.log
        self._writer.sync({})
        position, previous = log.take_over()
        step = len(self._lines)
        files: list[SliceFile] = []
        chain: tuple[str, ...] = ()
        if previous is not None and previous == log.newest and len(previous.chain) < MAX_CHAIN:
            files = [file._replace(age=file.age + 1) for file in previous.slices[0].files]
            chain = (previous.folder, *previous.chain)
        content = PADDING + b"".join(self._lines[self._saved if chain else 0 :])
        files.append(SliceFile(len(content), content_hash(content), 0, 0))
        manifest = Manifest(
            table="run",
            spec=SPEC,
            owner=log.owner,
            time=0.0,
            shards=1,
            folder=folder_name(position, 1, step, log.owner),
            slices=(StoredSlice(step, step, files),),
            chain=chain,
        )
        log.checkpoints.directory.write([*manifest.sizes][-1], content)
        log.commit(position, manifest)
        self._saved = step
        log.collect(2)
