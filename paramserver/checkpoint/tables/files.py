"""The files of a table's checkpoint: a manifest, and one safetensors file per slice. No I/O."""

from __future__ import annotations

import json
from typing import Annotated

import safetensors.numpy
from blake3 import blake3
from pydantic import Field

from paramserver.base import content_hash
from paramserver.checkpoint.messages import SliceFile
from paramserver.checkpoint.storage.directory import Content
from paramserver.checkpoint.tensors import encode_tensors
from paramserver.cluster.messages import Folder
from paramserver.config import FrozenModel, TableSpec, parse_strict
from paramserver.errors import BadCheckpoint, InvalidDocument
from paramserver.rpc import Count, Seconds
from paramserver.shard import SliceSnapshot

FORMAT = "paramserver-table/1"
MAX_MANIFEST_BYTES = 4 << 20


class Manifest(FrozenModel):
    """A complete checkpoint of a table.

    Attributes:
        table: The table's name.
        attempt: The ``attempt`` of its entry in the cluster map.
        spec: Its specification.
        time: When the checkpoint started, in Unix seconds. It has all pushes acknowledged by then.
        shards: The number of shards that held the table.
        checkpoint: The checkpoint's ID, which is also the folder of its slices.
        slices: The file of each slice.
    """

    table: Annotated[str, Field(min_length=1, max_length=200)]
    attempt: Count
    spec: TableSpec
    time: Seconds
    shards: Count
    checkpoint: Folder
    slices: tuple[SliceFile, ...]


def encode_manifest(manifest: Manifest) -> bytes:
    """Return a manifest as JSON, with its format and a checksum."""
    document = {"format": FORMAT, **manifest.model_dump(mode="json")}
    return json.dumps({**document, "checksum": _checksum(document)}).encode() + b"\n"


def decode_manifest(content: bytes) -> Manifest:
    """Parse a manifest.

    Raises:
        BadCheckpoint: It is corrupt, or has another format.
    """
    try:
        document = json.loads(content)
        if not isinstance(document, dict):
            raise BadCheckpoint("not a JSON object")
        checksum = document.pop("checksum", None)
        if (version := document.get("format")) != FORMAT:
            raise BadCheckpoint(f"it has format {version!r:.50}, but this version reads {FORMAT!r}")
        if checksum != _checksum(document):
            raise BadCheckpoint("checksum mismatch")
        del document["format"]
        manifest = parse_strict(Manifest, document)
    except (ValueError, RecursionError, InvalidDocument) as error:
        raise BadCheckpoint(str(error)) from None
    if len(manifest.slices) != manifest.spec.slices:
        raise BadCheckpoint(f"{len(manifest.slices)} slices instead of {manifest.spec.slices}")
    return manifest


def _checksum(document: dict[str, object]) -> str:
    return content_hash(json.dumps(document, sort_keys=True).encode())


def encode_slice(snapshot: SliceSnapshot) -> tuple[list[Content], SliceFile]:
    """Return the parts of a slice's file, and its entry in the manifest.

    The parts share the memory of the slice's arrays.
    """
    parts: list[Content] = [*encode_tensors(snapshot.tensors)]
    hasher = blake3()
    for part in parts:
        hasher.update(part)
    return parts, SliceFile(
        sum(map(len, parts)), hasher.hexdigest(), snapshot.updates, snapshot.step
    )


def decode_slice(content: bytes, entry: SliceFile) -> SliceSnapshot:
    """Parse a slice's file.

    Raises:
        BadCheckpoint: It is not the file that ``entry`` describes.
    """
    if content_hash(content) != entry.hash:
        raise BadCheckpoint("checksum mismatch")
    try:
        return SliceSnapshot(entry.updates, entry.step, safetensors.numpy.load(content))
    except (safetensors.SafetensorError, KeyError) as error:
        raise BadCheckpoint(str(error)) from None
