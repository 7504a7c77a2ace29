"""The open sums and the last totals that a reducer holds for one run. No I/O.

A chunk *closes* when every member has checked in, and either all parts are covered or a member has
restored the total. The members are the workers that every check-in lists as live. Two things follow:

- No worker is left behind. Once a chunk of a collective has closed, every member has all totals of the
  earlier collectives, so the reducer drops those, and the workers may overwrite theirs.
- A total is never computed a second time while a member holds the first. For example, A receives a
  total, and the reducer dies before B does. B sends its parts to the next reducer, and recomputes those
  of a dead worker C with other dropout masks. That sum is never served, because the chunk also waits
  for A, which checks in with the first total.

A check-in also says which totals of its own collective the worker has. When a chunk closes, the reducer
drops those that all members have, so it holds only a few chunks of a large collective at a time.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Any, ClassVar, NamedTuple

import numpy as np
import numpy.typing as npt

from paramserver.base import Span
from paramserver.config import SumTree, is_subtree
from paramserver.errors import BadMessage, OutOfMemory, UserError
from paramserver.rpc import size_class
from paramserver.shard.dense.sums import HeldBody
from paramserver.shard.memory import ArrayPool
from paramserver.shard.reducer.messages import (
    MAX_GATHERED_BYTES,
    ChunkRef,
    GroupSubtree,
    Weighting,
    frame,
)
from paramserver.shard.reducer.precision import STORAGE_TYPES, factor_of, round_into, widen

Values = npt.NDArray[Any]
"""A chunk's elements, its gathered bytes, or the bytes of its total."""

REQUEST_BYTES = 1024
"""The memory that a stored request is assumed to take beside its body."""
BLOCK_SIZE = 1 << 16
"""The elements that are converted at once, so that intermediate results stay in a core's cache."""


class ChunkSum(NamedTuple):
    """A partial sum or the total of one chunk of a collective.

    ``values`` is None if the sum is all zeros. ``body`` is the request body whose memory holds the
    values, or None if they have their own array.
    """

    values: Values | None
    body: HeldBody | None = None

    @property
    def is_writable(self) -> bool:
        """True if another sum may be added to these values in place."""
        if self.body is not None or self.values is None:
            return False
        return self.values.dtype == np.float32 and self.values.flags.writeable

    def acquire(self) -> None:
        """Add a reference to the request body that holds this sum's values, if there is one."""
        if self.body is not None:
            self.body.acquire()

    def release(self) -> None:
        """Drop this sum's reference to the request body that holds its values, if there is one."""
        if self.body is not None:
            self.body.release()


class Addition(NamedTuple):
    """A queued operation that writes the sum of one or two ``operands`` to ``out``.

    A single operand is multiplied by ``factor``, if given, and rounded to the type of ``out``. The
    caller releases the operands after `run`.
    """

    out: Values
    operands: tuple[ChunkSum, ...]
    factor: float | None = None

    def run(self) -> None:
        """Do the arithmetic; any thread may call this. NaN and infinity pass through."""
        terms = [term.values for term in self.operands if term.values is not None]
        converts = any(array.dtype != np.float32 for array in (self.out, *terms))
        step = BLOCK_SIZE if converts else self.out.size
        with np.errstate(all="ignore"):
            for start in range(0, self.out.size, step):
                block = slice(start, start + step)
                first, *second = (widen(term[block]) for term in terms)
                if second:
                    np.add(first, second[0], out=self.out[block])
                else:
                    round_into(self.out[block], first, self.factor)


@dataclass(eq=False, slots=True)
class ReducedChunk:
    """A reducer's state while it adds up one chunk (a range of elements) of a collective's arrays.

    Attributes:
        size: The number of elements; 0 if the chunk gathers bytes.
        groups: The number of groups of parts, or 0 until the first sum has arrived; see `GroupSubtree`.
        parts: The number of parts in each group of which a sum has arrived.
        trees: For each such group, the sums of its parts while it is incomplete.
        top: The sums of the complete groups.
        weightings: The weighting of each subtree in these sums that came with one.
        first_lacking: The least `ReduceChunk.first_lacking` of all check-ins.
        members: The ranks that every check-in has listed; None until the first.
        notes: The note of each rank that has checked in.
        restored: The total that each rank has restored.
        total: Set once the chunk has closed.
        compressed: Once a reply has needed it, the total after lossless compression; empty if that
            does not shrink it.
        additions: The arithmetic that must run, in order, before the values may be read.
        adding: True while the first of ``additions`` are running.
        memory: The bytes that the chunk is charged for.
    """

    adds_groups: ClassVar[bool] = True
    """False if complete groups stay in `trees`."""

    size: int
    groups: int = 0
    parts: dict[int, int] = field(default_factory=dict)
    trees: dict[int, SumTree[ChunkSum]] = field(default_factory=dict)
    top: SumTree[ChunkSum] = field(default_factory=SumTree)
    weightings: dict[GroupSubtree, Weighting] = field(default_factory=dict)
    first_lacking: float = np.inf
    members: set[int] | None = None
    notes: dict[int, bytes] = field(default_factory=dict)
    restored: dict[int, ChunkSum] = field(default_factory=dict)
    total: ChunkSum | None = None
    compressed: bytes | None = None
    additions: list[Addition] = field(default_factory=list)
    adding: bool = False
    memory: int = 0

    @property
    def is_ready(self) -> bool:
        """True if the total may be read."""
        return self.total is not None and not self.additions

    @property
    def is_complete(self) -> bool:
        """True if the sum of all parts is in `top`."""
        return bool(self.groups) and self.top.covers(Span(0, self.groups))

    def covers(self, subtree: GroupSubtree) -> bool:
        """Return True if the stored sums already include all parts of ``subtree``."""
        tree = self.trees.get(subtree.group)
        is_in_tree = tree is not None and tree.covers(subtree.span)
        return is_in_tree or self.top.covers(Span(subtree.group, subtree.group + 1))

    def weightings_within(self, subtree: GroupSubtree) -> dict[GroupSubtree, Weighting]:
        """Return the entries of `weightings` whose parts lie in ``subtree``."""
        return {
            other: weighting
            for other, weighting in self.weightings.items()
            if other.group == subtree.group and subtree.start <= other.start < subtree.stop
        }

    def add(
        self, subtree: GroupSubtree, new: ChunkSum, scratch: Values | None, *, may_borrow: bool
    ) -> None:
        """Add ``new``, the sum of ``subtree``, to this chunk.

        The chunk must not have all those parts yet. Stored sums of some of them are replaced.
        ``scratch`` is an array for the result, in case it needs one. If ``may_borrow`` is True, a
        partial sum may stay in its request body instead of being copied.
        """
        self.groups = subtree.groups
        self.parts[subtree.group] = subtree.parts
        tree = self.trees.setdefault(subtree.group, SumTree())
        for replaced in tree.remove_within(subtree.span):
            replaced.release()
        for other in self.weightings_within(subtree):
            del self.weightings[other]
        combine = partial(self._combine, scratch=scratch)
        start = tree.add(subtree.span, new, subtree.parts, combine)
        if self.adds_groups and tree.covers(Span(0, subtree.parts)):
            whole = self.trees.pop(subtree.group).sums[0]
            tree = self.top
            start = tree.add(Span(subtree.group, subtree.group + 1), whole, self.groups, combine)
        if not may_borrow or self.is_complete:
            tree.sums[start] = self.own(tree.sums[start], scratch)

    def _combine(self, left: ChunkSum, right: ChunkSum, scratch: Values | None) -> ChunkSum:
        if left.values is None or right.values is None:
            return right if left.values is None else left
        if scratch is None:
            return ChunkSum(np.concatenate((left.values, right.values)))
        if left.is_writable:
            out = left.values
        elif right.is_writable:
            out = right.values
        else:
            out = scratch
        self.additions.append(Addition(out, (left, right)))
        return ChunkSum(out)

    def own(self, term: ChunkSum, scratch: Values | None) -> ChunkSum:
        """Return a sum equal to ``term`` that does not keep a request body in memory.

        If ``term`` is in a request body, a copy into ``scratch`` is queued in `additions`. Otherwise,
        or without ``scratch``, ``term`` itself is returned.
        """
        if term.body is None or scratch is None:
            return term
        self.additions.append(Addition(scratch, (term,)))
        return ChunkSum(scratch)

    def close(self, ref: ChunkRef) -> bool:
        """Set the chunk's `total` if the chunk is complete; return True if this call has set it.

        The chunk is complete once every live worker has checked in, and either all parts have arrived
        or one of those workers has sent a total that it received earlier.
        """
        if self.total is not None or not self.members or not self.members <= self.notes.keys():
            return False
        members = sorted(self.members)
        # An evicted worker may hold an older total, which the members have since replaced.
        if holders := [rank for rank in members if rank in self.restored]:
            self.total = self.restored[holders[0]]
        elif self.is_complete:
            self.total = self.top.sums[0]
            if not self.size:
                notes = np.frombuffer(frame(self.notes[rank] for rank in members), np.uint8)
                self.total = self._combine(self.total, ChunkSum(notes), None)
            elif ref.dtype != "float32" and self.total.values is not None:
                factor = factor_of(self.weightings.values()) if self.weightings else None
                # A codec takes float32, and the workers round what they have decoded.
                out = np.empty(self.size, STORAGE_TYPES["float32" if ref.codec else ref.dtype])
                self.additions.append(Addition(out, (self.total,), factor))
                self.total = ChunkSum(out)
        else:
            return False
        self.clear()
        return True

    def clear(self) -> None:
        """Free everything but the total."""
        for term in self._sums():
            term.release()
        self.trees = {}
        self.top = SumTree()
        self.notes = {}
        self.restored = {}
        self.weightings = {}

    def _sums(self) -> Iterator[ChunkSum]:
        for tree in (self.top, *self.trees.values()):
            yield from tree.sums.values()

    def measure(self) -> int:
        """Return the bytes that the chunk holds."""
        terms = [*self._sums(), *self.restored.values()]
        terms += [self.total] if self.total is not None else []
        held = sum([term.values.nbytes for term in terms if term.values is not None])
        held += sum([32 * len(one.weights) for one in self.weightings.values()])
        requests = 1 + len(terms) + len(self.notes)
        return held + sum(map(len, self.notes.values())) + REQUEST_BYTES * requests


class Reduction[C: ReducedChunk]:
    """The chunks of one run's collectives that a reducer or an aggregator is adding up or serving.

    The shard replaces this object whenever the run's reducers change.

    Args:
        chunk_class: The class of the chunks.
        limit: The most bytes that the chunks may hold.

    Attributes:
        oldest: The newest collective of which a chunk has closed. All earlier ones are dropped.
    """

    def __init__(self, chunk_class: type[C], limit: int) -> None:
        self._chunk_class = chunk_class
        self.oldest = 0
        self._first_needed = 0.0  # all members have the earlier chunks of elements of `oldest`
        self._limit = limit
        self._memory = 0
        self._chunks: dict[tuple[int, int, int], C] = {}
        self._labels: dict[tuple[int, int], tuple[int, str]] = {}  # by collective and rank
        self._pool = ArrayPool(np.inf)  # it never holds more than the chunks once did
        self._pool.shared = True  # so that a total reaches the workers of this host in one copy

    def chunk(self, ref: ChunkRef, arriving: int) -> C | None:
        """Find or create the chunk ``ref``, and check that ``arriving`` more bytes fit in memory.

        The result is None if the chunk has been dropped, because all members have its total.

        Raises:
            BadMessage: Another request gave the chunk a different size.
            OutOfMemory: The request does not fit.
        """
        if self.has_dropped(ref):
            return None
        key = (ref.collective, ref.signature, ref.number)
        chunk = self._chunks.get(key) or self._chunk_class(ref.size)
        if chunk.size != ref.size or bool(ref.size) != bool(ref.number):
            raise BadMessage(f"chunk {ref.number} cannot have {ref.size} elements")
        if chunk.total is None and self._memory + arriving > self._limit:
            raise OutOfMemory(
                f"a shard needs more than {self._limit:,} bytes to add the gradients: raise "
                "cluster.shard_memory, or start another shard"
            )
        self._chunks[key] = chunk
        return chunk

    def contribute(
        self, chunk: C, subtree: GroupSubtree, term: ChunkSum, weighting: Weighting | None = None
    ) -> None:
        """Add a subtree's sum to an open chunk, unless it is a duplicate.

        Raises:
            BadMessage: The subtree is invalid, or another request has divided the parts otherwise.
            OutOfMemory: The allocation failed; nothing has changed.
        """
        groups = chunk.groups or subtree.groups
        parts = chunk.parts.get(subtree.group, subtree.parts)
        fits = (subtree.groups, subtree.parts) == (groups, parts) and subtree.group < groups
        if not fits or not is_subtree(subtree.span, parts):
            raise BadMessage(f"{subtree} is not a subtree of {parts} parts in {groups} groups")
        if not chunk.covers(subtree):
            scratch = self.scratch(chunk)
            may_borrow = term.body is None or not term.body.bodies.over_limit
            term.acquire()
            chunk.add(subtree, term, scratch, may_borrow=may_borrow)
            if weighting is not None:
                chunk.weightings[subtree] = weighting

    def scratch(self, chunk: ReducedChunk) -> Values | None:
        """Return an uninitialized float32 array for a chunk's elements, or None if it has none."""
        size = chunk.size  # few size classes keep the pool small, whatever the collectives' sizes
        return self._pool.empty(size_class(4 * size) // 4)[:size] if size else None

    @staticmethod
    def check_in(
        chunk: ReducedChunk, rank: int, live: list[int], note: bytes, first_lacking: int = 0
    ) -> None:
        """Record that worker ``rank`` has reached a chunk, which closes only once all workers have.

        ``live`` lists the workers that it believes to be alive; the chunk stops waiting for any others.
        """
        chunk.notes[rank] = note
        chunk.first_lacking = min(chunk.first_lacking, first_lacking)
        chunk.members = set(live) if chunk.members is None else chunk.members.intersection(live)

    def record_label(self, ref: ChunkRef, rank: int, label: str) -> None:
        """Remember which collective a worker has begun, for `oldest_label`."""
        self._labels[ref.collective, rank] = ref.signature, label

    def oldest_label(self, ref: ChunkRef, oldest: int) -> str | None:
        """Detect that a worker has begun another collective than the oldest worker, rank ``oldest``.

        Returns the label of the oldest worker's collective if that has the number of ``ref`` but
        another signature, and otherwise None. Only chunk 0 reports that.
        """
        signature, label = self._labels.get((ref.collective, oldest), (ref.signature, ""))
        return label if signature != ref.signature and not ref.number else None

    def settle(self, ref: ChunkRef, chunk: ReducedChunk) -> None:
        """Close a chunk if it is now complete, and update the count of used memory.

        Call this after each request that changes the chunk. Closing it frees what all members have.
        """
        has_closed = chunk.close(ref)
        memory = chunk.measure()
        self._memory += memory - chunk.memory
        chunk.memory = memory
        if has_closed and ref.collective > self.oldest:
            self.drop_before(ref.collective)
        if has_closed and chunk.first_lacking > self._first_needed:
            self._first_needed = chunk.first_lacking
            self._drop()

    def drop_before(self, collective: int) -> None:
        """Free the chunks of all collectives whose number is below ``collective``."""
        self.oldest = collective
        self._labels = {key: one for key, one in self._labels.items() if key[0] >= collective}
        self._first_needed = 1
        self._drop()

    def has_dropped(self, ref: ChunkRef) -> bool:
        """Return True if a chunk has been freed, because all members have its total."""
        return self._is_dropped(ref.collective, ref.number)

    def _is_dropped(self, collective: int, number: int) -> bool:
        if collective == self.oldest:
            return 0 < number < self._first_needed
        return collective < self.oldest

    def _drop(self) -> None:
        for key in [key for key in self._chunks if self._is_dropped(key[0], key[2])]:
            chunk = self._chunks.pop(key)
            chunk.clear()
            self._memory -= chunk.memory


def check_gathered(size: int) -> None:
    """Raise `UserError` if a collective's parts and notes have too many bytes."""
    if size > MAX_GATHERED_BYTES:
        raise UserError(
            f"the workers cannot share {size:,} bytes of outputs at once, only "
            f"{MAX_GATHERED_BYTES:,}: return less from each batch, such as labels instead of logits"
        )
