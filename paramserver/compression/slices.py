"""Applies a table's codec slice by slice, and keeps a sender's error feedback. No I/O.

Each slice is encoded by itself, so a retry has the same bytes however a failover regroups the slices.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import accumulate

import numpy as np

from paramserver.base.arrays import Floats, aligned
from paramserver.compression.codecs import Bytes, make_codec
from paramserver.errors import BadMessage, NonFinite
from paramserver.spec.table import TableSpec
from paramserver_kernels.engine.magnitude import is_finite


class SliceCodec:
    """The encoding of a table's slices.

    Non-trainable state stays float32: an error there could make a running variance negative.

    Attributes:
        bounds: See `TableSpec.bounds`.
        sizes: The bytes of each slice's payload.
    """

    def __init__(self, spec: TableSpec) -> None:
        assert spec.compression is not None
        self._codec = make_codec(spec.compression)
        self.bounds = spec.bounds
        lengths = np.diff(self.bounds).tolist()
        self._lossy: list[int] = np.diff(np.minimum(self.bounds, spec.size - spec.state)).tolist()
        self._encoded = [self._codec.size(length) if length else 0 for length in self._lossy]
        self.sizes: list[int] = [
            size + 4 * (length - lossy)
            for size, length, lossy in zip(self._encoded, lengths, self._lossy, strict=True)
        ]

    def encode(self, index: int, values: Floats) -> Bytes:
        """Return the payload of a slice's finite values."""
        out, lossy, size = (
            np.empty(self.sizes[index], np.uint8),
            self._lossy[index],
            self._encoded[index],
        )
        if lossy:
            self._codec.encode(values[:lossy], out[:size])
        out[size:] = values[lossy:].view(np.uint8)
        return out

    def decode(self, indices: Sequence[int], payloads: Bytes) -> Floats:
        """Return the concatenated values of slices, from their concatenated payloads.

        Raises:
            BadMessage: The size is wrong, or a payload is malformed.
            NonFinite: A value is NaN or infinity.
        """
        starts = [*accumulate([self.sizes[index] for index in indices], initial=0)]
        if starts[-1] != len(payloads):
            raise BadMessage(f"a compressed body has {len(payloads)} bytes, expected {starts[-1]}")
        rest = values = aligned(sum([self.bounds[i + 1] - self.bounds[i] for i in indices]))
        for index, start, stop in zip(indices, starts, starts[1:], strict=False):
            out, rest = np.split(rest, [self.bounds[index + 1] - self.bounds[index]])
            lossy, middle = self._lossy[index], start + self._encoded[index]
            if lossy:
                self._codec.decode(payloads[start:middle], out[:lossy])
            out[lossy:] = payloads[middle:stop].view(np.float32)
        if not is_finite(values):
            raise NonFinite("a compressed body contains NaN or infinity")
        return values


@dataclass(frozen=True, slots=True)
class Encoded:
    """A gradient as it is sent: the payload of each slice, by index."""

    payloads: dict[int, Bytes]

    def of(self, indices: Iterable[int]) -> memoryview:
        """Return the concatenated payloads of slices."""
        return np.concatenate([self.payloads[index] for index in indices]).data


class ErrorFeedback:
    """Encodes a worker's gradients, adding to each what the earlier ones lost (Seide et al. 2014)."""

    def __init__(self, codec: SliceCodec) -> None:
        self._codec = codec
        self._residual = np.zeros(codec.bounds[-1], np.float32)

    @contextmanager
    def withholding(self, ranges: Iterable[tuple[int, int]]) -> Iterator[None]:
        """Keep the residual of element ranges out of `encode`, because the shards may skip them."""
        kept = [(self._residual[a:b], self._residual[a:b].copy()) for a, b in ranges]
        for residual, _ in kept:
            residual.fill(0)
        try:
            yield
        finally:
            for residual, values in kept:
                residual += values

    def encode(self, values: Floats, indices: Iterable[int] | None = None) -> Encoded:
        """Encode slices of ``values``, float32 [size]; by default all.

        Raises:
            NonFinite: The values, with the residual, contain NaN or infinity.
        """
        codec, payloads = self._codec, {}
        for index in range(len(codec.sizes)) if indices is None else indices:
            span = slice(*codec.bounds[index : index + 2])
            with np.errstate(all="ignore"):
                total = values[span] + self._residual[span]
            if not is_finite(total):
                raise NonFinite("a gradient to be compressed contains NaN or infinity")
            payloads[index] = codec.encode(index, total)
            np.subtract(total, codec.decode([index], payloads[index]), out=self._residual[span])
        return Encoded(payloads)
