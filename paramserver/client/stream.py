"""Exchanges the deltas of a user's training loop in the background, as a run's worker does.

`paramserver.client.exchange` has the arithmetic. This module decides when an exchange starts, and
copies between the user's arrays and the table's flat one. It touches those arrays only within the
user's calls, and on the user's thread, whose GPU stream may still be computing them.
"""

from __future__ import annotations

import asyncio
import math
import sys
from collections.abc import Iterator
from typing import TYPE_CHECKING, Any, Self

import numpy as np

from paramserver.base import Floats, aligned
from paramserver.client.exchange import DeltaExchange, Fragment
from paramserver.client.values import check_integer, updatable_arrays, views
from paramserver.config import FRAGMENTS, TableSpec, optimizer_spec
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
        self._spec = spec = table.router.entry.spec
        self._weights = weights
        self._max_steps = check_integer(max_steps, "values of max_steps")
        self._exchange = DeltaExchange(table, REFERENCE if compress else None)
        self._fragments = Fragment.split(spec, min(FRAGMENTS, max(self._max_steps, 1)))
        self._flat = aligned(spec.size)  # a copy of the user's arrays, as they were last read
        self._in_flight: asyncio.Task[Fragment] | None = None
        self._is_open = False
        self._has_changed = False
        self._exchanges = 0
        self._steps = 0
        self._due_at = 0  # the step that must wait for the exchange in flight

    async def __aenter__(self) -> Self:
        self.load(await self.open())
        return self

    async def __aexit__(self, error_type: object, *_: object) -> None:
        try:
            if error_type is None:
                await self.wait()
                self.load(await self.finish(self.swap(is_last=True)))
        finally:
            await self.close()

    async def step(self) -> None:
        """Call this after each step of your optimizer. It may add others' progress to the weights.

        It waits for the network only if a delta would otherwise exceed ``max_steps``. After an error,
        leave the block. No step has then been pushed twice, but the latest ones may be lost.

        Raises:
            UserError: The block is not open, the arrays no longer suit the table, or training has
                never changed them, because it works on a copy.
            NonFinite: The weights contain NaN or infinity, which were not pushed.
            RequestFailed, NotReady: A shard did not respond within the client's timeout.
        """
        await asyncio.sleep(0)  # or a loop that only computes would starve the exchange
        if self.count_step():
            await self.wait()
            await self.start(self.swap())

    # The parts that use the weights. The blocking client calls them on the user's thread.

    def count_step(self) -> bool:
        """Count a step, and return True if it is time to `wait`, `swap` and `start`."""
        if not self._is_open:
            raise UserError(f"call step() within the with block of table {self._table.name!r}")
        self._steps += 1
        self._table.drift_control.count_steps(1)
        return self._in_flight is None or self._in_flight.done() or self._steps >= self._due_at

    def swap(self, *, is_last: bool = False) -> Fragment:
        """Finish the exchange that has ended, and copy out the next fragment, which is returned."""
        exchange = self._exchange
        if self._in_flight is not None:
            ended = self._in_flight.result()
            self._read(ended)
            self._table.drift_control.record(exchange.rebase(ended, self._flat))
            self._write(ended)
            self._in_flight = None
        turn = self._exchanges % len(self._fragments)
        fragment = exchange.whole if is_last else self._fragments[turn]
        self._read(fragment)
        exchange.sent[fragment.span] = self._flat[fragment.span]
        if not self._has_changed:
            span = fragment.trainable
            self._has_changed = not np.array_equal(self._flat[span], exchange.base.weights[span])
        if not self._has_changed and self._steps >= (1 if is_last else MAX_UNCHANGED_STEPS):
            raise UserError(
                f"{self._steps} steps have not changed the weights of table {self._table.name!r}: "
                "update the arrays that you gave to stream_deltas() in place, as in w -= step"
            )
        return fragment

    def load(self, values: Floats) -> None:
        """Overwrite all weights with ``values``, float32 [size]."""
        self._flat[:] = values
        self._write(self._exchange.whole)

    def _arrays_in(self, fragment: Fragment) -> Iterator[tuple[Any, Floats]]:
        """Yield each of the user's arrays that overlaps a fragment, with its part of the flat copy."""
        arrays = updatable_arrays(self._table.name, self._weights, self._spec)
        start = 0
        for path, view in views(self._spec, self._flat):
            if start < fragment.span.stop and start + view.size > fragment.span.start:
                yield arrays[path], view
            start += view.size

    def _read(self, fragment: Fragment) -> None:
        for array, view in self._arrays_in(fragment):
            view[...] = array if isinstance(array, np.ndarray) else array.numpy(force=True)

    def _write(self, fragment: Fragment) -> None:
        for array, view in self._arrays_in(fragment):
            if isinstance(array, np.ndarray):
                array[...] = view
            else:
                array.detach().copy_(sys.modules["torch"].from_numpy(view))

    # The parts that use the network.

    async def open(self) -> Floats:
        """Pull the weights from which training starts, float32 [size]."""
        self._table.use_compression()
        await self._exchange.pull(self._exchange.whole, self._table.router.timeout)
        self._is_open = True
        return self._exchange.base.weights

    async def start(self, fragment: Fragment) -> None:
        """Start the exchange of the fragment that `swap` has returned."""
        self._exchanges += 1
        self._due_at = self._steps + self._max_steps // len(self._fragments)
        self._in_flight = asyncio.create_task(self._push_and_pull(fragment))

    async def wait(self) -> None:
        """Wait until no exchange is in flight. `swap` raises its error, if any."""
        if self._in_flight is not None:
            await asyncio.wait([self._in_flight])

    async def finish(self, whole: Fragment) -> Floats:
        """Push the last delta, if there were steps, and return the exact weights, float32 [size]."""
        if self._steps:
            await self._push(whole)
        await self._exchange.pull(whole, self._table.router.timeout, exact=True)
        return self._exchange.base.weights

    async def close(self) -> None:
        """Cancel the exchange in flight, if any."""
        self._is_open = False
        if self._in_flight is not None:
            self._in_flight.cancel()
            await asyncio.gather(self._in_flight, return_exceptions=True)
            self._in_flight = None

    async def _push_and_pull(self, fragment: Fragment) -> Fragment:
        await self._push(fragment)
        await self._exchange.pull(fragment, self._table.router.timeout)
        return fragment

    async def _push(self, fragment: Fragment) -> None:
        table = self._table
        delta = await asyncio.to_thread(self._exchange.prepare, fragment)
        if math.isnan(delta.norm):
            raise NonFinite(f"weights for table {table.name!r} contain NaN or infinity: not sent")
        await self._exchange.push(delta, table.router.timeout)
