"""Keeps the weights of a BSP step readable for a client that is pulling them, while updates go on.

`paramserver.client.versions` explains when a client needs this. A hold copies nothing: weights are
immutable, and rows are pinned as for a checkpoint. It is not replicated, so a client that loses one in
a failover asks for another.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial

from paramserver.errors import NotReady
from paramserver.rpc import Request
from paramserver.shard.messages import HoldStep
from paramserver.shard.slice import MAX_HELD_STEPS, Slice
from paramserver.shard.table import ShardTable

MAX_READERS = 4096
"""The maximum number of pulls for which a shard holds steps at a time."""


@dataclass(slots=True)
class _Hold:
    """The step that each slice holds for one pull, and the functions that cancel its expiry."""

    table: ShardTable
    preemptible: bool
    steps: dict[Slice, int] = field(default_factory=dict)
    cancels: list[Callable[[], None]] = field(default_factory=list)


class StepHolds:
    """Tracks the BSP steps that a shard keeps readable for pulls in progress; see `HoldStep`.

    Such a *hold* ends when it is released, when it expires, or when its connection closes.
    """

    def __init__(self) -> None:
        self._holds: dict[str, _Hold] = {}  # by reader

    def hold(
        self, request: Request[HoldStep], table: ShardTable, slices: Sequence[Slice]
    ) -> list[int]:
        """Keep the requested BSP step readable on ``slices``; return the step that each slice keeps.

        Any step that these slices kept for the same reader is released. A slice may keep another step
        than the requested one; see `Slice.hold`.

        Raises:
            NotReady: The shard has `MAX_READERS` other holds.
        """
        message = request.message
        reader = request.message.reader
        grant = request.connection.remote.grant
        preemptible = grant is not None and grant.access_role == "reader"
        if not preemptible:
            self._preempt(slices)
        if reader not in self._holds and len(self._holds) >= MAX_READERS:
            raise NotReady(f"a shard of table {table.name!r} serves too many pulls at once: retry")
        hold = self._holds.setdefault(reader, _Hold(table, preemptible))
        for slice_ in slices:
            if slice_ in hold.steps:
                slice_.release(hold.steps[slice_])
            hold.steps[slice_] = slice_.hold(message.step)
        for cancel in hold.cancels:
            cancel()
        release = partial(self.release, reader)
        timer = asyncio.get_running_loop().call_later(message.seconds, release)
        hold.cancels = [timer.cancel]
        hold.cancels.append(request.connection.add_close_callback(release))
        return [hold.steps[slice_] for slice_ in slices]

    def _preempt(self, slices: Sequence[Slice]) -> None:
        """End the holds of read-only clients that leave no room for another hold on ``slices``.

        Such a client could otherwise keep old steps for good, and so make a writer's pulls fail. An
        honest one asks for another hold, as after a failover.
        """
        full = {slice_ for slice_ in slices if len(slice_.held) >= MAX_HELD_STEPS}
        for reader, hold in [*self._holds.items()]:
            is_in_the_way = len(self._holds) >= MAX_READERS or not full.isdisjoint(hold.steps)
            if hold.preemptible and is_in_the_way:
                self.release(reader)

    def release(self, reader: str) -> None:
        """Stop keeping a BSP step readable for the pull ``reader``; do nothing if none is kept."""
        if (hold := self._holds.pop(reader, None)) is not None:
            for slice_, step in hold.steps.items():
                slice_.release(step)
            for cancel in hold.cancels:
                cancel()

    def release_lost(self, tables: dict[str, ShardTable]) -> None:
        """Stop keeping BSP steps for pulls of slices that this shard no longer has in ``tables``."""
        for reader, hold in [*self._holds.items()]:
            table = hold.table
            if tables.get(table.name) is not table or not all(map(table.holds, hold.steps)):
                self.release(reader)
