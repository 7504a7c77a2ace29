"""Presents the checkpoint of a dense table with other slices than it was written with."""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from functools import lru_cache

import numpy as np

from paramserver.checkpoint.calls import THREADS
from paramserver.checkpoint.messages import SliceFile
from paramserver.checkpoint.runs.saved import Checkpoint
from paramserver.checkpoint.slices.files import decode
from paramserver.checkpoint.tensors import Tensors, encode_tensors
from paramserver.config import TableSpec
from paramserver.errors import BadCheckpoint


class ReslicedCheckpoint:
    """Cuts the weights and the optimizer state in ``checkpoint`` into the slices of ``spec``.

    Attributes:
        slices: The manifest entry of each new slice. All get the step and update count of the first
            saved one, from which the others differ only by the asynchronous pushes that were in flight.
            The files have no size or hash, as they are made on demand.
    """

    def __init__(self, checkpoint: Checkpoint, spec: TableSpec) -> None:
        self._checkpoint = checkpoint
        self._old = checkpoint.manifest.table_spec().bounds
        self._new = spec.bounds
        self._saved = lru_cache(THREADS)(self._read_saved)
        entry = checkpoint.manifest.slices[0]._replace(files=[SliceFile(0, "", 0, 0)])
        self.slices = [entry] * spec.slices

    def read(self, index: int, number: int, file: SliceFile) -> bytes:
        """Return the content of the only file of the new slice ``index``. Blocks.

        Raises:
            BadCheckpoint: A saved file is missing or corrupt.
        """
        start, stop = self._new[index : index + 2]
        first = bisect_right(self._old, start) - 1
        saved = [self._saved(old) for old in range(first, bisect_left(self._old, stop))]
        part = slice(start - self._old[first], stop - self._old[first])
        if any(one.keys() != saved[0].keys() for one in saved):
            raise self._mismatch()
        tensors = {name: np.concatenate([one[name] for one in saved])[part] for name in saved[0]}
        return b"".join(encode_tensors(tensors))

    def _read_saved(self, index: int) -> Tensors:
        tensors = decode(self._checkpoint.read_slice_file(index, 0))
        shape = (self._old[index + 1] - self._old[index],)
        if any(array.shape != shape for array in tensors.values()):
            raise self._mismatch()
        return tensors

    def _mismatch(self) -> BadCheckpoint:
        return BadCheckpoint(
            f"checkpoint {self._checkpoint.directory}: its slices do not match its table"
        )
