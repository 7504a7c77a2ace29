"""The rule by which workers with local steps average their weights, one fragment at a time.

Every worker keeps a *base*: a float32 copy of the weights, which is bit-identical in all workers. Its
*delta* is its weights minus the base. For one fragment after the other:

1. The worker sends ``own``, its quantized delta, and trains on.
2. Some steps later it has ``mean``, the quantized mean of all workers' ``own``.
3. It sets ``base += mean`` and ``weights += mean - own``.

For example, the base is 10, and two workers have the weights 8 and 9. They send -2 and -1, and the
first one trains on to 7.5. The mean is -1.5, so the base becomes 8.5, and that worker's weight 8. Its
delta is now -0.5, which is just what it has learned since it sent.

What the quantization drops from ``own`` stays in the delta, and is sent in the next cycle. A mean that
is never applied loses nothing either, because the deltas then stay as they are.

All arithmetic runs on the model's device, so that only compressed bytes reach the host.
"""

from __future__ import annotations

import math
from bisect import bisect_right
from collections.abc import Callable, Iterator, Sequence
from itertools import accumulate
from typing import Any, NamedTuple

import numpy as np

from nodes.frameworks.loop.arrays import DeviceArrays
from nodes.frameworks.loop.backend import FrameworkBackend
from nodes.frameworks.loop.local_steps.quantization import dequantize, quantize
from nodes.frameworks.settings import OR_SYNCHRONOUS
from paramserver.base import Span
from paramserver.client import Distances
from paramserver.errors import UserError
from paramserver.shard import Elements, join_payloads, padded_size, payload_parts
from paramserver_kernels.codec import CodecName
from paramserver_kernels.engine.magnitude import BOUND

BUCKET_SIZE = 1 << 21
"""The most weights that are processed at once, which bounds the device's temporary memory."""
MAX_NORM = BOUND / 16
"""A delta with a larger norm counts as infinite, because the shards might not compress its sum."""


class WeightedSum(NamedTuple):
    """A weighted sum of one or more workers' deltas, on the host.

    Attributes:
        payload: The sum in a codec's format, or as float32; None for zeros.
        weight: The total of the weights, by which it must be divided.
    """

    payload: Elements | None
    weight: float


class _FlatTensors:
    """Reads and writes some tensors as if they were one flat vector."""

    def __init__(self, arrays: DeviceArrays, tensors: Sequence[Any]) -> None:
        self._arrays = arrays
        self.tensors = list(tensors)
        self.edges = [*accumulate((math.prod(one.shape) for one in tensors), initial=0)]

    def _pieces(self, span: Span) -> Iterator[tuple[int, Span]]:
        """Yield the index of each tensor that overlaps ``span``, with its elements there."""
        start = span.start
        while start < span.stop:
            index = bisect_right(self.edges, start) - 1
            stop = min(self.edges[index + 1], span.stop)
            yield index, Span(start - self.edges[index], stop - self.edges[index])
            start = stop

    def read(self, span: Span) -> Any:
        """Return the elements ``span`` as float32. They may share a tensor's memory."""
        pieces = [self._arrays.read(self.tensors[index], own) for index, own in self._pieces(span)]
        return pieces[0] if len(pieces) == 1 else self._arrays.xp.concatenate(pieces)

    def write(self, span: Span, values: Any) -> None:
        """Set the elements ``span``. Immutable `tensors` are replaced."""
        start = 0
        for index, own in self._pieces(span):
            piece = values[start : start + len(own)]
            self.tensors[index] = self._arrays.write(self.tensors[index], own, piece)
            start += len(own)


class WeightStream:
    """A worker's base, and the arithmetic of its exchanges. Creating it copies the weights.

    Args:
        backend: The model.
        arrays: Computes on the device that gets the base.
        names: The names of the streamed tensors, in the order in which they are concatenated.

    Attributes:
        names: The same names.
        size: The number of their elements.
    """

    def __init__(self, backend: FrameworkBackend, arrays: DeviceArrays, names: list[str]) -> None:
        self._backend = backend
        self._arrays = arrays
        self.names = names
        tensors = backend.tensors()
        self._shapes = {name: tensors[name][0].shape for name in names}
        self.size = sum(map(math.prod, self._shapes.values()))
        weights = self._weights()
        copies = [1 * weights.read(bucket) for bucket in _buckets(Span(0, self.size))]
        self._base = _FlatTensors(arrays, copies)

    def _weights(self) -> _FlatTensors:
        """Return the model's current tensors, which JAX replaces in each step."""
        tensors = self._backend.tensors()
        for name, shape in self._shapes.items():
            if name not in tensors or tensors[name][0].shape != shape:
                raise UserError(
                    f"with local steps, remove or resize {name} outside a loop over steps, "
                    f"{OR_SYNCHRONOUS}"
                )
        return _FlatTensors(self._arrays, [tensors[name][0] for name in self.names])

    def encode(
        self, fragment: Span, codec: CodecName | None, weight: float
    ) -> Callable[[], tuple[WeightedSum, float]]:
        """Start computing this worker's term of a fragment's mean, without waiting for the device.

        Returns:
            A function for any thread, which waits for the term, and returns it with the L2 norm of
            the delta. If that norm is not finite, the term has no payload.
        """
        arrays = self._arrays
        xp = arrays.xp
        weights = self._weights()
        norms = []
        downloads = []
        with np.errstate(all="ignore"):
            for bucket in _buckets(fragment):
                delta = weights.read(bucket) - self._base.read(bucket)
                norms.append(xp.linalg.norm(delta))
                term = weight * delta
                padding = padded_size(codec, len(bucket)) - len(bucket)
                if padding:
                    zeros = xp.zeros_like(xp.broadcast_to(term[:1], (padding,)))
                    term = xp.concatenate([term, zeros])
                parts = arrays.run(quantize, codec, term) if codec else [term]
                downloads.append([arrays.download(part) for part in parts])
        fetch_norms = arrays.download(xp.stack(norms))

        def fetch() -> tuple[WeightedSum, float]:
            norm = math.hypot(*fetch_norms().tolist())
            if not norm < MAX_NORM:
                return WeightedSum(None, weight), math.inf
            payload = join_payloads([[part() for part in parts] for parts in downloads])
            return WeightedSum(payload, weight), norm

        return fetch

    def apply(
        self, fragment: Span, codec: CodecName | None, total: WeightedSum, own: WeightedSum | None
    ) -> Callable[[], Distances]:
        """Add the workers' mean to a fragment of the base, and let the weights follow.

        Args:
            fragment: The elements.
            codec: The format of both payloads.
            total: The sum of all workers' terms.
            own: This worker's term. With None, its delta is dropped, and the weights become the base.

        Returns:
            A function for any thread, which waits for the device, and returns this worker's distances.
        """
        arrays = self._arrays
        weights = self._weights()
        squares: list[Any] = []
        for bucket in _buckets(fragment):
            old = self._base.read(bucket)
            current = weights.read(bucket)
            mean = self._decode(fragment, bucket, codec, total)
            delta = current - old if own is None else self._decode(fragment, bucket, codec, own)
            news = mean - delta
            base = old + mean
            with np.errstate(all="ignore"):
                squares += map(arrays.square_sum, (news, delta, base))
            self._base.write(bucket, base)
            weights.write(bucket, base if own is None else current + news)
        self._backend.replace(dict(zip(self.names, weights.tensors, strict=True)))
        fetch_squares = arrays.download(arrays.xp.stack(squares))

        def fetch() -> Distances:
            apart, moved, size = np.sqrt(fetch_squares().reshape(-1, 3).sum(0, float)).tolist()
            return Distances(apart, moved, size, len(fragment) / self.size)

        return fetch

    def reset(self) -> None:
        """Drop this worker's whole delta, so that its weights become the base."""
        self.apply(Span(0, self.size), None, WeightedSum(None, 1.0), None)

    def _decode(
        self, fragment: Span, bucket: Span, codec: CodecName | None, term: WeightedSum
    ) -> Any:
        """Return one bucket of a fragment's weighted mean, on the device."""
        arrays = self._arrays
        if term.payload is None:
            return arrays.xp.zeros_like(self._base.read(bucket))
        start = bucket.start - fragment.start
        span = Span(start, start + padded_size(codec, len(bucket)))
        parts = [arrays.upload(part) for part in payload_parts(codec, term.payload, span)]
        values = arrays.run(dequantize, codec, *parts) if codec else parts[0]
        # Devices agree on the bits of a product, but not on those of a quotient.
        return values[: len(bucket)] * (1 / term.weight)


def _buckets(span: Span) -> list[Span]:
    starts = range(span.start, span.stop, BUCKET_SIZE)
    return [Span(start, min(start + BUCKET_SIZE, span.stop)) for start in starts]
