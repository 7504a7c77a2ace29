"""A block of examples, and its file format.

A block is a safetensors file (https://github.com/huggingface/safetensors#format) with the tensors
``dense`` and ``labels``, and ``indptr``, ``indices`` and ``values`` if it has sparse features, and
``weights`` if it has sample weights. Ids are dictionary-encoded: ``ids`` lists the block's distinct
ids, so that the distinct ids of a minibatch can be found without sorting or hashing. ``values`` is
absent if all values are 1. A block of training text has only ``text``.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.blocks.manifest import DatasetManifest
from nodes.builtin.data.encoded import Encoded, IdBatch, Rows, Sparse, take
from nodes.builtin.data.pipeline.scaling import Transform
from paramserver.base import Floats
from paramserver.checkpoint import Tensors


@dataclass(frozen=True, eq=False)
class Block:
    """Examples in their stored form. ``block[rows]`` selects rows.

    Attributes:
        x: The features.
        y: Class indices [rows] or [rows, positions], or unscaled targets [rows, targets]: float64 in
            a regression, and uint8 in a multi-label classification.
        ids: In a block that was read from its file, the id of each column of ``x.sparse``.
    """

    x: Encoded
    y: npt.NDArray[Any]
    ids: npt.NDArray[np.int64] | None = None

    def __len__(self) -> int:
        return len(self.y)

    def __getitem__(self, rows: Rows) -> Block:
        return Block(self.x[rows], take(self.y, rows), self.ids)

    @property
    def nbytes(self) -> int:
        """The stored size of the rows in bytes. The sizes of a block's parts add up to its own size."""
        sparse = self.x.sparse
        entries = 0 if sparse is None else len(sparse) + len(sparse.values)
        weights = 0 if self.x.weights is None else self.x.weights.nbytes
        return self.x.dense.nbytes + self.y.nbytes + 8 * entries + weights

    @staticmethod
    def concatenate(parts: Sequence[Block]) -> Block:
        """Stack the rows of one or more blocks. Their `ids` must be None."""
        x = Encoded.concatenate([part.x for part in parts])
        return Block(x, np.concatenate([part.y for part in parts]))

    def features(self, transform: Transform, out: Floats | None = None) -> Floats:
        """Return the block's features as the float32 matrix [rows, features] that a model reads.

        ``transform`` is applied only to features that are stored as integers, such as pixels.
        Features that are stored as floats are already preprocessed.
        """
        if self.ids is not None:
            return Encoded(self.x.dense).to_dense(out)
        if self.x.dense.dtype == np.float32:
            return self.x.to_dense(out)
        if transform.mean is not None:
            return transform.apply(self.x.dense, out)
        return self.x.to_dense(out, transform.scale)

    def id_batch(self) -> IdBatch | None:
        """Return the rows' ids, which a sparse model looks up, or None if the rows have no ids.

        Call this only on rows that were read from a block file.
        """
        if self.ids is None or self.x.sparse is None:
            return None
        return IdBatch.compact(self.ids, self.x.sparse)

    def tensors(self) -> Tensors:
        """Return the tensors of the block's file."""
        tensors = {"dense": self.x.dense, "labels": self.y}
        if self.x.weights is not None:
            tensors["weights"] = self.x.weights
        sparse = self.x.sparse
        if sparse is not None:
            tensors["indptr"] = sparse.indptr.astype(np.int64, copy=False)
            if sparse.width is None:
                tensors["ids"], tensors["indices"] = _dictionary_encode(sparse.indices)
            else:
                tensors["indices"] = sparse.indices.astype(np.int32, copy=False)
            if sparse.width is not None or (sparse.values != 1).any():
                tensors["values"] = sparse.values
        return tensors

    @staticmethod
    def from_tensors(tensors: Tensors, manifest: DatasetManifest) -> Block:
        """Return the examples in a block's file, without copying them."""
        if "text" in tensors:  # one window, and the characters that follow, for every offset
            views = np.lib.stride_tricks.sliding_window_view
            context = manifest.data_schema.features
            text = tensors["text"]
            return Block(Encoded(views(text[:-1], context)), views(text[1:], context))
        sparse = None
        ids = tensors.get("ids")
        if "indptr" in tensors:
            indices = tensors["indices"]
            width = manifest.sparse_width if ids is None else len(ids)
            values = tensors.get("values", np.broadcast_to(np.float32(1), indices.shape))
            sparse = Sparse(tensors["indptr"], indices, values, width)
        return Block(
            Encoded(tensors["dense"], sparse, tensors.get("weights")), tensors["labels"], ids
        )


def _dictionary_encode(ids: npt.NDArray[Any]) -> tuple[npt.NDArray[np.int64], npt.NDArray[Any]]:
    """Return the distinct ids in ascending order, and the position of each id among them."""
    import pyarrow as pa  # slow to import, and workers only read blocks

    encoded = pa.array(ids, pa.int64()).dictionary_encode()  # hashing is faster than `np.unique`
    distinct = encoded.dictionary.to_numpy()
    order = np.argsort(distinct)
    position = np.empty(len(order), np.uint16 if len(order) <= 1 << 16 else np.int32)
    position[order] = np.arange(len(order))
    return distinct[order], position.take(encoded.indices.to_numpy())
