"""Writes a dataset into the cache, in bounded memory."""

from __future__ import annotations

import contextlib
import math
from collections import deque
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple, Self

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.blocks.block import Block
from nodes.builtin.data.blocks.manifest import (
    SPLITS,
    BlockInfo,
    DatasetManifest,
    SplitInfo,
    SplitName,
    TargetSummary,
)
from nodes.builtin.data.blocks.scatter import RowBuffer, Scatter
from nodes.builtin.data.blocks.statistics import Moments
from nodes.builtin.data.blocks.store import BLOCK_SUFFIX, MANIFEST_FILE, BlockStore, checksum
from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.dataset import Dataset
from nodes.builtin.data.encoded import Encoded, Rows, Sparse, fits_float32
from nodes.builtin.data.preparation.shifts import OFFSETS, with_shifts
from nodes.builtin.data.preparation.splitting import SPLIT_CODES
from nodes.builtin.data.schema import Schema
from nodes.errors import DataError
from nodes.run import ProgressMeter
from paramserver.base import Doubles, content_hash
from paramserver.checkpoint import Tensors, encode_tensors
from paramserver.files import Cache, Reservation
from paramserver.operating_system import allowed_cores
from paramserver_kernels.device.cache import write_atomic

BLOCK_BYTES = 4 << 20
"""The size of a block, unless a single row is larger."""
RUN_BYTES = 64 << 20
"""The amount of training data that is shuffled in memory."""
MAX_THREADS = 4
"""Threads that gather, hash and write blocks."""
LABEL_TYPES = {"classification": "i4", "regression": "f8", "multilabel": "u1"}


class _Written(NamedTuple):
    """The description of a training block that has been written, with statistics of its rows.

    ``low`` and ``high`` bound its features, and ``moments`` summarizes its regression targets.
    ``weights`` is its part of `SplitInfo.weights`.
    """

    info: BlockInfo
    low: float
    high: float
    moments: Moments | None
    weights: list[Doubles]


class BlockWriter:
    """Writes encoded examples as blocks and a manifest. Use it as a context manager.

    Validation and test rows keep their order. Training rows that fill more than one block are
    shuffled, so that every block is a random sample of them. The result depends on the sequence of
    each split's rows, but not on the batches in which they are added. Nothing is left in the cache
    unless `finish` succeeds.

    Args:
        name: The dataset's name, for messages.
        config: A recipe's `data` section, of which the writer applies `shift_augmentation`,
            `reconstruct` and `standardize_target`.
        schema: The description of the examples. The writer fits its `target`, unless it has
            one. Its `transform` is applied per minibatch, and only to features of an integer type.

    Raises:
        DataError: ``config`` asks for something that this kind of data does not support.
        NotReady: From any method, if the disk is full or the cache is not writable.

    Examples:
        ```python
        with BlockWriter(name, config, schema) as writer:
            for x, y in batches:
                writer.add(splitter.assign(y), x, y)
            return writer.finish()
        ```
    """

    def __init__(self, name: str, config: DataConfig, schema: Schema) -> None:
        if config.shift_augmentation is not None and len(schema.shape) not in (2, 3):
            raise DataError(
                f"{name}: data.shift_augmentation requires images, but examples have shape "
                f"{list(schema.shape)}"
            )
        if config.reconstruct and (config.kind == "text" or schema.ids is not None):
            kind = "text" if schema.ids is None else "sparse features"
            raise DataError(f"{name}: data.reconstruct is not supported for {kind}")
        self._name = name
        self._config = config
        self._schema = schema
        self._cache = Cache.default()
        self._classes = schema.outputs if schema.task == "classification" else 0
        self._counts = {split: np.zeros(self._classes, np.int64) for split in SPLITS}
        self._blocks: dict[SplitName, list[BlockInfo]] = {split: [] for split in SPLITS}
        self._weights: dict[SplitName, list[Doubles]] = {split: [] for split in SPLITS}
        self._held_out = {split: RowBuffer(BLOCK_BYTES) for split in SPLITS[1:]}
        self._layout: tuple[Any, int] | None = None
        self._windows: int | None = None
        self._room = Reservation(self._cache)
        self._pending: deque[tuple[Future[None], int]] = deque()

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            self._directory = stack.enter_context(self._cache.scratch())
            threads = min(len(allowed_cores()), MAX_THREADS)
            self._threads = stack.enter_context(ThreadPoolExecutor(threads, "write-blocks"))
            self._adder = stack.enter_context(ThreadPoolExecutor(1, "add-rows"))
            self._scatter = Scatter(self._directory, RUN_BYTES)
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *exception: object) -> None:
        self._adder.shutdown(cancel_futures=True)
        self._threads.shutdown(cancel_futures=True)
        self._stack.close()

    def add(
        self, split: SplitName | npt.NDArray[np.uint8], x: Encoded, y: npt.NDArray[Any]
    ) -> None:
        """Add examples in the background. The arrays must not be changed afterward.

        Args:
            split: One split for all rows, or the split of each row as returned by `Splitter.assign`.
            x: The features; their type and their widths are the same in every call. Either all rows
                of a split have sample weights, which are positive, or none has.
            y: Class indices [rows], or regression targets [rows, outputs] in their original units.
        """
        y = y.astype(LABEL_TYPES[self._schema.task], copy=False)
        rows = Block(_stored(x), y if self._classes else y.reshape(len(y), self._schema.outputs))
        self._check_layout(rows)
        if not isinstance(split, str) and len(split) != len(rows):
            raise ValueError(f"{self._name}: {len(split)} splits for {len(rows)} rows")
        self._wait(RUN_BYTES // 2)
        self._pending.append((self._adder.submit(self._distribute, split, rows), rows.nbytes))

    def add_training_text(self, text: npt.NDArray[Any], windows: int) -> None:
        """Add a text as the whole training split; an example may start at any of its offsets.

        Args:
            text: Vocabulary indices [characters], uint8 or uint16.
            windows: The number of examples to sample per epoch.
        """
        self._wait()
        context = self._schema.features
        step = BLOCK_BYTES // text.itemsize
        self._windows = windows
        self._layout = (text.dtype.name, 0)
        self._room.add(text.nbytes)
        with self._cache.writing():
            for start in range(0, len(text) - context, step):
                piece = text[start : start + step + context]  # blocks overlap by one window
                self._blocks["train"].append(self._write({"text": piece}, len(piece) - context))
                self._counts["train"] += np.bincount(piece[:-context], minlength=self._classes)

    def finish(self) -> Dataset:
        """Write the remaining blocks and the manifest, and return the dataset.

        Raises:
            DataError: The training split is empty, or a value is not finite.
        """
        self._wait()
        if not self._scatter.rows and not self._blocks["train"]:
            raise DataError(
                f"{self._name}: the training split is empty: add rows, or lower data.test"
            )
        with self._cache.writing():
            for split, buffer in self._held_out.items():
                self._write_held_out(split, buffer.drain())
            manifest = self._manifest(*self._write_training_rows())
            content = manifest.to_bytes()
            digest = content_hash(content)
            entry = self._cache.hold(digest)
            # Existing files are replaced, which repairs damaged ones.
            for file in {block.hash + BLOCK_SUFFIX for block in manifest.blocks}:
                (self._directory / file).replace(entry.path / file)
            write_atomic(entry.path / MANIFEST_FILE, content)
        dataset = Dataset(self._name, manifest.data_schema, BlockStore(self._cache, digest))
        entry.release()
        return dataset

    def _check_layout(self, rows: Block) -> None:
        """Raise ValueError if rows do not match the schema or the earlier rows."""
        x = rows.x
        layout = x.dense.dtype.name, x.width - x.dense.shape[1]
        self._layout = self._layout or layout
        if layout != self._layout or x.width != self._schema.features or len(x) != len(rows):
            raise ValueError(
                f"{self._name}: {len(x)} rows of {x.width} features {layout} do not fit"
            )
        ids = x.sparse if x.sparse is not None and x.sparse.width is None else None
        expected = self._schema.ids
        if (ids is None) != (expected is None) or (
            ids and expected and expected.fields and (np.diff(ids.indptr) != expected.fields).any()
        ):
            raise ValueError(f"{self._name}: the rows' ids do not fit {expected}")

    def _wait(self, backlog: int = 0) -> None:
        """Wait until fewer than ``backlog`` bytes of rows are queued for the background thread.

        An error that occurred on that thread is raised here.
        """
        pending = self._pending
        while pending and (pending[0][0].done() or sum(size for _, size in pending) >= backlog):
            pending.popleft()[0].result()

    def _distribute(self, split: SplitName | npt.NDArray[np.uint8], rows: Block) -> None:
        if isinstance(split, str):
            self._add(split, rows)
            return
        for name, code in SPLIT_CODES.items():
            self._add(name, rows[np.flatnonzero(split == code)])

    def _add(self, split: SplitName, rows: Block) -> None:
        if not len(rows):
            return
        if self._config.shift_augmentation in ("all", split):
            copies = 1 + len(OFFSETS)
            given = rows.x.weights
            weights = None if given is None else np.tile(given, copies)
            shifted = Encoded(with_shifts(rows.x.dense, self._schema.shape), None, weights)
            rows = Block(shifted, np.concatenate([rows.y] * copies))
        if self._classes:
            self._counts[split] += np.bincount(rows.y.reshape(-1), minlength=self._classes)
        self._room.add(rows.nbytes)
        with self._cache.writing():
            if split == "train":
                self._scatter.add(rows)
            else:
                self._write_held_out(split, self._held_out[split].add(rows))

    def _write(self, tensors: Tensors, rows: int) -> BlockInfo:
        content = b"".join(encode_tensors(tensors))
        digest = content_hash(content)
        write_atomic(self._directory / (digest + BLOCK_SUFFIX), content)
        return BlockInfo(hash=digest, checksum=checksum(content), size=len(content), rows=rows)

    def _write_held_out(self, split: SplitName, blocks: Iterator[Block]) -> None:
        for block in blocks:
            self._feature_range(block)
            self._blocks[split].append(self._write(block.tensors(), len(block)))
            self._weights[split] += self._sum_weights(block)

    def _sum_weights(self, block: Block) -> list[Doubles]:
        """Sum a block's sample weights by class, or in total if the data has no classes.

        The result is a list of one array, or an empty list if the block has no sample weights.
        """
        if block.x.weights is None:
            return []
        classes = block.y if self._classes else np.zeros(len(block), np.intp)
        return [np.bincount(classes, block.x.weights, self._classes).astype(np.float64)]

    def _write_training_rows(self) -> tuple[tuple[float, float], Moments | None]:
        """Shuffle the training rows and write them to block files.

        The result is the minimum and maximum of the features, and the statistics of any regression
        targets.
        """
        if self._windows is not None:
            return (0.0, self._classes - 1.0), None
        low = math.inf
        high = -math.inf
        moments = None
        with ProgressMeter(f"shuffling {self._name}", self._scatter.rows) as progress:
            for block in self._training_blocks():
                self._blocks["train"].append(block.info)
                self._weights["train"] += block.weights
                low = min(low, block.low)
                high = max(high, block.high)
                if block.moments is not None:
                    moments = moments.merge(block.moments) if moments else block.moments
                progress.advance(block.info.rows)
        return (low, high), moments

    def _training_blocks(self) -> Iterator[_Written]:
        """Write the shuffled rows, reading the next group while the current group is written."""
        pending: Iterator[_Written] = iter(())
        for rows, order in self._scatter.groups():
            count = min(math.ceil(rows.nbytes / BLOCK_BYTES), len(rows))
            write = partial(self._write_training_block, rows)
            if count == 1 and len(rows) == self._scatter.rows:
                yield write(slice(None))
                return
            previous = pending
            pending = self._threads.map(write, np.array_split(order, count))
            yield from previous
        yield from pending

    def _write_training_block(self, group: Block, rows: Rows) -> _Written:
        block = group[rows]
        moments = None
        low, high = self._feature_range(block)
        if self._config.reconstruct:
            moments = Moments.of(block.features(self._schema.transform), block.x.weights)
        elif not self._classes:
            moments = Moments.of(block.y, block.x.weights)
        info = self._write(block.tensors(), len(block))
        return _Written(info, low, high, moments, self._sum_weights(block))

    def _feature_range(self, block: Block) -> tuple[float, float]:
        """Return the range of a block's features; raise DataError if any value is not finite."""
        dense = block.x.dense
        sparse = block.x.sparse
        if dense.dtype != np.float32:
            extremes = np.stack([dense.min(axis=0), dense.max(axis=0)])
            dense = self._schema.transform.apply(extremes)
        ends = [float(dense.min()), float(dense.max())] if dense.size else []
        if sparse is not None:
            ends += [float(sparse.values.min(initial=0)), float(sparse.values.max(initial=0))]
        if not np.isfinite(ends).all() or not fits_float32(block.y).all():
            raise DataError(
                f"{self._name}: a value is not a finite float32 after preprocessing: remove or "
                "clip extreme values"
            )
        return min(ends), max(ends)

    def _manifest(
        self, feature_range: tuple[float, float], moments: Moments | None
    ) -> DatasetManifest:
        assert self._layout is not None
        schema = self._schema
        reconstruct = self._config.reconstruct
        if reconstruct:
            schema = replace(
                schema, task="regression", outputs=schema.features, class_names=(), array_targets=()
            )
        elif moments and schema.task == "regression" and self._config.standardize_target:
            schema = replace(schema, target=schema.target or moments.scale())
        return DatasetManifest(
            data_schema=schema,
            splits={
                split: SplitInfo(
                    blocks=tuple(self._blocks[split]),
                    class_counts=() if reconstruct else tuple(self._counts[split].tolist()),
                    weights=tuple(map(sum, zip(*self._weights[split], strict=True))),
                )
                for split in SPLITS
            },
            dtype=self._layout[0],
            sparse_width=self._layout[1],
            feature_range=feature_range,
            targets=TargetSummary() if moments is None else moments.summary(schema.target),
            reconstruct=reconstruct,
            windows=self._windows,
        )


def _stored(x: Encoded) -> Encoded:
    """Cast the sparse part of ``x`` to the dtypes of a block file, or omit it if its width is 0."""
    if x.sparse is None or x.sparse.width == 0:
        return replace(x, sparse=None)
    indices: npt.NDArray[Any] = x.sparse.indices.astype(
        "i4" if x.sparse.width else "i8", copy=False
    )
    values = x.sparse.values.astype(np.float32, copy=False)
    return replace(x, sparse=Sparse(x.sparse.indptr, indices, values, x.sparse.width))
