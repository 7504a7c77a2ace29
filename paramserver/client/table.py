"""Pull from and push to a table, on whatever peers its slices are.

A push has one id, under which `paramserver.client.retry` repeats it, so the shards recognize a
repeat.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt

from paramserver.base.arrays import aligned
from paramserver.base.identity import PeerId, new_identity
from paramserver.client.push_result import PushResult
from paramserver.client.retry import send_to_all
from paramserver.client.routing import Router, SliceGroup, slice_refs
from paramserver.client.values import flatten, put_together, scale_of, whole_number
from paramserver.client.vectors import TableVectors
from paramserver.cluster.map import TableEntry
from paramserver.cluster.map_view import MapSource
from paramserver.errors import DeadlineExceeded, NotReady, StaleSequence, UnknownTable, UserError
from paramserver.spec.slicing import slice_bounds
from paramserver.spec.table import TableSpec
from paramserver.transport.pool import ConnectionPool
from paramserver.wire.messages.shard import (
    Initialize,
    Pull,
    Push,
    PushedSlice,
    PushMicrobatch,
    PushReply,
    SliceVersion,
)


class PulledTable:
    """The place of a pulled table: its weights, and the version ``n`` and step of each slice."""

    def __init__(self, size: int) -> None:
        slices = len(slice_bounds(size)) - 1
        self.weights = aligned(size)
        self.versions: npt.NDArray[np.int64] = np.zeros(slices, np.int64)
        self.steps: npt.NDArray[np.int64] = np.zeros(slices, np.int64)

    def __repr__(self) -> str:
        steps = self.steps
        return f"<PulledTable of {self.weights.size} at steps {steps.min()} to {steps.max()}>"

    def buffer_for(self, group: SliceGroup) -> memoryview:
        """Return the memory for the weights of neighboring slices."""
        return self.weights[group.start : group.stop].data.cast("B")

    def record_versions(self, slices: Sequence[int], versions: Sequence[SliceVersion]) -> None:
        """Note the versions of slices whose weights have come."""
        for index, version in zip(slices, versions, strict=True):
            self.versions[index] = version.n
            self.steps[index] = version.step

    def is_at_step(self, step: int) -> bool:
        """Return True if every slice is as of the beginning of ``step``."""
        return bool((self.steps == step).all())


class TableClient:
    """One table as a worker or a user's program sees it.

    Its weights and gradients are one flat float32 array, or have the shapes of the value that the
    table was created with: see `paramserver.client.values`. ``attempt`` is that of the table's entry
    in the map; see `paramserver.cluster.map.TableEntry`.
    """

    def __init__(
        self,
        pool: ConnectionPool,
        source: MapSource,
        name: str,
        attempt: int,
        me: PeerId,
        *,
        timeout: float,
    ) -> None:
        self._pool = pool
        self._router = Router(source, name, attempt, self._arrays)
        self._me = me
        self._timeout = timeout
        self._sequence = 0
        self._open: set[int] = set()
        self.name = name
        self._pulled: npt.NDArray[np.int64] | None = None
        """The version of each slice that the last `pull` brought."""
        self._step: int | None = None

    def __repr__(self) -> str:
        return f"<TableClient {self.name!r}, {self._sequence} pushes>"

    @property
    def chain_version(self) -> int:
        """The newest chain version of the table that is known here.

        Raises:
            UnknownTable: the table was dropped.
        """
        return self._router.route()[0].chain_version

    async def wait_for_new_chains(self, since: int, seconds: float) -> None:
        """Wait for chains newer tha chain version ``since``, or for the table's end, so many seconds at most.

        A slice of such a chain may have another primary.
        """
        loop, source = asyncio.get_running_loop(), self._router.source
        until = loop.time() + seconds
        with contextlib.suppress(UnknownTable):
            while self.chain_version <= since and (left := until - loop.time()) > 0:
                await source.wait_for_newer(source.view.map.serial, left)

    async def wait_for_chain_version(self, chain_version: int) -> None:
        """Wait until the table's chains of ``chain_version`` are known here, or newer ones.

        Raises:
            NotReady: they are not within the timeout.
            UnknownTable: the table was dropped.
        """
        if self.chain_version < chain_version and not await self._router.source.wait_for_newer(
            chain_version - 1, self._timeout
        ):
            raise NotReady(
                f"the map in which table {self.name!r} has other primaries is not here yet"
            )

    @property
    def size(self) -> int:
        """The number of elements of the table.

        Raises:
            UnknownTable: the table was dropped.
        """
        return self._spec.size

    @property
    def step(self) -> int:
        """The step of bsp that the table was at in the last `pull`: those before have closed.

        A worker that starts again goes on with it.

        Raises:
            UserError: nothing was pulled yet.
        """
        if self._step is None:
            raise UserError(f"pull table {self.name!r} first: its step comes with its weights")
        return self._step

    @property
    def _spec(self) -> TableSpec:
        return self._router.route()[0].spec

    def _arrays(self, entry: TableEntry) -> int:
        """Return the number of arrays of the table's size that one request carries."""
        return 1

    @contextlib.asynccontextmanager
    async def vectors(self) -> AsyncIterator[TableVectors]:
        """Open vectors beside the weights, for an optimizer of one's own; they go at the end."""
        owner = new_identity(self._me.name).incarnation
        found = TableVectors(self._pool, self._router, self.name, owner, timeout=self._timeout)
        try:
            yield found
        finally:
            await found.close()

    # Pulls

    async def pull(self, *, step: int | None = None) -> Any:
        """Pull the whole table, in bsp once ``step`` has begun, and return its value.

        The value has the shapes that the table was created with. Its float32 arrays are new ones, and
        views of one flat array.

        Raises:
            DeadlineExceeded: a primary had no weights, or did not answer, within the timeout.
        """
        spec = self._spec
        copy = PulledTable(spec.size)
        step = whole_number(step) if step is not None else None
        if step:
            why = f"has not begun step {step}: the one before lacks microbatches"
        else:
            why = (
                "has no weights: its creator has not set them; if that has ended, drop the table "
                f"with `paramserver tables drop {self.name}`"
            )
        try:
            ready = await self.pull_into(copy, step=step, timeout=self._timeout)
        except DeadlineExceeded as error:
            if not step:
                raise
            # A shard waits for a share of its own timeout, which may be longer, before it says so.
            raise DeadlineExceeded(f"{error}; or table {self.name!r} {why}") from error
        if not ready:
            raise DeadlineExceeded(f"after {self._timeout:g} s table {self.name!r} {why}")
        self._pulled, self._step = copy.versions, int(copy.steps.min())
        return put_together(spec, copy.weights)

    async def pull_into(self, copy: PulledTable, *, step: int | None, timeout: float) -> bool:
        """Pull the table into ``copy``, in bsp as of the beginning of ``step``.

        Returns False if it was not ready within ``timeout`` seconds. A slice may be beyond ``step``
        already: see ``copy.steps``.
        """
        loop = asyncio.get_running_loop()
        until = loop.time() + timeout
        waiting = set(range(self._router.route()[0].slices))
        unready = False

        async def one(entry: TableEntry, group: SliceGroup, left: float) -> bool:
            nonlocal unready
            answer = await self._pool.request(
                group.member.address,
                Pull(table=self.name, slices=slice_refs(entry, group), step=step),
                timeout=left,
                into=[copy.buffer_for(group)],
                attempt=entry.attempt,
            )
            if answer.ready:
                copy.record_versions(group.indices, answer.versions)
                waiting.difference_update(group.indices)
            unready = unready or not answer.ready
            return answer.ready

        while waiting:
            if loop.time() >= until:
                return False
            try:
                await send_to_all(
                    self._router, one, until, lambda group: not waiting.isdisjoint(group.indices)
                )
            except DeadlineExceeded:
                if not unready:
                    raise
                return False  # the peer was about to say again that it is not ready
        return True

    # Pushes

    async def initialize(self, weights: object, *, timeout: float | None = None) -> int:
        """Set the first weights; return the number of slices that took them (others had some)."""
        values = flatten(self.name, weights, self._spec)

        async def one(entry: TableEntry, group: SliceGroup, left: float) -> int:
            answer = await self._pool.request(
                group.member.address,
                Initialize(table=self.name, slices=slice_refs(entry, group)),
                [values[group.start : group.stop].data.cast("B")],
                timeout=left,
                attempt=entry.attempt,
            )
            return answer.initialized

        seconds = timeout if timeout is not None else self._timeout
        until = asyncio.get_running_loop().time() + seconds
        return sum(await send_to_all(self._router, one, until))

    async def push(
        self,
        gradient: object,
        *,
        scale: float = 1.0,
        computed_from: PulledTable | None = None,
        finite: bool = False,
        timeout: float | None = None,
    ) -> PushResult:
        """Push a gradient (times ``scale``) and return once every primary has applied it.

        ``computed_from`` is the copy that it was computed from (default: the last `pull`'s): the
        shards measure its staleness against it. ``finite`` says that the caller has checked the
        gradient. The gradient must stay unchanged until this returns.

        Within ``timeout`` seconds (default: the table's) a request that failed is repeated under the
        same id. A second call has another id, so a gradient that is pushed again after a failure may
        count twice.

        Raises:
            UserError: the gradient has not the table's shapes, or ``scale`` is beyond float32.
            NonFinite: it holds NaN or infinity, and nothing was sent; or it would lead to them, and a
                primary that found so applied none of it.
            Evicted: this incarnation was dropped.
        """
        table = self._router.route()[0]
        values = flatten(self.name, gradient, table.spec, finite=finite)
        scale = scale_of(scale)
        sequence = self._sequence
        self._sequence += 1
        self._open.add(sequence)
        acknowledged_below = min(self._open)
        source = computed_from.versions if computed_from is not None else self._pulled
        versions = source.tolist() if source is not None else [0] * table.slices
        sent: set[int] = set()

        async def one(entry: TableEntry, group: SliceGroup, left: float) -> PushReply:
            """Send a push; tell a shard that has forgotten this worker if it cannot have it yet."""
            repeats = not sent.isdisjoint(group.indices)  # the map may have grouped them otherwise
            sent.update(group.indices)
            first = False
            while True:
                message = Push(
                    self.name,
                    *self._me,
                    sequence,
                    acknowledged_below,
                    scale,
                    [
                        PushedSlice(at, entry.chain_versions[at], versions[at])
                        for at in group.indices
                    ],
                    first,
                )
                try:
                    answer = await self._pool.request(
                        group.member.address,
                        message,
                        [values[group.start : group.stop].data.cast("B")],
                        timeout=min(left, self._timeout),
                        attempt=entry.attempt,
                    )
                    break
                except StaleSequence as error:
                    if first or repeats or not error.detail.get("forgotten"):
                        raise
                    first = True
            if not answer.committed:
                raise DeadlineExceeded(
                    f"push {sequence} to table {self.name!r} is still in work at "
                    f"{group.member.name}, {group.member.address}"
                )
            return answer

        seconds = timeout if timeout is not None else self._timeout
        until = asyncio.get_running_loop().time() + seconds
        result = PushResult()
        try:
            for answer in await send_to_all(self._router, one, until):
                result.add(answer)
        finally:
            self._open.discard(sequence)  # answered or given up: it is never sent again
        return result

    async def push_microbatch(
        self, gradient: object, *, step: int, microbatch: int, examples: int = 1
    ) -> PushResult:
        """Push a microbatch of a bsp step; return when the step has closed.

        Microbatches count from 0. The gradient is the sum over ``examples``: the optimizer takes the sum of
        all microbatches, divided by their examples. It must be finite, which the shards check, and must stay
        unchanged until the step has closed.

        Raises:
            DeadlineExceeded: it lacks other microbatches. Push this one again: if a shard dies meanwhile, no
                other has it. A repeat does not count twice.
        """
        until = asyncio.get_running_loop().time() + self._timeout
        held = asyncio.Event()

        async def send() -> PushResult:
            try:
                return await self.send_microbatch(
                    gradient,
                    step=step,
                    microbatch=microbatch,
                    examples=examples,
                    on_received=held.set,
                    until=until,
                )
            except DeadlineExceeded:
                if not held.is_set():
                    raise
                return PushResult(committed=False)  # all shards hold it, so the step is open

        result = await send()
        while not result.committed:
            if asyncio.get_running_loop().time() >= until:
                raise DeadlineExceeded(
                    f"step {step} of table {self.name!r} lacks other microbatches after "
                    f"{self._timeout:g} s: push microbatch {microbatch} again"
                )
            result.committed = (await send()).committed
        return result

    async def send_microbatch(
        self,
        gradient: object,
        *,
        step: int,
        microbatch: int,
        examples: int,
        on_received: Callable[[], None] | None = None,
        into: PulledTable | None = None,
        until: float | None = None,
    ) -> PushResult:
        """Push a microbatch as `push_microbatch` does, but wait no longer than one request may.

        The result says whether the step has closed. ``held`` is called once every primary holds the
        microbatch. The weights of the next step come with the answers and go ``into`` a copy, if there is
        one. Its steps say for which slices they have come. ``until`` is the loop's time to give up, at
        the timeout unless given.
        """
        step, microbatch, examples = (
            whole_number(number) for number in (step, microbatch, examples)
        )
        values = flatten(self.name, gradient, self._spec, finite=True)
        missing = set(range(self._router.route()[0].slices))

        async def one(entry: TableEntry, group: SliceGroup, left: float) -> PushReply:
            def note(_: object) -> None:
                missing.difference_update(group.indices)
                if on_received is not None and not missing:
                    on_received()

            answer = await self._pool.request(
                group.member.address,
                PushMicrobatch(
                    table=self.name,
                    worker=self._me.name,
                    incarnation=self._me.incarnation,
                    step=step,
                    microbatch=microbatch,
                    examples=examples,
                    slices=slice_refs(entry, group),
                    return_weights=into is not None,
                ),
                [values[group.start : group.stop].data.cast("B")],
                timeout=left,
                into=None if into is None else [into.buffer_for(group)],
                attempt=entry.attempt,
                on_interim=note,
            )
            if into is not None and answer.versions:
                into.record_versions(group.indices, answer.versions)
            return answer

        if until is None:
            until = asyncio.get_running_loop().time() + self._timeout
        result = PushResult()
        for answer in await send_to_all(self._router, one, until):
            result.add(answer)
        return result
