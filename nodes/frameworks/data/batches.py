"""Splits a collated batch into microbatches, along its first dimension.

A batch consists of *columns*, which have one entry per example, and of scalars, which every microbatch
receives. A column is an array, or a list of Python values such as strings or lists of tokens. Any other
container holds columns: as in the result of PyTorch's ``default_collate``, a list of tensors is a list
of columns, not of examples.
"""

from __future__ import annotations

import copy
import enum
import numbers
import os
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from functools import lru_cache, partial
from typing import Any, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt

from nodes.frameworks.data.probes import BatchSummary, children, summarize
from nodes.frameworks.state import NUMPY, Framework, Generators
from paramserver.base import Span

MIN_MIXED_ROWS = 4
"""The fewest rows of which all neighbors can be separated."""
_SCALARS = (str, bytes, numbers.Number, enum.Enum, os.PathLike, type(None))


class Part(NamedTuple):
    """The examples ``[start, stop)`` of a step's batch, and the seed under which they are loaded.

    A loader first draws and drops the ``lead`` examples before them. They then get the augmentation
    that they would have in a part that begins so much earlier.

    If ``mixed`` is set, those rows of the batch are first shuffled, by a permutation that depends only
    on their number. The part then has the rows that land in ``[start, stop)``, in their original order,
    so that a batch which is sorted by length stays sorted.
    """

    start: int
    stop: int
    seed: int
    lead: int = 0
    mixed: Span | None = None

    def shifted(self, offset: int) -> Part:
        """Return the same examples, for a batch whose rows are numbered ``offset`` higher."""
        mixed = self.mixed and Span(self.mixed.start + offset, self.mixed.stop + offset)
        return self._replace(start=self.start + offset, stop=self.stop + offset, mixed=mixed)

    def take(self, column: Any, framework: Framework = NUMPY) -> Any:
        """Return this part's rows of a list, a tuple or an array."""
        if self.mixed is None:
            return column[self.start : self.stop]
        first = self.mixed.start
        rows = first + np.sort(
            _permutation(len(self.mixed))[self.start - first : self.stop - first]
        )
        if isinstance(column, list | tuple):
            return type(column)(column[row] for row in rows)
        return framework.take_rows(column, rows)


@lru_cache(maxsize=16)
def _permutation(size: int) -> npt.NDArray[np.int64]:
    """Return the fixed order of mixed rows. A RandomState gives the same one in any NumPy.

    No two neighbors stay together, or the split check of a few rows could miss a loss of pairs. About
    one permutation in seven is like that, if there are at least `MIN_MIXED_ROWS`.
    """
    random = np.random.RandomState(0)
    while True:
        order = random.permutation(size)
        if size < MIN_MIXED_ROWS or (np.abs(np.diff(order)) > 1).all():
            return order


class StepExamples(Protocol):
    """The batch of one step.

    Attributes:
        count: The number of examples.
        checksum: A cheap 63-bit hash, which is equal in workers that have drawn the same batch.
        obstacle: Why the batch cannot be split, or "" if it can.
    """

    count: int
    checksum: int
    obstacle: str

    def load(self, part: Part) -> Any:
        """Return a collated microbatch. Changing it in place has no effect on the data."""

    def probe(self, seed: int) -> BatchSummary:
        """Return a summary of the batch, with which workers check that they have the same data.

        The batch is loaded with the random ``seed``, possibly several times.
        """


class Uncollated:
    """A list of examples with its collate function, so that each microbatch is collated separately.

    Use it if a collated batch would not have one row per example, as with packed sequences.
    """

    def __init__(self, collate: Callable[[Any], Any], examples: list[Any]) -> None:
        self.collate = collate
        self.examples = examples


def split_batch(batch: Any, framework: Framework) -> StepExamples:
    """Wrap a collated or `Uncollated` batch as `StepExamples`, from which microbatches are loaded."""
    return (_Listed if isinstance(batch, Uncollated) else _Collated)(batch, framework)


class _Listed:
    obstacle = ""

    def __init__(self, batch: Uncollated, framework: Framework) -> None:
        self._batch = batch
        self._framework = framework
        self._probe = summarize(batch.examples, framework)
        self.count = len(batch.examples)
        self.checksum = self._probe.checksum or 0

    def probe(self, seed: int) -> BatchSummary:
        return self._probe

    def load(self, part: Part) -> Any:
        # A collator may change its examples, and an example may be loaded again.
        examples = copy_batch(part.take(self._batch.examples), self._framework)
        with Generators(self._framework).seeded(part.seed):
            return self._batch.collate(examples)


def copy_batch(batch: Any, framework: Framework) -> Any:
    """Return a deep copy of a batch, so that a script can change it without changing its dataset.

    If a tensor is a view of a larger tensor, only the elements in the view are copied.
    """
    copies: dict[int, Any] = {}

    def visit(value: Any) -> None:
        if framework.is_tensor(value):
            copies[id(value)] = framework.copy(value)
        elif type(value) is list and all(isinstance(item, _SCALARS) for item in value):
            copies[id(value)] = list(value)
        else:
            for entry in (children(value) or {}).values():
                visit(entry)
            if encodings := getattr(value, "_encodings", None):  # a BatchEncoding's; slow to copy
                copies[id(encodings)] = encodings

    visit(batch)
    try:
        return copy.deepcopy(batch, copies)
    except TypeError:  # it has a part such as an open file
        return _map_columns(batch, lambda column: copies.get(id(column), column), top=True)


class _Collated:
    def __init__(self, batch: Any, framework: Framework) -> None:
        self._batch = batch
        self._framework = framework
        self._probe = summarize(batch, framework)
        self.checksum = self._probe.checksum or 0
        lengths = dict(_lengths(batch, "batch"))
        self.count = next((n for n in lengths.values() if isinstance(n, int)), 1)
        self.obstacle = _find_obstacle(lengths, self.count)

    def probe(self, seed: int) -> BatchSummary:
        return self._probe

    def load(self, part: Part) -> Any:
        if part.stop - part.start == self.count:
            return copy_batch(self._batch, self._framework)
        rows = _map_columns(self._batch, partial(part.take, framework=self._framework), top=True)
        return copy_batch(rows, self._framework)


def _find_obstacle(lengths: Mapping[str, int | str], count: int) -> str:
    """Describe the first entry of a batch that does not have ``count`` rows, given its `_lengths`."""
    for name, length in lengths.items():
        if isinstance(length, str):
            return f"{name} is a {length}"
        if length != count:
            return f"{name} has {length} rows instead of {count}"
    return ""


def _has_array(value: Any) -> bool:
    return bool(getattr(value, "shape", ())) or any(
        map(_has_array, (children(value) or {}).values())
    )


def _is_column(value: Any, *, top: bool) -> bool:
    if type(value) not in (list, tuple):
        return bool(getattr(value, "shape", ()))
    if all(isinstance(item, _SCALARS) for item in value):
        return bool(value)
    # The batch itself may be a pair of columns, and default_collate turns strings into tuples.
    nested = any(isinstance(item, list | tuple if top else tuple) for item in value)
    return not nested and not _has_array(value)


def _lengths(value: Any, name: str) -> Iterator[tuple[str, int | str]]:
    """Yield the name and length of each column, and the name and type of each unknown object."""
    if _is_column(value, top=name == "batch"):
        yield name, int(value.shape[0]) if hasattr(value, "shape") else len(value)
    elif (entries := children(value)) is not None:
        for key, entry in entries.items():
            yield from _lengths(entry, f"{name}[{key!r}]")
    elif not isinstance(value, _SCALARS) and not hasattr(value, "shape"):
        yield name, type(value).__name__


def _map_columns(value: Any, function: Callable[[Any], Any], *, top: bool = False) -> Any:
    """Return a batch of the same types, with ``function`` applied to each column."""
    if _is_column(value, top=top):
        return function(value)
    if (entries := children(value)) is None:
        return value
    entries = {key: _map_columns(entry, function) for key, entry in entries.items()}
    cls: Any = type(value)
    if isinstance(value, list | tuple):
        return getattr(cls, "_make", cls)(entries.values())
    if isinstance(value, Mapping) and not isinstance(value, MutableMapping):
        return cls(entries)
    result = copy.copy(value)
    for key, entry in entries.items():
        (cls.__setitem__ if isinstance(value, Mapping) else object.__setattr__)(result, key, entry)
    if getattr(value, "_encodings", None):  # a BatchEncoding answers word_ids() from these
        result._encodings = function(value._encodings)
    return result
