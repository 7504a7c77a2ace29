"""Transfer of weights and gradients between host and device."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from functools import cached_property
from itertools import chain

import numpy as np

from nodes.builtin.learning.accumulation import Accumulation
from nodes.builtin.models import Model
from nodes.builtin.models.execution import Parameters
from nodes.errors import ModelError
from paramserver.base import Floats
from paramserver_kernels.engine.arrays import MappedArray
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.ops import vectors

MAX_MAPPED_ARRAYS = 64
"""The maximum number of host arrays that are mapped into the device. Further arrays are copied."""
MAX_EXTRA_VECTORS = 16
"""The most vectors for partial sums, which are enough for 65,536 microbatches."""

Spans = Sequence[tuple[int, int]]


class _MappedParameters(Parameters):
    """Parameters backed by a host array that is mapped into the device."""

    def __init__(self, model: Model, mapping: MappedArray) -> None:
        super().__init__(model, mapping.array)
        self.mapping = mapping


class HostVectors:
    """Makes host arrays of weights and gradients available to a device.

    A device that can compute in host memory, such as a CPU, maps each host array on first use and
    copies nothing. Any other device has one weight vector and one gradient vector of its own, and the
    host arrays are copied to and from those. It gets further vectors when it accumulates gradients.

    Attributes:
        transfers_ranges: Whether `upload_range` and `download_ranges` may be used. OpenCL lets a
            runtime keep a copy of a mapped array, which it synchronizes only as a whole. Ranges thus
            need a device that either has vectors of its own or is known to keep no copy.
    """

    def __init__(self, engine: Engine, model: Model) -> None:
        self._engine = engine
        self._model = model
        self.transfers_ranges = engine.unified_memory or not engine.zero_copy
        self._mappings: dict[tuple[int, bool], _MappedParameters] = {}
        self._last_mapped: dict[bool, tuple[Floats, _MappedParameters]] = {}
        self._weights: Parameters | None = None
        self._stack: list[Parameters] = []

    def release_buffers(self) -> None:
        """Unmap all host arrays, so that they can be freed.

        The next call of `upload` must then pass weights rather than None.
        """
        self._mappings.clear()
        self._last_mapped.clear()
        self._weights = None

    def upload(self, weights: Floats | None, *, by_range: bool = False) -> Parameters:
        """Make ``weights`` available to the device, and return the device's vector.

        If ``weights`` is None, the weights of the previous call are used again.

        The host array must not change until different weights are passed. With ``by_range``, its
        values may still be missing: the caller passes each range to `upload_range` when it has arrived.
        """
        if weights is not None:
            self._weights = self._mapped(weights, written=False)
            if self._weights is None:
                self._weights = self._device_weights
                if not by_range:
                    self._engine.upload(self._weights.flat, weights)
        elif self._weights is None:
            raise ModelError("no weights on the device yet: the first call must pass them")
        if isinstance(self._weights, _MappedParameters):
            self._weights.mapping.to_device()
        return self._weights

    def upload_range(self, weights: Floats, start: int, stop: int) -> None:
        """Enqueue the transfer of the elements ``[start, stop)`` of the last `upload`'s weights."""
        assert self._weights is not None
        if not isinstance(self._weights, _MappedParameters):
            self._engine.upload(
                self._weights.flat.view(start, (stop - start,)), weights[start:stop]
            )

    def result(self, out: Floats) -> Parameters:
        """Return the device vector into which a result for the host array ``out`` is computed.

        Afterward, `download` transfers the result to ``out``.
        """
        result = self._mapped(out, written=True)
        if result is None:
            return self.stack_vector(0)
        result.mapping.to_device()
        return result

    def extra_vectors(self) -> int:
        """Return how many partial sums of gradients the device may keep while it computes another.

        The result is 0 if the host is to add the gradients: because the device computes in host memory,
        or because its sums could differ from the host's. The sums may take half of the free memory. The
        rest is left for larger minibatches and for the kernels' scratch arrays.
        """
        engine = self._engine
        if engine.zero_copy or not engine.exact_addition:
            return 0
        return min(engine.free_memory() // 2 // (4 * max(self._model.size, 1)), MAX_EXTRA_VECTORS)

    def stack_vector(self, level: int) -> Parameters:
        """Return the device vector at ``level`` of the stack of partial sums, allocating it if needed.

        Level 0 is also the vector that `result` returns if the host array cannot be mapped.
        """
        while len(self._stack) <= level:
            self._stack.append(Parameters(self._model, self._engine.empty((self._model.size,))))
        return self._stack[level]

    def add_up(self, accumulation: Accumulation, start: int, stop: int) -> None:
        """Enqueue the additions that merge a gradient into the partial sums below it on the stack.

        Only the elements ``[start, stop)`` are added.
        """
        for level in range(accumulation.held, accumulation.held - accumulation.added, -1):
            top, below = (
                self.stack_vector(at).flat.view(start, (stop - start,)) for at in (level, level - 1)
            )
            # A shift of +0 would turn -0 into +0, and the sum would differ from the host's.
            vectors.affine(self._engine, top, below, shift=-0.0, accumulate=True)

    def download(self, result: Parameters, out: Floats) -> None:
        """Enqueue the transfer of the device vector ``result`` to the host array ``out``."""
        if isinstance(result, _MappedParameters):
            result.mapping.to_host()
        else:
            self._engine.download(result.flat, out)

    def download_ranges(
        self, result: Parameters, out: Floats, parts: Iterable[Spans]
    ) -> Iterator[tuple[int, int]]:
        """Transfer ``result`` to ``out`` part by part, and yield each range once ``out`` has it.

        Args:
            result: The device vector.
            out: float32 [size].
            parts: Each step of this iterator enqueues the kernels that finish some (start, stop) ranges
                of ``result``, and returns those. One part is copied while the next one is computed.
        """
        engine = self._engine
        if isinstance(result, _MappedParameters):
            for spans in parts:
                engine.wait()
                yield from spans
            return
        in_transit: Spans = ()
        for spans in chain(parts, [()]):
            engine.wait_for_copies()
            yield from in_transit
            for start, stop in spans:
                engine.download(result.flat.view(start, (stop - start,)), out[start:stop])
            in_transit = spans

    def release_weights(self) -> None:
        """Hand the memory of mapped weights back to the host.

        Call this method before the `wait` that ends a step.
        """
        if isinstance(self._weights, _MappedParameters):
            self._weights.mapping.to_host()

    def warmup_buffers(self) -> tuple[Parameters, Parameters]:
        """Return a weight vector and a gradient vector with which a step's kernels can be compiled.

        Their contents are undefined. They are in the same kind of memory as the vectors of real steps.
        """
        if not self._engine.zero_copy:
            return self._device_weights, self.stack_vector(0)
        hosts = [np.empty(self._model.size, np.float32) for _ in range(2)]
        one, other = (_MappedParameters(self._model, self._engine.map_host(host)) for host in hosts)
        return one, other

    @cached_property
    def _device_weights(self) -> Parameters:
        return Parameters(self._model, self._engine.empty((self._model.size,)))

    def _mapped(self, host: Floats, *, written: bool) -> _MappedParameters | None:
        """Return the device mapping of a host array, creating the mapping on first use.

        The result is None if the array cannot be mapped, and must be copied instead.
        """
        last = self._last_mapped.get(written)
        if last is not None and last[0] is host:
            return last[1]  # looking up an array's address is slow
        if host.shape != (self._model.size,):
            raise ModelError(f"expected shape ({self._model.size},), got {host.shape}")
        key = (host.__array_interface__["data"][0], written)
        found = self._mappings.get(key)
        if found is None and self._engine.zero_copy and len(self._mappings) < MAX_MAPPED_ARRAYS:
            mapping = self._engine.map_host(host, writable=written)
            found = self._mappings[key] = _MappedParameters(self._model, mapping)
        if found is not None:
            self._last_mapped[written] = host, found
        return found
