"""The weights and the gradient of a step, between host and device."""

from __future__ import annotations

from typing import Literal

import numpy as np

from nodes.errors import ModelError
from nodes.models import Model
from nodes.models.execution import Parameters
from paramserver.base.arrays import Floats
from paramserver_kernels.factory import Array, Engine, MappedArray

MAX_MIRRORS = 64
"""The most host arrays that are mirrored; further ones are copied."""


class _Mirrored(Parameters):
    """Parameters in a host array's mirror."""

    def __init__(self, model: Model, mirror: MappedArray) -> None:
        super().__init__(model, mirror.array)
        self.mirror = mirror


class HostVectors:
    """Host arrays of a model's size as a device sees them.

    If the device computes in the host's memory, arrays that come again and again are mirrored. If not,
    they are copied to and from one vector for weights and one for gradients.
    """

    def __init__(self, engine: Engine, model: Model) -> None:
        self._engine = engine
        self._model = model
        self._mirrors: dict[tuple[int, bool], _Mirrored] = {}
        self._own: dict[Literal["weights", "gradient"], Parameters] = {}
        self._weights: Parameters | None = None

    def __repr__(self) -> str:
        return f"<HostVectors of {self._model!r}: {len(self._mirrors)} mirrored>"

    def forget(self) -> None:
        """Let go of the mirrors, which keep their arrays; the next call must bring weights."""
        self._mirrors.clear()
        self._weights = None

    def given(self, weights: Floats | None) -> Parameters:
        """Return the weights to compute with: the given ones, or the previous call's if None.

        Given weights must not change until others are given.
        """
        if weights is not None:
            self._weights = self._mirrored(weights, written=False)
            if self._weights is None:
                self._weights = self._vector("weights")
                self._engine.upload(self._weights.flat, weights)
        elif self._weights is None:
            raise ModelError("no weights on the device yet: the first call must bring them")
        if isinstance(self._weights, _Mirrored):
            self._weights.mirror.to_device()
        return self._weights

    def result(self, out: Floats) -> Parameters:
        """Return the device's vector for a result that `hand_over` brings to ``out``."""
        result = self._mirrored(out, written=True)
        if result is None:
            return self._vector("gradient")
        result.mirror.to_device()
        return result

    def hand_over(self, result: Parameters, out: Floats, what: Array | None = None) -> None:
        """Bring the result, or ``what`` instead, to the host's ``out`` by the next wait."""
        if isinstance(result, _Mirrored):
            result.mirror.to_host()
        if what is not None or not isinstance(result, _Mirrored):
            self._engine.download(result.flat if what is None else what, out)

    def rest(self) -> None:
        """Give mirrored weights back to the host, before the wait that ends a step."""
        if isinstance(self._weights, _Mirrored):
            self._weights.mirror.to_host()

    def for_building(self) -> tuple[Parameters, Parameters]:
        """Return weights and a gradient that no step uses, in the kind of memory that steps use."""
        if not self._engine.zero_copy:
            return self._vector("weights"), self._vector("gradient")
        hosts = [np.empty(self._model.size, np.float32) for _ in range(2)]
        one, other = (_Mirrored(self._model, self._engine.map_host(host)) for host in hosts)
        return one, other

    def _vector(self, name: Literal["weights", "gradient"]) -> Parameters:
        found = self._own.get(name)
        if found is None:
            flat = self._engine.empty((self._model.size,))
            found = self._own[name] = Parameters(self._model, flat)
        return found

    def _mirrored(self, host: Floats, *, written: bool) -> _Mirrored | None:
        """Return a host array's mirror, made at its first use; None if the array is to be copied."""
        if host.shape != (self._model.size,):
            raise ModelError(f"{host.shape} numbers for a model of {self._model.size} parameters")
        key = (host.__array_interface__["data"][0], written)
        found = self._mirrors.get(key)
        if found is None and self._engine.zero_copy and len(self._mirrors) < MAX_MIRRORS:
            mirror = self._engine.map_host(host, writable=written)
            found = self._mirrors[key] = _Mirrored(self._model, mirror)
        return found
