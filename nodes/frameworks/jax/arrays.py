"""`JaxArrays`, with which a run computes on a JAX device."""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from functools import cache, partial
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import numpy.typing as npt

from nodes.frameworks.loop import DeviceArrays
from paramserver.base import Span


class JaxArrays(DeviceArrays):
    """The `DeviceArrays` of JAX, on its default device."""

    xp = jnp

    def read(self, tensor: Any, span: Span) -> Any:
        """See `DeviceArrays.read`."""
        return _read(tensor, span.start, len(span))

    def write(self, tensor: Any, span: Span, values: Any) -> Any:
        """See `DeviceArrays.write`."""
        return _write(tensor, span.start, values)

    def square_sum(self, array: Any) -> Any:
        """See `DeviceArrays.square_sum`."""
        return _square_sum(array)

    def read_norm(self, square_sums: Sequence[Any]) -> float:
        """See `DeviceArrays.read_norm`. Stacking the scalars would take an operation for each."""
        return math.sqrt(sum(map(float, jax.device_get(square_sums))))

    def upload(self, array: npt.NDArray[Any]) -> Any:
        """See `DeviceArrays.upload`. It copies, because JAX may read the array at any later time."""
        return jnp.asarray(array.copy())

    def download(self, array: Any) -> Callable[[], npt.NDArray[Any]]:
        """See `DeviceArrays.download`."""
        array.copy_to_host_async()
        return partial(np.asarray, array)

    def run(self, function: Callable[..., Any], codec: str, *arrays: Any) -> Any:
        """See `DeviceArrays.run`."""
        return _compiled(function)(jnp, codec, *arrays)


class JaxHostArrays(DeviceArrays):
    """The `DeviceArrays` that compute in NumPy, for a model whose arrays are JAX's."""

    def read(self, tensor: Any, span: Span) -> Any:
        """See `DeviceArrays.read`."""
        if isinstance(tensor, np.ndarray):
            return super().read(tensor, span)
        return np.asarray(_read(tensor, span.start, len(span)))

    def write(self, tensor: Any, span: Span, values: Any) -> Any:
        """See `DeviceArrays.write`."""
        if isinstance(tensor, np.ndarray) and tensor.flags.writeable:
            return super().write(tensor, span, values)
        return _write(tensor, span.start, values)


@partial(jax.jit, static_argnums=2)
def _read(tensor: Any, start: int, size: int) -> Any:
    return jax.lax.dynamic_slice(tensor.reshape(-1), (start,), (size,)).astype(jnp.float32)


@jax.jit
def _write(tensor: Any, start: int, values: Any) -> Any:
    flat = jax.lax.dynamic_update_slice(tensor.reshape(-1), values.astype(tensor.dtype), (start,))
    return flat.reshape(tensor.shape)


@jax.jit
def _square_sum(array: Any) -> Any:
    return jnp.square(array.astype(jnp.float32)).sum()


@cache
def _compiled(function: Callable[..., Any]) -> Any:
    return jax.jit(function, static_argnums=(0, 1))
