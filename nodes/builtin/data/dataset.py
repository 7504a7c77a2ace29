"""A prepared dataset, and minibatch extraction from it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, lru_cache, partial
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.blocks.manifest import DatasetManifest
from nodes.builtin.data.blocks.order import EpochOrder
from nodes.builtin.data.blocks.split import Split
from nodes.builtin.data.blocks.store import BlockStore, Fetch
from nodes.builtin.data.config import Task
from nodes.builtin.data.encoded import IdBatch, Labels
from nodes.builtin.data.schema import Schema
from paramserver.base import Floats, pluralize
from paramserver.files import Cache

PIXEL_SCALE = 1.0 / 255.0
MAX_CACHED_EPOCH_ORDERS = 3

Augment = Callable[[Floats, int, int, npt.NDArray[np.int64]], None]
"""Changes preprocessed training features [rows, features] in place.

Its other arguments are the seed, the epoch and each row's index in the training split. A row's
result must depend on nothing else, so that it is the same on whichever worker computes it.
"""


@dataclass(frozen=True, repr=False, eq=False)
class Dataset:
    """Training, validation and test splits, read on demand from blocks in the data cache.

    All values are finite and all labels in range. Labels are int32 class indices [rows], or [rows,
    positions] for sequences. Regression targets are float32 [rows, outputs], standardized if
    `schema.target` is set. A multi-label classification has such a target, 0 or 1, for each class. In a
    text, there is a training row for every offset, and the label at each position is the next
    character. If `schema.ids` is set, the methods that copy examples also return their ids; otherwise
    they return None.

    `Split.features` and `Split.labels` read a whole split into memory. The features are then
    [rows, features]: either float32 and preprocessed, or integers that still need `schema.transform`.
    Training rows that fill more than one block are not in the order of the source.

    Attributes:
        name: The name used in messages.
        schema: The shapes, class names and preprocessing.
        store: The blocks.
        augment: The random augmentation that is applied to every training minibatch.
    """

    name: str
    schema: Schema
    store: BlockStore
    augment: Augment | None = None

    @staticmethod
    def open(digest: str, fetch: Fetch | None = None, name: str = "data") -> Dataset:
        """Open a dataset that was prepared on this or on another machine.

        Args:
            digest: The dataset's `fingerprint`.
            fetch: Provides the manifest and the blocks that this machine's cache lacks.
            name: The name used in messages.

        Raises:
            DataError: The manifest is invalid, or is not available.
            NotReady: The cache is not writable.
        """
        store = BlockStore(Cache.default(), digest, fetch)
        return Dataset(name, store.manifest.data_schema, store)

    def __repr__(self) -> str:
        return f"<{self}>"

    def __str__(self) -> str:
        train = len(self.train)
        validation = len(self.validation)
        test = len(self.test)
        if self.manifest.windows is not None:
            sizes = (("validation", validation), ("test", test))
            held_out = "".join(f", {size:,} for {split}" for split, size in sizes if size)
            return (
                f"dataset {self.name}: {train + self.features:,} training characters, "
                f"vocabulary size {self.outputs:,}, {pluralize(self.examples, 'window')} of "
                f"{self.features} per epoch{held_out}"
            )
        nouns = ("target",) if self.task == "regression" else ("class", "classes")
        middle = f", {validation:,} validation" if validation else ""
        inputs = pluralize(self.features, "feature")
        ids = self.schema.ids
        if ids is not None:
            inputs = pluralize(ids.fields, "id field") if ids.fields else "sparse features"
            if self.features > 0:
                inputs += f" and {pluralize(self.features, 'dense feature')}"
        weights = ", sample weights" if self.train.weighted else ""
        return (
            f"dataset {self.name}: {train:,} training{middle} and {test:,} test rows, "
            f"{inputs}, {pluralize(self.outputs, *nouns)}{weights}"
        )

    @property
    def manifest(self) -> DatasetManifest:
        """The manifest, which lists the dataset's files of rows (blocks) and its statistics."""
        return self.store.manifest

    @cached_property
    def train(self) -> Split:
        """The training split."""
        return Split(self.store, "train")

    @cached_property
    def validation(self) -> Split:
        """The validation split; may have no rows."""
        return Split(self.store, "validation")

    @cached_property
    def test(self) -> Split:
        """The test split; may have no rows."""
        return Split(self.store, "test")

    @property
    def task(self) -> Task:
        """Classification, regression or multi-label classification."""
        return self.schema.task

    @property
    def features(self) -> int:
        """The number of features per example."""
        return self.schema.features

    @property
    def shape(self) -> tuple[int, ...]:
        """The shape of one example before flattening."""
        return self.schema.shape

    @property
    def outputs(self) -> int:
        """The number of classes or regression targets."""
        return self.schema.outputs

    @property
    def class_names(self) -> tuple[str, ...]:
        """The class names; empty if the classes are integers from 0."""
        return self.schema.class_names

    @property
    def examples(self) -> int:
        """The number of training examples per epoch."""
        return self.manifest.windows or len(self.train)

    def order(self, seed: int, epoch: int) -> npt.NDArray[np.int64]:
        """Return the indices of the training rows in the order in which the given epoch visits them."""
        return self._order(seed, epoch).rows(0, self.examples)

    def buffers(self, rows: int) -> tuple[Floats, Labels]:
        """Allocate zeroed feature and label arrays for a minibatch of ``rows`` examples.

        Returns:
            float32 features [rows, features], and labels or targets with the dtype and trailing
            shape described in `Dataset`.
        """
        return self.train.buffers(rows)

    def minibatch(
        self,
        seed: int,
        epoch: int,
        start: int,
        stop: int,
        x: Floats,
        y: npt.NDArray[Any],
        w: Floats | None = None,
    ) -> IdBatch | None:
        """Copy the training rows at positions ``[start, stop)`` of an epoch into ``x`` and ``y``.

        The result depends only on the arguments and the manifest, and takes the same time at any
        position. The blocks that follow are loaded in the background. `Split` describes ``w``.

        Raises:
            DataError: A block is missing or damaged, and cannot be fetched.
            IndexError: A position is beyond the epoch.
        """
        order = self._order(seed, epoch)
        rows = order.rows(start, stop)
        blocks = self.train.blocks
        if len(blocks) > 1:
            ahead = order.take_blocks_ahead()
            if ahead:
                self.store.prefetch(blocks[number] for number in ahead)
        ids = self.train.gather(rows, x, y, w)
        if self.augment is not None:
            self.augment(x, seed, epoch, rows)
            if self.manifest.reconstruct:
                y[...] = x
        return ids

    def batch(
        self, indices: npt.NDArray[np.int64], x: Floats, y: npt.NDArray[Any]
    ) -> IdBatch | None:
        """Copy the training rows ``indices``, preprocessed but not augmented, into ``x`` and ``y``.

        Raises:
            IndexError: An index is out of range.
        """
        return self.train.gather(indices, x, y)

    def fingerprint(self) -> str:
        """Return the manifest's content hash, which covers the schema and every row."""
        return self.store.digest

    @cached_property
    def _order(self) -> Callable[[int, int], EpochOrder]:
        """A function from a seed and an epoch to that epoch's order, which keeps the recent ones."""
        sizes = [block.rows for block in self.train.blocks]
        order = partial(EpochOrder, sizes=sizes, samples=self.manifest.windows)
        return lru_cache(MAX_CACHED_EPOCH_ORDERS)(order)
