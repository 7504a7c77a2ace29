"""Summarizes the content of a batch, so that workers with different data can be told apart."""

from __future__ import annotations

import functools
import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import fields, is_dataclass
from typing import Any, NamedTuple

import numpy as np
import xxhash

from nodes.frameworks.state import Framework, copy_location
from nodes.frameworks.state.sketch import sketch

log = logging.getLogger(__name__)

TOLERANCE = 0.02
"""The relative difference between floats that is put down to rounding, or to another image decoder."""
MAX_FLOATS = 4096
"""The number of floats that are read from one array. A larger array is sampled evenly."""
GROUPS = 8
"""The number of arrays that are compared separately, so that large values do not hide small ones."""
_EXACT = {int, bool, str, bytes, type(None)}


class BatchSummary(NamedTuple):
    """A summary of a batch, which workers compare to check that they have the same data.

    A field is None if its value changes each time that the batch is loaded.

    Attributes:
        checksum: A 63-bit hash of the batch's keys and shapes, and of all values that are not floats.
        floats: For each group of arrays, the norm of their floats and the sum of their `sketch`. A
            hash would not do, because processors may round differently.
    """

    checksum: int | None
    floats: Sequence[Sequence[float]] | None

    def matches(self, other: BatchSummary) -> bool:
        """Return True unless the two batches are known to differ by more than rounding."""
        pairs = zip(self.floats or (), other.floats or (), strict=False)
        return len({self.checksum, other.checksum} - {None}) < 2 and all(
            math.dist(ours, theirs) <= TOLERANCE * max(ours[0], theirs[0]) for ours, theirs in pairs
        )


def summarize(batch: Any, framework: Framework) -> BatchSummary:
    """Return the `BatchSummary` of a collated batch, with which workers compare their data.

    For an object whose content cannot be read, only the type is hashed.
    """
    digest = xxhash.xxh3_64()
    sums = np.zeros((GROUPS, 2))
    count = 0
    for leaf in _leaves(batch, framework):
        if isinstance(leaf, str):
            digest.update(copy_location.strip(leaf).encode(errors="replace"))
            continue
        digest.update(repr(tuple(leaf.shape)).encode())
        if "float" not in str(leaf.dtype) and "complex" not in str(leaf.dtype):
            digest.update(framework.to_bytes(leaf).data)
            continue
        # An odd stride does not stay in one column of an image, whose border may be constant.
        sample = leaf.reshape(-1)[:: (math.prod(leaf.shape) // MAX_FLOATS + 1) | 1]
        values = framework.to_numpy(sample).real.astype(np.float64)
        values = np.where(np.abs(values) < 1e30, values, 0)
        sums[count % GROUPS] += values @ values, sketch(values, 0).sum()
        count += 1
    floats = [(math.sqrt(squares), product) for squares, product in sums[:count].tolist()]
    return BatchSummary(digest.intdigest() >> 1, floats)


def probe_repeated(probes: Sequence[BatchSummary], earlier: BatchSummary) -> BatchSummary:
    """Combine the summaries of several loads of one batch, with None for each field that varies.

    All loads must use the same seed. A field that is None in the ``earlier`` result for the same
    dataset stays None, because a rare augmentation does not show in every batch.
    """
    checksums, floats = zip(*probes, strict=True)
    kept = [
        values[0] if before is not None and values.count(values[0]) == len(values) else None
        for values, before in zip((checksums, floats), earlier, strict=True)
    ]
    if None in kept:
        _warn_once()
    return BatchSummary(*kept)


@functools.cache
def _warn_once() -> None:
    log.warning(
        "the dataset has state of its own, such as a random generator, and each worker has a copy of "
        "it. So the workers may draw the same examples, and the result will not be reproducible: draw "
        "from the global generators, or from one that is seeded with the example's index"
    )


def children(value: Any) -> dict[Any, Any] | None:
    """Return the entries of a mapping, dataclass, list or tuple by key, and None for anything else."""
    if isinstance(value, Mapping):
        return dict(value)
    if is_dataclass(type(value)):
        return {field.name: getattr(value, field.name) for field in fields(value)}
    if isinstance(value, list | tuple):
        return dict(zip(getattr(value, "_fields", range(len(value))), value, strict=True))
    return None


def _leaves(value: Any, framework: Framework) -> Iterator[Any]:
    """Yield the tensors in a batch, and a string for each of its other parts."""
    kinds = set(map(type, value)) if isinstance(value, list | tuple) else {type(value)}
    if framework.is_tensor(value):
        yield value
    elif kinds <= _EXACT:
        yield repr(value)
    elif kinds <= {int, float} or hasattr(value, "__array_interface__"):
        array = np.asarray(value)
        yield from _leaves(array if framework.is_tensor(array) else array.tolist(), framework)
    elif (entries := children(value)) is not None:
        for key in sorted(entries, key=str):
            yield str(key)
            yield from _leaves(entries[key], framework)
    else:
        yield type(value).__name__
