"""Pulls and scans rows, and divides the rows of a push among requests.

Both `SparseTableClient` and the workers of a run use this module.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass

import numpy as np

from paramserver.base import Floats
from paramserver.client.routing import GroupCall, Router, SliceGroup
from paramserver.config import KEY_BYTES, MAX_PUSH_BYTES, Keys, RowBlock, Rows, slice_offsets
from paramserver.errors import BadMessage, UserError
from paramserver.shard.messages import (
    MAX_PULL_BYTES,
    ListedRows,
    ListRows,
    PullRows,
    SliceVersion,
    max_listed_rows,
)

MAX_REQUEST_BYTES = 4 << 20
"""The bytes of rows above which a push to several slices of one shard is split into more requests.

A shard updates this many bytes in one turn of its event loop, which is the cheapest way.
"""
SMALL_PAGE_FRACTION = 1 / 128
"""The size of a scan's first page of each slice, relative to the largest page.

A reply is padded to the size that was requested, so a small table should not be asked for large pages.
"""


@dataclass(slots=True)
class PulledRows:
    """The outcome of `pull_rows`.

    Attributes:
        weights: For each sparse table, float32 [keys, dim].
        versions: The oldest version that was read of each slice that was asked, by slice index.
        steps: The BSP steps of all versions that were read.
    """

    weights: list[Floats]
    versions: dict[int, SliceVersion]
    steps: set[int]


async def pull_rows(
    router: Router, keys: Sequence[Keys], *, step: int | None, zeros: bool, in_step: bool
) -> PulledRows:
    """Pull rows from a table's sparse tables.

    ``keys`` has an array of distinct, ascending keys for each sparse table. See `PullRows` for the
    options. A large pull takes several requests per shard, and the table may change between them.

    Only the primaries that own any of the keys are asked, except when a worker trains on a BSP table.
    Its next push relies on every slice having reached the step that it has read, so it asks them all.

    Raises:
        RequestFailed, NotReady: A primary did not respond, or did not reach ``step``, in time.
        ShardFull, StepNotOpen: Raised only if ``in_step`` is True; see `PullRows`.
    """
    table = router.table
    spec = router.entry.spec
    dims = [rows.dim for _, rows in spec.sparse_tables]
    offsets = [slice_offsets(own, spec.slices) for own in keys]
    weights = [np.empty((len(own), dim), np.float32) for own, dim in zip(keys, dims, strict=True)]
    pulled = PulledRows(weights, {}, set())

    async def send(call: GroupCall) -> None:
        group = call.group
        spans = [(own[group.indices[0]], own[group.indices[-1] + 1]) for own in offsets]
        size = sum((b - a) * (KEY_BYTES + 4 * dim) for (a, b), dim in zip(spans, dims, strict=True))
        count = size // (MAX_PULL_BYTES // 4) + 1  # leaves room for rounding
        for i in range(count):
            parts = [
                slice(a + (b - a) * i // count, a + (b - a) * (i + 1) // count) for a, b in spans
            ]
            counts = tuple([part.stop - part.start for part in parts])
            reply = await call.request(
                PullRows(table, call.group.refs, counts, step, zeros, in_step),
                [k[p].data.cast("B") for k, p, n in zip(keys, parts, counts, strict=True) if n],
                into=[
                    w[p].data.cast("B") for w, p, n in zip(weights, parts, counts, strict=True) if n
                ],
            )
            if len(reply.versions) != len(group.indices):
                raise BadMessage(f"{group.member.name} replied for other slices of table {table!r}")
            for index, version in zip(group.indices, reply.versions, strict=True):
                if step is not None or not i:  # a later request may have missed the step
                    pulled.versions[index] = version
                pulled.steps.add(version.step)
            call.retry.deadline.restart()

    needs_all = spec.consistency == "bsp" and not zeros
    await router.send_to_all(send, slices=None if needs_all else _slices_with_keys(router, offsets))
    return pulled


def _slices_with_keys(router: Router, offsets: Sequence[Sequence[int]]) -> list[int] | None:
    """Return the slices to ask for keys that are divided at ``offsets``; None if there are no keys.

    A slice without keys is included if it lies between two that share a request, because leaving it out
    would split that request in two.
    """
    slices: list[int] = []
    for group in router.groups():
        if used := [i for i in group.indices if any(at[i] < at[i + 1] for at in offsets)]:
            slices += range(used[0], used[-1] + 1)
    return slices or None


class RowCursor:
    """The position of a scan of one sparse table, which reads the rows in pages by ascending key.

    The position is a key, which means the same on every replica and in every version. The shards
    therefore keep nothing for a scan, and it continues through failovers and moves without skipping or
    repeating a row. See `ListRows` for ``store`` and ``step``.

    Attributes:
        done: True once the last page has been read.
    """

    def __init__(self, router: Router, store: int, step: int | None) -> None:
        self._router = router
        self._store = store
        self._step = step
        self._slices = router.entry.slices
        _, self._spec = router.entry.spec.sparse_tables[store]
        self._slice = self._start = 0
        self._read = self._stored = 0  # rows of the current slice
        self.done = False

    async def next_page(self) -> tuple[RowBlock, SliceVersion]:
        """Return the next keys and weights, which may be none, and the version that they are from.

        Raises:
            RequestFailed, NotReady: A primary did not respond in time. The cursor has not moved.
        """
        ((page, reply),) = await self._router.send_to_all(self._request, slices=[self._slice])
        if reply.next is None:
            self._slice += 1
            self._start = self._read = self._stored = 0
            self.done = self._slice == self._slices
        else:
            self._start = reply.next
            self._stored = reply.stored
            self._read += reply.count
        return page.part(0, reply.count), reply.version

    async def _request(self, call: GroupCall) -> tuple[RowBlock, ListedRows]:
        most = max_listed_rows(self._spec)
        # If the caller deletes the rows that it has read, all stored rows are still to come.
        left = self._stored - self._read if self._stored > self._read else self._stored
        limit = min(left + math.ceil(most * SMALL_PAGE_FRACTION), most)
        page = RowBlock(np.empty(limit, np.uint64), np.empty((limit, self._spec.dim), np.float32))
        message = ListRows(
            self._router.table, call.group.refs, self._store, self._step, self._start, limit
        )
        return page, await call.request(message, into=page.buffers())


class RowPayload:
    """The row gradients of one push, divided among the table's ``slices`` slices.

    Raises:
        UserError: The gradients are larger than `MAX_PUSH_BYTES`.
    """

    def __init__(self, table: str, rows: Rows, slices: int) -> None:
        if (size := sum([block.nbytes for block in rows])) > MAX_PUSH_BYTES:
            raise UserError(
                f"a push to table {table!r} has {size / 2**20:,.0f} MiB of distinct ids and their "
                f"rows, but the limit is {MAX_PUSH_BYTES >> 20}: use smaller batches"
            )
        self._rows = [(block, slice_offsets(block.keys, slices)) for block in rows]

    def split(self, group: SliceGroup) -> list[SliceGroup]:
        """Split a group of slices into smaller groups whose row gradients each fit in one request.

        The group is halved until each part has at most `MAX_REQUEST_BYTES` of rows, or only one slice.
        """
        indices = group.indices
        middle = len(group.indices) // 2
        size = sum([b.part(at[indices[0]], at[indices[-1] + 1]).nbytes for b, at in self._rows])
        if not middle or size <= MAX_REQUEST_BYTES:
            return [group]
        halves = indices[:middle], indices[middle:]
        groups = [SliceGroup(group.entry, group.member, half) for half in halves]
        return [part for half in groups for part in self.split(half)]

    def of(self, group: SliceGroup) -> tuple[tuple[int, ...], list[memoryview]]:
        """Return the rows that belong to a group of slices, for one request.

        The result is the number of rows in each sparse table, and the buffers for the request's body.
        """
        first = group.indices[0]
        last = group.indices[-1]
        parts = [block.part(offsets[first], offsets[last + 1]) for block, offsets in self._rows]
        buffers = [buffer for part in parts if len(part.keys) for buffer in part.buffers()]
        return tuple([len(part.keys) for part in parts]), buffers
