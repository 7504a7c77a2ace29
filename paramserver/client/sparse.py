"""The handle to a sparse table, whose rows are addressed by arbitrary 64-bit ids."""

from __future__ import annotations

from collections.abc import Mapping

import numpy as np
import numpy.typing as npt

from paramserver.base import Floats
from paramserver.client.results import PushResult
from paramserver.client.table import TableClient
from paramserver.client.values import as_array, check_integer, to_numpy
from paramserver.client.versions import read_one_step
from paramserver.config import (
    LIBRARY_ROWS,
    Ids,
    Keys,
    Optimizer,
    RowBlock,
    RowsSpec,
    SparseOptimizer,
    TableSpec,
    coalesce,
    distinct_keys,
    ids_of,
    parse_table_spec,
    put_rows,
    slice_offsets,
)
from paramserver.errors import NonFinite, ShardFull, UserError
from paramserver_kernels.engine.magnitude import is_finite

_NO_ELEMENTS = np.empty(0, np.float32)
MAX_REMEMBERED_IDS = 1 << 18
"""The maximum number of ids for which a handle caches the sort order of its last pull.

A push of the same ids then does not have to sort them again.
"""


def sparse_table_spec(
    name: str, rows: Mapping[str, object], slices: int, microbatches: int | None
) -> TableSpec:
    """Validate the arguments of `Client.create_sparse_table`; ``rows`` are fields of `RowsSpec`.

    Raises:
        UserError: A value is invalid; the message names the argument.
    """
    rows = {key: value for key, value in rows.items() if value is not None}
    if isinstance(optimizer := rows.get("optimizer"), Optimizer):
        raise UserError(
            f"table {name!r}: a sparse table takes a {SparseOptimizer.__name__}, not an Optimizer"
        )
    if isinstance(optimizer, str):
        rows["optimizer"] = {"name": optimizer}
    fields: dict[str, object] = {"size": 0, "rows": {LIBRARY_ROWS: rows}, "row_slices": slices}
    if microbatches is not None:
        fields |= {"consistency": "bsp", "microbatches": microbatches}
    try:
        return parse_table_spec(name, fields)
    except UserError as error:
        text = (
            str(error).replace(f": rows.{LIBRARY_ROWS}.", ": ").replace(": row_slices", ": slices")
        )
        raise UserError(text) from None


def as_ids(table: str, ids: object) -> Ids:
    """Convert integers of any shape to int64. A uint64 keeps its bits, so 2**64 - 1 is the id -1.

    Raises:
        UserError: ``ids`` are not 64-bit integers.
    """
    prefix = f"table {table!r} expects 64-bit integer ids"
    array = to_numpy(ids, prefix)
    if isinstance(ids, list | tuple) and array.dtype.kind in "fO":
        exact = np.array(ids, object)  # NumPy makes floats of a list with both -1 and 2**63
        if all(type(id_) is int and -(1 << 63) <= id_ < 1 << 64 for id_ in exact.flat):
            array = (exact % (1 << 64)).astype(np.uint64)
    if array.dtype.kind not in "iu":
        hint = ": hash strings to integers first" if array.dtype.kind in "SU" else ""
        raise UserError(f"{prefix}, not {array.dtype.name}{hint}")
    return array.astype(np.int64, copy=False)


class SparseTableClient:
    """A handle to a sparse table: pull rows by id, and push their gradients.

    Get one from `Client.create_sparse_table` or `Client.open_sparse_table`. Ids are integer arrays of
    any shape: NumPy, PyTorch or JAX arrays, or lists. A uint64 and the int64 with the same bits are one
    id. The guarantees are those of `TableClient`.

    Attributes:
        name: The table's name.
        dim: The number of weights in a row.
        spec: The table's settings, such as its optimizer and the rules for creating and deleting rows.

    Example:
        ```python
        table = await client.create_sparse_table("users", dim=16, optimizer="rowwise_adagrad")
        for ids, y in minibatches:
            rows = await table.pull(ids)
            await table.push(ids, gradient(rows, y))
        ```
    """

    def __init__(self, table: TableClient) -> None:
        self._table = table
        self._last_pull: tuple[bytes, Keys, npt.NDArray[np.intp]] | None = None
        self.name = table.name
        self.spec: RowsSpec = table.router.entry.spec.rows[LIBRARY_ROWS]
        self.dim = self.spec.dim

    def __repr__(self) -> str:
        return f"<SparseTableClient {self.name!r}, dim={self.dim}>"

    @property
    def step(self) -> int:
        """The BSP step that the table was at in the last `pull`; a restarted worker resumes there.

        After a pull with ``training=False``, it is only the step of the slices that own the ids.
        """
        return self._table.step

    async def pull(self, ids: object, *, step: int | None = None, training: bool = True) -> Floats:
        """Pull the rows with the given ids. Pulling an id that has no row does not create a row.

        In BSP, all rows are those of one step. Otherwise, each row is one version of that row.

        Only the shards that own the ids are asked. In BSP, that needs ``training=False``, because a
        worker must know that its step has begun on every shard.

        Args:
            ids: Integers of any shape; they may repeat.
            step: In BSP, return the rows from which this step starts; see `TableClient.pull`.
            training: If True, an id without a row reads as the value that its first push will start
                from, or as zeros while it awaits admission. If False, it always reads as zeros.

        Returns:
            float32 [*ids.shape, dim].

        Raises:
            UserError: ``ids`` are not 64-bit integers.
            RequestFailed, NotReady: A primary did not respond, or did not reach ``step``, in time.
            StepGone: The shards no longer have the rows of ``step``.
            UnknownTable: The table was dropped.
        """
        array = as_ids(self.name, ids)
        keys, positions = distinct_keys(array.reshape(-1))
        if 0 < len(keys) == array.size <= MAX_REMEMBERED_IDS:
            self._last_pull = array.tobytes(), keys, positions
        step = check_integer(step) if step is not None else None
        weights: list[Floats] = []

        async def read(step: int | None) -> set[int]:
            weights.clear()
            pulled = await self._table.pull_rows([keys], step=step, zeros=not training)
            weights.extend(pulled.weights)
            return pulled.steps

        await read_one_step(self._table.router, read, step)
        return weights[0].take(positions, axis=0).reshape(*array.shape, self.dim)

    async def push(
        self,
        ids: object,
        gradients: object,
        *,
        scale: float = 1.0,
        learning_rate: float | None = None,
    ) -> PushResult:
        """Send the gradients of rows, and wait until the optimizer has applied them on every shard.

        The gradients of an id that repeats are summed first. Failed requests are retried under the same
        ID, so one call applies them at most once. Concurrent calls wait as in `TableClient.push`.

        Args:
            ids: Integers of any shape. The distinct ids and their gradients may take up to 64 MiB.
            gradients: [*ids.shape, dim]; cast to float32.
            scale: A multiplier applied to the gradients before the optimizer step.
            learning_rate: If given, it replaces the optimizer's scheduled rate for this update.

        Returns:
            The push's staleness (in updates) and the number of duplicates, each summed over the slices.

        Raises:
            UserError: The ids, a shape, ``scale`` or ``learning_rate`` is invalid; nothing was sent.
            NonFinite: The gradients contain NaN or infinity, and nothing was sent. It is also raised if
                the update would produce such a value. Each primary that detected this has then applied
                none of the update.
            ShardFull: A shard has no room for new rows, and applied none of its part. The error's
                ``detail["ids"]`` are the ids of that part; all others were applied.
            RequestFailed: The outcome is unknown; calling again may apply the gradients twice.
        """
        block = self._gradients(ids, gradients)
        try:
            return await self._table.push_checked(
                _NO_ELEMENTS, rows=(block,), scale=scale, learning_rate=learning_rate
            )
        except ShardFull as error:
            offsets = slice_offsets(block.keys, self._table.router.entry.slices)
            keys = [block.keys[offsets[i] : offsets[i + 1]] for i in error.detail["slices"]]
            raise ShardFull(error.text, ids=np.sort(ids_of(np.concatenate(keys)))) from None

    async def push_microbatch(
        self, ids: object, gradients: object, *, step: int, microbatch: int, examples: int = 1
    ) -> PushResult:
        """Push the gradients of one microbatch of a BSP step, and wait until the step completes.

        The optimizer then applies each id's sum over all microbatches, divided by their total number of
        examples. The result does not depend on the order in which they arrive.

        Args:
            ids: Integers of any shape; may be empty.
            gradients: [*ids.shape, dim], summed over ``examples`` examples.
            step: The step, counted from 0.
            microbatch: The index of the microbatch within the step, counted from 0.
            examples: The number of examples in the microbatch.

        Returns:
            The outcome, summed over slices.

        Raises:
            UserError, NonFinite: As in `push`; nothing was sent.
            ShardFull: A shard has no room for new rows. Push the microbatch again once the shard has
                room.
            DeadlineExceeded: Other microbatches are still missing. Push this one again: it is not
                replicated until the step completes, and duplicates are ignored.
        """
        rows = (self._gradients(ids, gradients),)
        return await self._table.push_microbatch_with_rows(
            _NO_ELEMENTS, rows, step, microbatch, examples
        )

    async def checkpoint(self) -> None:
        """Save the rows with their optimizer state and counters; see `TableClient.checkpoint`."""
        await self._table.checkpoint()

    def _gradients(self, ids: object, gradients: object) -> RowBlock:
        array, values = as_ids(self.name, ids), as_array(self.name, "", gradients)
        if values.shape != (*array.shape, self.dim) and (array.size or values.size):
            raise UserError(
                f"table {self.name!r} expects gradients of shape {[*array.shape, self.dim]} for ids of "
                f"shape {[*array.shape]}, not {[*values.shape]}"
            )
        with np.errstate(over="ignore"):
            values = values.astype(np.float32, copy=False).reshape(-1, self.dim)
        last = self._last_pull
        if last is not None and len(last[1]) == array.size and last[0] == array.tobytes():
            block = RowBlock(last[1], np.empty(values.shape, np.float32))
            put_rows(block.values, last[2], values)
        else:
            block = coalesce(array.reshape(-1), values)
        if not is_finite(block.values.reshape(-1)):
            first = ids_of(block.keys[~np.isfinite(block.values).all(axis=1)]).min()
            raise NonFinite(
                f"the gradient of id {first} for table {self.name!r} contains NaN or infinity: not sent"
            )
        return block
