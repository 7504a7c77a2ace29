"""Exchanges the deltas of a user's training loop in the background, as a run's worker does.

`paramserver.client.deltas.exchange` has the arithmetic, and `paramserver.client.deltas.spacing` the
timing. This module touches the user's arrays only within the user's calls, and on the user's thread,
whose GPU stream may still be computing them.
"""

from __future__ import annotations

import asyncio
import math
import zlib
from typing import TYPE_CHECKING, Self

import numpy as np

from paramserver.base import Floats, aligned, call_in_thread, precise_clock, thread_clock
from paramserver.client.deltas.arrays import UserArrays
from paramserver.client.deltas.exchange import DeltaExchange, Fragment
from paramserver.client.deltas.spacing import Spacing
from paramserver.client.values import check_integer
from paramserver.config import TableSpec, optimizer_spec
from paramserver.errors import NonFinite, UserError
from paramserver_kernels.codec import REFERENCE
from paramserver_kernels.engine.optimizer import is_plain_sgd

if TYPE_CHECKING:
    from paramserver.client.table import TableClient

DEFAULT_MAX_STEPS = 32
MAX_UNCHANGED_STEPS = 1000
"""The steps after which weights that have never changed are taken for a stale copy."""


def takes_deltas(spec: TableSpec) -> bool:
    """Return True if a client may push deltas to a table."""
    is_asynchronous = spec.consistency != "bsp" and not spec.rows
    return is_asynchronous and is_plain_sgd(optimizer_spec(spec.optimizer))


class DeltaStream:
    """Keeps the weights of a training loop in step with a table; see `TableClient.stream_deltas`.

    The ``async with`` block first overwrites the weights with the table's. At its end, it pushes the
    steps that are left, and overwrites the weights again. If an exception ends it, it does neither.
    """

    def __init__(self, table: TableClient, weights: object, max_steps: int, compress: bool) -> None:
        self._table = table
        spec = table.router.entry.spec
        self._arrays = UserArrays(table.name, weights, spec)
        self._max_steps = max(check_integer(max_steps, "values of max_steps"), 1)
        self._exchange = DeltaExchange(table, REFERENCE if compress else None)
        self._spacing = Spacing(spec, None, uses_cpu=False)
        self._flat = aligned(spec.size)  # a copy of the user's arrays, as they were last read
        self._in_flight: dict[asyncio.Task[float], Fragment] = {}  # each returns its seconds
        self._pushed: set[int] = set()  # slices
        self._is_open = False
        self._has_changed = False
        self._steps = 0
        self._step_began = 0.0

    async def __aenter__(self) -> Self:
        self.load(await self.open())
        return self

    async def __aexit__(self, error_type: object, *_: object) -> None:
        try:
            if error_type is None:
                await self.wait(for_all=True)
                self.load(await self.finish(self.swap_last()))
        finally:
            await self.close()

    async def step(self) -> None:
        """Call this after each step of your optimizer. It may add others' progress to the weights.

        It waits for the network only if a delta would otherwise exceed ``max_steps``. After an error,
        leave the block. No step has then been pushed twice, but the latest ones may be lost.

        Raises:
            UserError: The block is not open, the arrays no longer suit the table, a PyTorch model has
                replaced one of them, or training has never changed them, because it works on a copy.
            NonFinite: The weights contain NaN or infinity, which were not pushed.
            RequestFailed, NotReady: A shard did not respond within the client's timeout.
        """
        await asyncio.sleep(0)  # or a loop that only computes would starve the exchange
        if self.count_step():
            await self.wait()
        if (fragment := self.swap()) is not None:
            await self.start(fragment)

    # The parts that use the weights. The blocking client calls them on the user's thread.

    def count_step(self) -> bool:
        """Count a step, and return True if the next exchange is overdue, so that it must `wait`."""
        if not self._is_open:
            raise UserError(f"call step() within the with block of table {self._table.name!r}")
        self._arrays.require_in_use()
        self._steps += 1
        self._table.drift_control.count_steps(1)
        self._spacing.record_steps(1, self._now() - self._step_began)
        return self._spacing.steps_left(self._max_steps) <= 0 and not self._spacing.has_room

    def swap(self) -> Fragment | None:
        """Finish the exchanges that have ended. If the next one is due, copy out its fragment."""
        spacing = self._spacing
        fragment = None
        self._rebase()
        if spacing.is_due(self._max_steps) and spacing.has_room:
            fragment = spacing.next_fragment
            spacing.record_start(self._max_steps)
            self._copy_out(fragment, MAX_UNCHANGED_STEPS)
        self._step_began = self._now()
        return fragment

    def swap_last(self) -> Fragment:
        """Finish the exchanges, which must all have ended, and copy out the whole model."""
        self._rebase()
        self._copy_out(self._exchange.whole, 1)
        return self._exchange.whole

    def _rebase(self) -> None:
        for task in [task for task in self._in_flight if task.done()]:
            fragment = self._in_flight[task]
            self._spacing.record_exchange(fragment, task.result())
            started = self._cpu_time()
            self._arrays.read(fragment.span, self._flat)
            self._table.drift_control.record(self._exchange.rebase(fragment, self._flat))
            self._arrays.write(fragment.span, self._flat)
            self._spacing.record_work(self._cpu_time() - started, stalls=True)
            self._spacing.in_flight.remove(fragment)
            del self._in_flight[task]

    def _copy_out(self, fragment: Fragment, patience: int) -> None:
        """Copy a fragment for its push, and check that ``patience`` steps have changed some weight."""
        exchange = self._exchange
        started = self._cpu_time()
        self._arrays.read(fragment.span, self._flat)
        exchange.sent[fragment.span] = self._flat[fragment.span]
        self._spacing.record_work(self._cpu_time() - started, stalls=True)
        if not self._has_changed:
            span = fragment.trainable
            self._has_changed = not np.array_equal(self._flat[span], exchange.base.weights[span])
        if not self._has_changed and self._steps >= patience:
            raise UserError(
                f"{self._steps} steps have not changed the weights of table {self._table.name!r}: "
                "update the arrays that you gave to stream_deltas() in place, as in w -= step"
            )

    def load(self, values: Floats) -> None:
        """Overwrite all weights with ``values``, float32 [size]."""
        self._flat[:] = values
        self._arrays.write(self._exchange.whole.span, self._flat)

    # The parts that use the network.

    async def open(self) -> Floats:
        """Pull the weights from which training starts, float32 [size]."""
        timeout = self._table.router.timeout
        self._now = precise_clock()
        self._cpu_time = thread_clock()
        self._table.use_compression()
        place = zlib.crc32(str(self._table.me).encode()) / 2**32  # a client has no rank
        self._spacing.restart(place, self._max_steps)
        while self._spacing.wants_probe:
            self._spacing.record_probe(await self._exchange.probe(timeout))
        await self._exchange.pull(timeout)
        self._is_open = True
        self._arrays.watch()
        return self._exchange.base.weights

    async def start(self, fragment: Fragment) -> None:
        """Start the exchange of the fragment that `swap` has returned."""
        self._in_flight[asyncio.create_task(self._push(fragment, wants_news=True))] = fragment

    async def wait(self, *, for_all: bool = False) -> None:
        """Wait until the next exchange has room, or ``for_all`` to end. A swap raises their errors."""
        wanted = set(self._spacing.next_fragment.slices)
        tasks = [
            task
            for task, fragment in self._in_flight.items()
            if for_all or not wanted.isdisjoint(fragment.slices)
        ]
        if self._in_flight:
            when = asyncio.ALL_COMPLETED if tasks else asyncio.FIRST_COMPLETED
            await asyncio.wait(tasks or self._in_flight, return_when=when)

    async def finish(self, whole: Fragment) -> Floats:
        """Push the last delta, if there were steps, and return the exact weights, float32 [size]."""
        if self._steps:
            await self._push(whole, wants_news=False)
        await self._exchange.pull(self._table.router.timeout, exact=True)
        return self._exchange.base.weights

    async def close(self) -> None:
        """Cancel the exchanges in flight."""
        self._is_open = False
        self._arrays.unwatch()
        for task in self._in_flight:
            task.cancel()
        await asyncio.gather(*self._in_flight, return_exceptions=True)
        self._in_flight = {}
        if self._table.shadows is not None:
            await self._table.shadows.release(self._table.router)

    async def _push(self, fragment: Fragment, *, wants_news: bool) -> float:
        """Push a fragment's delta, and return the seconds that this has taken."""
        table = self._table
        started = self._now()
        delta = await call_in_thread(self._exchange.prepare, fragment)
        if math.isnan(delta.norm):
            raise NonFinite(f"weights for table {table.name!r} contain NaN or infinity: not sent")
        # Streams that start together push their first deltas from the same weights, as tasks do.
        workers = 0 if self._pushed.isdisjoint(fragment.slices) else 1
        self._pushed.update(fragment.slices)
        timeout = table.router.timeout
        await self._exchange.push(delta, timeout, workers=workers, wants_news=wants_news)
        return self._now() - started
