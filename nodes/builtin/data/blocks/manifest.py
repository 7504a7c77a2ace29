"""The manifest of a prepared dataset, which lists its files of rows (blocks) and its statistics.

The manifest's content hash identifies the dataset.
"""

from __future__ import annotations

from typing import Annotated, Literal

from pydantic import BaseModel, ConfigDict, Field, ValidationError

from nodes.builtin.data.schema import Schema
from nodes.errors import DataError

FORMAT = "paramserver-data/5"
HASH_PATTERN = r"^[0-9a-f]{64}$"

SplitName = Literal["train", "validation", "test"]
SPLITS: tuple[SplitName, ...] = ("train", "validation", "test")


class _Record(BaseModel):
    """The base class of the manifest's parts, which are immutable and reject unknown keys."""

    model_config = ConfigDict(
        frozen=True,
        extra="forbid",
        defer_build=True,
        ser_json_bytes="base64",
        val_json_bytes="base64",
        ser_json_inf_nan="constants",
    )


class BlockInfo(_Record):
    """One block file.

    Attributes:
        hash: Its `content_hash`, which is checked when it arrives from another machine.
        checksum: Its XXH3-128 hash, which is fast enough to check whenever a process first uses it.
        size: Its size in bytes.
        rows: Its number of examples.
    """

    hash: Annotated[str, Field(pattern=HASH_PATTERN)]
    checksum: str
    size: Annotated[int, Field(gt=0)]
    rows: Annotated[int, Field(gt=0)]


class SplitInfo(_Record):
    """The training, validation or test split.

    Attributes:
        blocks: Its blocks, in the order of their rows.
        class_counts: The number of rows of each class; empty in a regression.
        weights: The sum of the sample weights of each class, or of all rows if a row has no single
            class. It is empty if the split has no sample weights.
    """

    blocks: tuple[BlockInfo, ...] = ()
    class_counts: tuple[int, ...] = ()
    weights: tuple[float, ...] = ()


class TargetSummary(_Record):
    """Statistics of each regression target over the training split, as the model sees them."""

    minimum: tuple[float, ...] = ()
    maximum: tuple[float, ...] = ()
    variance: tuple[float, ...] = ()


class DatasetManifest(_Record):
    """Everything that a worker needs to train on a dataset, except for the blocks themselves.

    It has no names of files, so it does not depend on where the data came from.

    Attributes:
        format: The version of the manifest and of the blocks.
        data_schema: The shapes, class names and fitted preprocessing.
        splits: The blocks of each split.
        dtype: The type of the stored dense features.
        sparse_width: The number of sparse features, which follow the dense features. Ids are not
            counted as features.
        feature_range: The least and the greatest preprocessed feature value in the training split.
        targets: Statistics of the regression targets.
        reconstruct: True if the targets are the preprocessed features, instead of the stored labels.
        windows: For a text, the number of training windows that are sampled per epoch.
    """

    format: Literal["paramserver-data/5"] = "paramserver-data/5"
    data_schema: Schema
    splits: dict[SplitName, SplitInfo] = Field(min_length=len(SPLITS))
    dtype: Literal["float32", "uint8", "uint16"]
    sparse_width: Annotated[int, Field(ge=0)] = 0
    feature_range: tuple[float, float]
    targets: TargetSummary = Field(default_factory=TargetSummary)
    reconstruct: bool = False
    windows: Annotated[int, Field(gt=0)] | None = None

    @property
    def blocks(self) -> list[BlockInfo]:
        """The descriptions of the dataset's blocks (its files of rows), for all splits together."""
        return [block for split in SPLITS for block in self.splits[split].blocks]

    @property
    def weighted(self) -> bool:
        """True if any split has sample weights."""
        return any(split.weights for split in self.splits.values())

    def to_bytes(self) -> bytes:
        """Return the manifest as JSON."""
        return self.model_dump_json().encode()

    @staticmethod
    def from_bytes(content: bytes) -> DatasetManifest:
        """Parse the result of `to_bytes`.

        Raises:
            DataError: It is not a manifest of this version.
        """
        try:
            return DatasetManifest.model_validate_json(content)
        except ValidationError as error:
            first = error.errors(include_url=False)[0]
            raise DataError(
                f"the data's manifest is not in the format {FORMAT} "
                f"({'.'.join(map(str, first['loc']))}: {first['msg']}): install the same version "
                "of paramserver on every machine"
            ) from None
