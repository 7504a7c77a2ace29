"""The inputs of a detached run, as its submitter hands them over and as its driver reads them."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from nodes.run.settings import RunSettings
from paramserver.checkpoint import Checkpoint, ObjectUrl, decode_manifest, encode_manifest
from paramserver.errors import BadCheckpoint, BlobUnavailable
from paramserver.launch import PeerTemplates
from paramserver.remote import CHECKPOINT_PREFIX, MANIFEST_FILE, RunWriter, Submission, parse
from paramserver.training import EVENTS_FILE

DATA_PREFIX = "data/"
"""The prefix of the submitted files that hold a recipe's dataset, or a script's project."""
LOCATION_INPUT = "location"
"""The submitted file with the path of the run's directory on the user's machine, for messages."""
LOCAL_KEYS = {
    *("host", "port", "advertise", "secret_file", "tls", "insecure"),
    *("shared_cache", "storage", "zookeeper"),
}
"""The keys of ``cluster`` whose paths and addresses are valid only on the user's machine."""

InputFiles = dict[str, Callable[[], bytes] | Path]
"""Files by name. Each is a path, or a blocking function that returns its content."""


@dataclass(frozen=True)
class RunInputs:
    """All that a driver on another machine needs to train a run.

    Attributes:
        recipe: The run's settings.
        files: Its data or its project, and what it starts from.
        driver: The module that a host's daemon runs as the driver.
        templates: The commands from which it builds those of its peers.
    """

    recipe: dict[str, Any]
    files: Mapping[str, Callable[[], bytes] | Path]
    driver: str
    templates: PeerTemplates | None = None


def inputs_for_hosts(
    settings: RunSettings, files: InputFiles, driver: str, location: Path
) -> RunInputs:
    """Return the inputs of a run over SSH in ``location``, without the `LOCAL_KEYS`.

    The section ``cluster`` has only the keys that were set. With its defaults filled in, it would
    seem to ask for two peers, or for a single shard, however many hosts there are.
    """
    cluster = settings.cluster.model_dump(mode="json", exclude_unset=True, exclude=LOCAL_KEYS)
    recipe = {**settings.dump(), "cluster": cluster, "status": {}}
    return RunInputs(recipe, {**files, LOCATION_INPUT: partial(os.fsencode, location)}, driver)


def checkpoint_files(checkpoint: Checkpoint) -> InputFiles:
    """Return the files with which a run resumes from ``checkpoint``.

    Verify it first, because the driver gets no older one to fall back to.
    """
    files: InputFiles = {MANIFEST_FILE: partial(encode_manifest, checkpoint.with_own_state())}
    for name, folder in checkpoint.manifest.folders.items():
        path = checkpoint.directory.parent / folder / name
        if not isinstance(checkpoint.directory, ObjectUrl) and path.is_file():
            files[CHECKPOINT_PREFIX + name] = path  # which is streamed
        else:
            files[CHECKPOINT_PREFIX + name] = partial(checkpoint.read, name)
    events = checkpoint.home / EVENTS_FILE
    if os.path.isfile(events) and os.access(events, os.R_OK):  # another user's events are private
        files[EVENTS_FILE] = events
    return files


class StoredInputs:
    """Reads a run's inputs for its driver. It blocks, and raises `BlobUnavailable` for a lost file.

    Attributes:
        writer: The run in the storage.
        recipe: The run's settings, which are not validated yet.
        files: The parts of each submitted file.
    """

    def __init__(self, writer: RunWriter) -> None:
        submission = parse(Submission, writer.read(writer.state.submission), "its document")
        self.writer = writer
        self.recipe = submission.recipe
        self.files = submission.files

    def read(self, name: str) -> bytes:
        """Return the content of a submitted file."""
        if name not in self.files:
            raise BlobUnavailable(f"it has no file {name:.100}")
        return b"".join(map(self.writer.read, self.files[name]))

    def extract(self, names: Iterable[str]) -> None:
        """Download the submitted files ``names`` into the run's directory, skipping those that exist.

        The names must not come from the submitter, because the directory may have links to other
        files.
        """
        absent = (name for name in names if not (self.writer.directory / name).exists())
        self.writer.download({name: self.files[name] for name in absent if name in self.files})

    def checkpoint(self) -> Checkpoint | None:
        """Return the run's newest checkpoint, which may be the submitted one, if it has any.

        Raises:
            BadCheckpoint: All checkpoints are damaged, or belong to another run.
        """
        writer = self.writer
        self.extract([EVENTS_FILE])
        if MANIFEST_FILE in self.files and not writer.log.positions():
            self.extract(name for name in self.files if name.startswith(CHECKPOINT_PREFIX))
            staging = writer.directory / CHECKPOINT_PREFIX
            writer.log.add_copy(decode_manifest(self.read(MANIFEST_FILE)).flattened(), staging)
            shutil.rmtree(staging)
        checkpoint = writer.log.latest()
        if checkpoint is None:
            return None
        if checkpoint.spec.name != writer.state.run:
            raise BadCheckpoint(
                f"{checkpoint.directory.name} is not a checkpoint of run {writer.state.run}"
            )
        return replace(checkpoint, home=writer.directory)
