"""Gives a `SparseCompute` the rows that it reads, and checks the gradients that it returns."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Mapping
from concurrent.futures import Executor
from dataclasses import dataclass, field
from typing import TypeVar

import numpy as np

from paramserver.base import POLL_INTERVAL, Floats
from paramserver.client import TableClient
from paramserver.config import (
    Ids,
    Keys,
    RowBlock,
    Rows,
    TableSpec,
    coalesce,
    distinct_keys,
    put_rows,
)
from paramserver.errors import TryAgain, UserError
from paramserver.training.task import RowGradient
from paramserver_kernels.engine.magnitude import is_finite

T = TypeVar("T")


class StepPassed(Exception):
    """The shards no longer retain the rows of the step: other workers have completed it."""


@dataclass(slots=True)
class RowCall:
    """The rows that one call of a `SparseCompute` reads, and the state of those reads.

    Attributes:
        step: The BSP step whose rows it reads; None for the newest.
        training: False in evaluation.
        wanted: For each sparse table, the ids that are known in advance, their distinct keys, and the
            index of each id's key among those keys.
        pulled: The pulled weights of the keys in ``wanted``.
        error: Why a read has failed, which makes the call's result worthless.
        abandoned: True once nobody waits for the result.
    """

    step: int | None
    training: bool
    wanted: dict[str, tuple[Ids, Keys, np.ndarray]] = field(default_factory=dict)
    pulled: dict[str, Floats] = field(default_factory=dict)
    error: Exception | None = None
    abandoned: bool = False


class RowFetcher:
    """Implements `paramserver.training.task.RowReader`. Create it on the event loop."""

    def __init__(self, spec: TableSpec, table: TableClient) -> None:
        self._dims = {name: rows.dim for name, rows in spec.sparse_tables}
        self._table = table
        self._loop = asyncio.get_running_loop()
        self._current: RowCall | None = None

    def plan(self, call: RowCall, ids: Mapping[str, Ids]) -> None:
        """Record the ids that a call will read. This method runs on the compute thread.

        It raises `UserError` if a table is unknown or its ids have the wrong type or shape.
        """
        for name, own in ids.items():
            self._check_ids(name, own)
            shared = (planned for planned in call.wanted.values() if planned[0] is own)
            call.wanted[name] = next(shared, None) or (own, *distinct_keys(own))

    async def prefetch(self, call: RowCall) -> None:
        """Pull the rows whose ids `plan` has recorded in ``call``.

        Raises:
            StepPassed: The shards no longer have the rows of the call's step.
            ParamserverError: See `paramserver.client.rows.pull_rows`.
        """
        if call.wanted:
            call.pulled = await self._pull(call, {name: w[1] for name, w in call.wanted.items()})

    async def _pull(self, call: RowCall, keys: Mapping[str, Keys]) -> dict[str, Floats]:
        pulled = await self._table.pull_rows(
            [keys.get(name, np.empty(0, np.uint64)) for name in self._dims],
            step=call.step,
            zeros=not call.training,
            in_step=call.training and call.step is not None,
        )
        if call.step is not None and any(v.step != call.step for v in pulled.versions.values()):
            raise StepPassed
        return dict(zip(self._dims, pulled.weights, strict=True))

    async def serve(self, call: RowCall, compute: Callable[[], T], executor: Executor | None) -> T:
        """Run ``compute`` on an executor, and let it read rows meanwhile.

        If a read fails, this method raises that read's error once ``compute`` has returned.
        """
        try:
            result = await self._loop.run_in_executor(executor, self._run, call, compute)
        except Exception:
            if call.error is None:  # else it may have choked on the zeros that it got instead
                raise
        finally:
            call.abandoned = True
        if call.error is not None:
            raise call.error
        return result

    def _run(self, call: RowCall, compute: Callable[[], T]) -> T:
        self._current = call
        try:
            return compute()
        finally:
            self._current = None

    def read(self, table: str, ids: Ids) -> Floats:
        """Return the rows with the given ``ids`` from a sparse table, as float32 [ids, dim].

        Rows that were not pulled in advance are pulled now, which blocks the calling compute thread.
        """
        if (call := self._current) is None:
            raise UserError(
                f"the rows of {table!r} can be read only during a step or an evaluation"
            )
        if table in call.wanted and call.wanted[table][0] is ids:
            return np.asarray(call.pulled[table].take(call.wanted[table][2], axis=0))
        self._check_ids(table, ids)
        if call.error is None and len(ids):
            keys, positions = distinct_keys(ids)
            try:
                return self._wait_for(call, table, keys).take(positions, axis=0)
            except Exception as error:  # the worker raises it once the call has returned
                call.error = error
        return np.zeros((len(ids), self._dims[table]), np.float32)

    def _wait_for(self, call: RowCall, table: str, keys: Keys) -> Floats:
        """Pull rows on the event loop, and block until they arrive or the call is abandoned."""
        pull = None
        while not call.abandoned:
            pull = pull or asyncio.run_coroutine_threadsafe(
                self._pull(call, {table: keys}), self._loop
            )
            with contextlib.suppress(TimeoutError):
                return pull.result(POLL_INTERVAL)[table]
        if pull is not None:
            pull.cancel()
        raise TryAgain("the worker has left the run")

    def gradients(self, gradients: Mapping[str, RowGradient]) -> Rows | None:
        """Sum the gradients of repeated ids, and return None if a sum is not finite.

        Call this method within `serve`, so that it can reuse the ids that `plan` has sorted.

        Raises:
            UserError: The run has no such sparse table, or an array has the wrong type or shape.
        """
        blocks = {name: RowBlock.empty(dim) for name, dim in self._dims.items()}
        for name, (ids, values) in gradients.items():
            self._check_ids(name, ids)
            if values.dtype != np.float32 or values.shape != (len(ids), self._dims[name]):
                raise UserError(
                    f"the gradient of {name!r} must be float32{[len(ids), self._dims[name]]}, "
                    f"not {values.dtype}{[*values.shape]}"
                )
            wanted = self._current.wanted.get(name) if self._current else None
            if wanted and wanted[0] is ids and len(wanted[1]) == len(ids):  # `plan` has sorted them
                blocks[name] = RowBlock(wanted[1], np.empty(values.shape, np.float32))
                put_rows(blocks[name].values, wanted[2], values)
            else:
                blocks[name] = coalesce(ids, values)
        finite = all(is_finite(block.values.reshape(-1)) for block in blocks.values())
        return tuple(blocks.values()) if finite else None

    def _check_ids(self, table: str, ids: Ids) -> None:
        if table not in self._dims:
            raise UserError(f"the run has no sparse table {table!r:.100}")
        if ids.dtype != np.int64 or ids.ndim != 1:
            raise UserError(
                f"the ids of sparse table {table!r} must be int64[n], not {ids.dtype}{[*ids.shape]}"
            )
