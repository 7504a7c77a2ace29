"""Applies a table's codec slice by slice, and keeps a sender's error feedback. No I/O.

Each slice is encoded separately. A retry therefore sends the same bytes for a slice, even if a
failover has changed which slices share a request.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import accumulate
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

from paramserver.base import Floats, aligned
from paramserver.config import TableSpec
from paramserver.errors import BadMessage, NonFinite
from paramserver_kernels.codec import REFERENCE, Codec, CodecRunner
from paramserver_kernels.engine.magnitude import is_bounded, is_finite
from paramserver_kernels.errors import MalformedPayload, NotFinite

Bytes = npt.NDArray[np.uint8]

MAX_INLINE_SIZE = 1 << 17
"""The number of values that NumPy encodes within a millisecond."""
KERNEL_SPEEDUP = 4
"""The kernels are at least this many times as fast, on one core."""


def fits_event_loop(size: int, runner: CodecRunner = REFERENCE) -> bool:
    """Return True if ``size`` values can be encoded or decoded fast enough for the event loop.

    ``runner`` is a result of `CodecRunner.without_waiting`.
    """
    return size <= MAX_INLINE_SIZE * (1 if runner is REFERENCE else KERNEL_SPEEDUP)


class SliceCodec:
    """Encodes and decodes the slices of one table.

    The ``runner`` argument of the methods affects only their speed, never their result. Non-trainable
    state is sent as plain float32, because a rounding error could make a running variance negative.

    Attributes:
        name: The codec's name.
        bounds: See `TableSpec.bounds`.
        sizes: The bytes of each slice's payload.
    """

    def __init__(self, spec: TableSpec) -> None:
        assert spec.compression is not None
        self._codec = codec = Codec(spec.compression.codec, spec.compression.density)
        self.name = codec.name
        self.bounds = spec.bounds
        lengths = np.diff(self.bounds).tolist()
        self._lossy: list[int] = np.diff(np.minimum(self.bounds, spec.size - spec.state)).tolist()
        self._encoded = [4 * codec.layout(length).words if length else 0 for length in self._lossy]
        self.sizes: list[int] = [
            size + 4 * (length - lossy)
            for size, length, lossy in zip(self._encoded, lengths, self._lossy, strict=True)
        ]

    def encode(
        self,
        index: int,
        values: Floats,
        runner: CodecRunner = REFERENCE,
        *,
        base: Floats | None = None,
        residual: Floats | None = None,
        out: Bytes | None = None,
    ) -> Bytes:
        """Return the payload of a slice's values.

        Args:
            index: The slice.
            values: float32 [slice size].
            runner: Runs the codec, with NumPy or on a device.
            base: If given, ``values - base`` is encoded. `advance` decodes such a payload.
            residual: If given, it is added to the values first, and is then overwritten with the
                error of the encoding.
            out: If given, it receives the payload.

        Raises:
            NonFinite: There is NaN or infinity to encode; ``residual`` is then undefined.
        """
        lossy = self._lossy[index]
        size = self._encoded[index]
        out = np.empty(self.sizes[index], np.uint8) if out is None else out
        base, residual = (None if one is None else one[:lossy] for one in (base, residual))
        try:
            if lossy:
                words = out[:size].view(np.uint32)
                runner.encode(self._codec, values[:lossy], words, base=base, residual=residual)
            if lossy < len(values):
                _copy_finite(values[lossy:], out[size:].view(np.float32))
        except NotFinite:
            raise NonFinite("the values to be compressed contain NaN or infinity") from None
        return out

    def decode(
        self, indices: Sequence[int], payloads: Bytes, runner: CodecRunner = REFERENCE
    ) -> Floats:
        """Decode the concatenated payloads of the given slices into their concatenated values.

        Raises:
            BadMessage: The size is wrong, or a payload is malformed.
            NonFinite: A value is NaN or infinity.
        """
        starts = [*accumulate([self.sizes[index] for index in indices], initial=0)]
        if starts[-1] != len(payloads):
            raise BadMessage(f"a compressed body has {len(payloads)} bytes, expected {starts[-1]}")
        edges = [*accumulate([self.bounds[i + 1] - self.bounds[i] for i in indices], initial=0)]
        values = aligned(edges[-1])
        for at, index in enumerate(indices):
            payload = payloads[starts[at] : starts[at + 1]]
            self.decode_into(index, payload, values[edges[at] : edges[at + 1]], runner)
        return values

    def advance(
        self, index: int, base: Floats, payload: Bytes, runner: CodecRunner = REFERENCE
    ) -> Floats:
        """Return a new array that holds ``base`` plus the compressed difference in ``payload``.

        ``index`` is the slice that both belong to.
        """
        out = np.empty_like(base)
        self.decode_into(index, payload, out, runner, base)
        return out

    def decode_into(
        self,
        index: int,
        payload: Bytes,
        out: Floats,
        runner: CodecRunner,
        base: Floats | None = None,
        factor: float = 1.0,
    ) -> None:
        """Decode one slice's payload, whose size the caller has checked; see `decode` for the errors.

        With a ``base``, the trainable part of ``out`` gets that plus ``factor`` times the values.
        """
        lossy = self._lossy[index]
        size = self._encoded[index]
        try:
            if lossy:
                words = payload[:size].view(np.uint32)
                base = None if base is None else base[:lossy]
                runner.decode(self._codec, words, out[:lossy], base=base, factor=factor)
            if lossy < len(out):
                _copy_finite(payload[size:].view(np.float32), out[lossy:])
        except NotFinite:
            raise NonFinite("a compressed body contains NaN or infinity") from None
        except MalformedPayload as error:
            raise BadMessage(str(error)) from None


class EncodedSlice(NamedTuple):
    """The ``payload`` of slice number ``at``, and the ``codec`` that decodes it."""

    codec: SliceCodec
    at: int
    payload: Bytes


def _copy_finite(state: Floats, out: Floats) -> None:
    if not is_finite(state):
        raise NotFinite
    out[:] = state


@dataclass(frozen=True, slots=True)
class EncodedGradient:
    """A compressed gradient, ready to be sent.

    ``payloads`` holds the concatenated payloads of the slices, and ``spans`` maps each slice's index
    to its position in ``payloads``.
    """

    payloads: Bytes
    spans: dict[int, slice]

    def of(self, indices: Sequence[int]) -> memoryview:
        """Return the payloads of adjacent slices, without a copy."""
        return self.payloads[self.spans[indices[0]].start : self.spans[indices[-1]].stop].data


class ErrorFeedback:
    """Encodes a worker's gradients with error feedback (Seide et al. 2014).

    The error of each encoding is kept as a *residual*, and is added to the next gradient.
    """

    def __init__(self, codec: SliceCodec, runner: CodecRunner = REFERENCE) -> None:
        self._codec = codec
        self._runner = runner
        self._residual = np.zeros(codec.bounds[-1], np.float32)

    def fits_event_loop(self, size: int) -> bool:
        """Return True if `encode` is quick for ``size`` values, and waits for no compiler or GPU."""
        runner = self._runner
        return runner.without_waiting(self._codec.name) is runner and fits_event_loop(size, runner)

    def encode(
        self, values: Floats, indices: Iterable[int] | None = None, *, feedback: bool = True
    ) -> EncodedGradient:
        """Encode the slices ``indices`` of ``values``, float32 [size], or all slices by default.

        If ``feedback`` is False, the residual is neither added nor changed.

        Raises:
            NonFinite: The values, with the residual, contain NaN or infinity. The residual is
                then unchanged.
        """
        codec = self._codec
        indices = range(len(codec.sizes)) if indices is None else sorted(indices)
        starts = [*accumulate([codec.sizes[index] for index in indices], initial=0)]
        spans = dict(zip(indices, map(slice, starts, starts[1:], strict=False), strict=True))
        payloads = np.empty(starts[-1], np.uint8)
        parts = {index: slice(*codec.bounds[index : index + 2]) for index in indices}
        # Encoding changes the residual slice by slice. Bounded values cannot make it fail midway.
        is_safe = all(is_bounded(values[part]) for part in parts.values())
        before = None if is_safe else self._residual.copy()
        try:
            for index, part in parts.items():
                residual = self._residual[part] if feedback else None
                out = payloads[spans[index]]
                codec.encode(index, values[part], self._runner, residual=residual, out=out)
        except NonFinite:
            self._residual[:] = 0 if before is None else before
            raise
        return EncodedGradient(payloads, spans)
