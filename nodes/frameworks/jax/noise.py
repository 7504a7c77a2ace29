"""Makes an example's result independent of its place in a batch, for the probes of a check.

The run's random keys give constants, and Flax's BatchNorm uses its running statistics. Keys that the
script creates itself stay random: all microbatches of a step would draw the same numbers from such a
key, which the split check must notice.
"""

from __future__ import annotations

import contextlib
import functools
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import jax
import jax.extend.random
import jax.numpy as jnp
import numpy as np

from nodes.frameworks.patching import replaced

UNIFORM = 0.4
"""The constant that replaces uniform random numbers.

With this value, the usual rates of dropout keep all units, and normal noise is not 0.
"""

_USES_RUNNING_STATISTICS = jax.make_user_context(default_value=False)
"""True within `running_statistics`.

Such a context is part of the key of every cache of traces. Without it, a jitted function would reuse
a probe's trace for a real microbatch of the same shape, or the other way round.
"""


def _constant_bits(key: Any, width: int, shape: Sequence[int]) -> Any:
    return jnp.full(shape, np.array(int(UNIFORM * 2**width), f"uint{width}"))


_CONSTANT = jax.extend.random.define_prng_impl(
    key_shape=(2,),
    seed=lambda seed: jnp.zeros(2, jnp.uint32),
    split=lambda key, shape: jnp.broadcast_to(key, (*shape, 2)),
    random_bits=_constant_bits,
    fold_in=lambda key, data: key,
    name="constant",
    tag="constant",
)


def constant_keys(shape: Sequence[int]) -> Any:
    """Return an array of keys from which every random number is a constant."""
    return jax.random.wrap_key_data(np.zeros((*shape, 2), np.uint32), impl=_CONSTANT)


@contextlib.contextmanager
def running_statistics() -> Iterator[None]:
    """Make the BatchNorm of Flax NNX and Linen use its running statistics in a block.

    The classes are patched, because Linen creates its layers while it computes, and because an
    argument of a layer's call overrides the layer's attribute.
    """
    with contextlib.ExitStack() as stack:
        for package in filter(None, map(sys.modules.get, ("flax.nnx", "flax.linen"))):
            original = package.BatchNorm.__call__
            stack.callback(setattr, package.BatchNorm, "__call__", original)
            package.BatchNorm.__call__ = _with_running_statistics(original)
        stack.enter_context(_USES_RUNNING_STATISTICS(new_value=True))
        yield


def _with_running_statistics(original: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap the ``__call__`` of a BatchNorm class, so that ``use_running_average`` is always true."""

    @functools.wraps(original)
    def call(layer: Any, x: Any, use_running_average: bool | None = None, **options: Any) -> Any:
        # Linen refuses to get the flag both as an attribute and as an argument, and its layers are
        # frozen dataclasses.
        with replaced(layer, "use_running_average", None):
            return original(layer, x, use_running_average=True, **options)

    return call
