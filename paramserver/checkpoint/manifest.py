"""The manifest, which describes one checkpoint of a table or of a run. No I/O.

A manifest lists every file of its checkpoint with its size and BLAKE3 hash, and has a checksum of its
own. Damage to any file of a checkpoint is therefore detected when that file is read.
"""

from __future__ import annotations

import json
from typing import Annotated, Any, NamedTuple, Self

from pydantic import (
    Field,
    ValidationError,
    ValidationInfo,
    field_serializer,
    field_validator,
    model_validator,
)

from paramserver.base import StoredFormat
from paramserver.checkpoint.messages import FileName, StoredSlice
from paramserver.cluster.messages import CleanShutdown, Folder
from paramserver.config import FrozenModel, StoredRunSpec, TableSpec
from paramserver.errors import BadCheckpoint
from paramserver.migrations import migrate_manifest
from paramserver.rpc import Count, Seconds
from paramserver.scheduler import SavedProgress, StoredProgress, read_progress

FORMAT = StoredFormat("paramserver-checkpoint", version=16, oldest=13, migrate=migrate_manifest)
"""The format of a checkpoint.

Its version covers the manifest and every file that it lists, because the manifest is always read first.
"""
MAX_MANIFEST_BYTES = 32 << 20


class FileDigest(NamedTuple):
    """The size in bytes and the BLAKE3 hash that a file of a checkpoint must have."""

    size: Count
    hash: str


class SavedRun(FrozenModel):
    """What a run's checkpoint has in addition to its table.

    Attributes:
        spec: The run's specification, which includes its recipe.
        progress: The scheduler's state, which says which examples have been trained.
    """

    spec: StoredRunSpec
    progress: StoredProgress

    @field_validator("progress", mode="plain")
    @classmethod
    def _read_progress(cls, state: Any, info: ValidationInfo) -> Any:
        """Parse the scheduler's saved state, and check that it fits the field ``spec``.

        The check is skipped if ``spec`` has failed its own validation.
        """
        if isinstance(state, SavedProgress) or "spec" not in info.data:
            return state
        try:
            return read_progress(state, info.data["spec"])
        except BadCheckpoint as error:
            raise ValueError(error.text) from None

    @field_serializer("progress")
    def _write_progress(self, progress: StoredProgress) -> dict[str, Any]:
        return progress.to_dict()


class Manifest(FrozenModel):
    """The description of a complete checkpoint, which lists all its files with their hashes.

    Attributes:
        table: The table's name.
        spec: The table's specification; None for a script without sparse tables, which has no table.
        owner: The ID of the only writer of the checkpoint's segment of the log. The writer is an
            attempt of a table, or the driver of a run.
        time: When the checkpoint started, in Unix seconds. The checkpoint contains every push that was
            acknowledged by then.
        shards: The number of shards that held the table.
        folder: The folder of the files that the checkpoint has written.
        slices: The version and the files of each slice.
        opaque: Further files by name, whose content only the run's task interprets.
        run: The state of the run; None for a table of the client library.
        chain: The folders of the earlier checkpoints whose files it inherits, the newest first; see
            `paramserver.checkpoint.runs.chains`.
        shutdowns: If a versioned table was saved for a shutdown, its latest clean shutdowns in a row,
            with this one last. They tell its clients that they can go on after the restart.
        notice: Tells the user which of its state belongs to a removed feature. It is not stored.
    """

    table: Annotated[str, Field(min_length=1, max_length=200)]
    spec: TableSpec | None
    owner: str
    time: Seconds
    shards: Count
    folder: Folder
    slices: tuple[StoredSlice, ...]
    opaque: dict[FileName, FileDigest] = Field(default_factory=dict)
    run: SavedRun | None = None
    chain: tuple[Folder, ...] = ()
    shutdowns: tuple[CleanShutdown, ...] = ()
    notice: str | None = Field(default=None, exclude=True)

    @model_validator(mode="after")
    def _check(self) -> Self:
        if self.spec is None and self.run is None:
            raise ValueError("it describes neither a table nor a run")
        slices = self.spec.slices if self.spec is not None else 0
        if len(self.slices) != slices or not all(one.files for one in self.slices):
            raise ValueError(f"it does not list the files of {slices} slices")
        if any(file.age > len(self.chain) for one in self.slices for file in one.files):
            raise ValueError("its chain lacks the folder of a file")
        if self.run is None:
            return self
        if self.run.spec.table != self.spec:
            raise ValueError("the run's table does not match its specification")
        steps = {one.step for one in self.slices}
        is_bsp = self.spec is not None and self.spec.consistency == "bsp"
        if is_bsp and steps - {self.run.progress.updates}:
            raise ValueError("the run and its slices are not at the same step")
        return self

    def table_spec(self) -> TableSpec:
        """Return `spec` to a caller that needs a table; raise `BadCheckpoint` if there is none."""
        if self.spec is None:
            raise BadCheckpoint(f"checkpoint {self.folder} is a script's, and has no table")
        return self.spec

    @property
    def files(self) -> dict[str, FileDigest]:
        """All files of the checkpoint by name, including the inherited ones."""
        return self.opaque | {
            slice_file_name(index, number): FileDigest(file.size, file.hash)
            for index, stored in enumerate(self.slices)
            for number, file in enumerate(stored.files)
        }

    @property
    def folders(self) -> dict[str, str]:
        """The folder of each of the `files`, by name."""
        by_age = self.folder, *self.chain
        return dict.fromkeys(self.opaque, self.folder) | {
            slice_file_name(index, number): by_age[file.age]
            for index, stored in enumerate(self.slices)
            for number, file in enumerate(stored.files)
        }

    @property
    def digests(self) -> dict[str, FileDigest]:
        """The `files`, by their keys in the log's directory."""
        folders = self.folders
        return {f"{folders[name]}/{name}": file for name, file in self.files.items()}

    @property
    def sizes(self) -> dict[str, int]:
        """The size of each of the `files`, by its key in the log's directory."""
        return {key: file.size for key, file in self.digests.items()}

    def flattened(self) -> Manifest:
        """Return the manifest for a self-contained copy of this checkpoint.

        In that copy, the files that were inherited from earlier checkpoints are in its own folder.
        """
        slices = tuple(
            stored._replace(files=[file._replace(age=0) for file in stored.files])
            for stored in self.slices
        )
        return self.model_copy(update={"slices": slices, "chain": ()})


def slice_file_name(index: int, number: int) -> str:
    """Return the name of the file with this ``number`` among the files of slice ``index``."""
    return f"{index:04d}-{number:04d}.safetensors"


def encode_manifest(manifest: Manifest) -> bytes:
    """Return a manifest as JSON, with its format and a checksum."""
    return FORMAT.encode(manifest.model_dump(mode="json"))


def decode_manifest(content: bytes, where: str = "the manifest") -> Manifest:
    """Parse a manifest. It is validated even if its checksum matches, because it may be forged.

    Raises:
        BadCheckpoint: It is corrupt.
        UnsupportedFormat: It is too new or too old. The message names it as ``where``.
    """
    try:
        document = FORMAT.decode(content, where)
        # Validate as JSON: pydantic then limits the depth, and rejects strings for numbers.
        return Manifest.model_validate_json(json.dumps(document), strict=True)
    except ValidationError as error:
        detail = error.errors(include_url=False)[0]
        path = list(detail["loc"])
        if path[:2] == ["run", "spec"]:
            del path[2:3]  # pydantic inserts the kind of run, which is no key of the document
        key = ".".join(map(str, path[:4]))  # a forged key may be any text
        key = f"{key!r:.100}: " if key else ""
        raise BadCheckpoint(f"{key}{detail['msg']}") from None
    except ValueError as error:
        raise BadCheckpoint(str(error)) from None
    except RecursionError, LookupError, TypeError, AttributeError:
        raise BadCheckpoint("it is not a manifest") from None
