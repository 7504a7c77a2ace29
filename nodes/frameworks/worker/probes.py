"""Summarizes some examples of a dataset, so that workers with different data can be told apart."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterator, Mapping
from dataclasses import fields, is_dataclass
from typing import Any

import numpy as np
import numpy.typing as npt
import xxhash

from nodes.frameworks.description import Probe

log = logging.getLogger(__name__)

PROBED_EXAMPLES = 32
MAX_DEPTH = 8
MAX_FLOATS = 1 << 16
"""The maximum number of floats that are read from one array. A larger array is sampled evenly."""

ToArray = Callable[[Any], "npt.NDArray[Any] | None"]
"""A function that converts a framework's tensor to NumPy, and returns None for any other object."""


def probe_dataset(
    length: int, load: Callable[[int], object], to_array: ToArray
) -> tuple[Probe, ...]:
    """Summarize evenly spaced examples, including the first and the last.

    Args:
        length: The number of examples.
        load: Returns the example at an index, after seeding the global random generators.
        to_array: Converts the tensors in an example.

    Returns:
        The summaries. The result is empty if loading an example twice gives different results.
    """
    count = min(length, PROBED_EXAMPLES)
    indices = [(length - 1) * i // max(count - 1, 1) for i in range(count)]
    probes = tuple(_probe(index, load(index), to_array) for index in indices)
    if all(p.matches(_probe(p.index, load(p.index), to_array)) for p in probes[:: count // 4 or 1]):
        return probes
    log.warning(
        "the dataset has its own random generator, so the result will not be reproducible, and "
        "workers with different data cannot be detected: use the global generators"
    )
    return ()


def _probe(index: int, example: object, to_array: ToArray) -> Probe:
    digest, floats = xxhash.xxh3_64(), [np.zeros(0)]
    for leaf in _leaves(example, to_array, 0):
        if isinstance(leaf, str):
            digest.update(leaf.encode(errors="replace"))
            continue
        digest.update(repr(leaf.shape).encode())
        if leaf.dtype.kind == "f":
            floats.append(leaf.reshape(-1)[:: leaf.size // MAX_FLOATS + 1])
        elif not leaf.dtype.hasobject:
            digest.update(leaf.tobytes())
    values = np.concatenate(floats, dtype=np.float64)
    values = np.nan_to_num(values, posinf=0, neginf=0).clip(-1e100, 1e100)
    signs = np.random.PCG64(0).random_raw(values.size) % 2 * 2.0 - 1
    norm, projection = math.sqrt(values @ values), float(values @ signs)
    return Probe(index=index, checksum=digest.hexdigest(), norm=norm, projection=projection)


def _leaves(value: Any, to_array: ToArray, depth: int) -> Iterator[str | npt.NDArray[Any]]:
    """Yield the arrays and strings in an example. For any other object, yield only its type's name."""
    if (array := to_array(value)) is not None:
        yield array
    elif isinstance(value, np.ndarray | np.generic | float) or hasattr(
        value, "__array_interface__"
    ):
        yield np.asarray(value)
    elif value is None or isinstance(value, str | bytes | int):
        yield repr(value)
    elif depth < MAX_DEPTH and isinstance(value, Mapping):
        for key in sorted(value, key=str):
            yield str(key)
            yield from _leaves(value[key], to_array, depth + 1)
    elif depth < MAX_DEPTH and isinstance(value, list | tuple):
        for item in value:
            yield from _leaves(item, to_array, depth + 1)
    elif is_dataclass(value):
        yield from _leaves([getattr(value, f.name) for f in fields(value)], to_array, depth + 1)
    else:
        yield type(value).__name__
