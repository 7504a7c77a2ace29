"""The handle to a sparse table, whose rows are addressed by arbitrary 64-bit ids."""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping
from pathlib import Path

import numpy as np
import numpy.typing as npt

from paramserver.base import Floats
from paramserver.client.results import PushResult
from paramserver.client.rows import RowCursor
from paramserver.client.table import TableClient
from paramserver.client.values import as_array, check_integer, check_path, to_numpy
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
DEFAULT_BATCH_SIZE = 1 << 16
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
    optimizer = rows.get("optimizer")
    if isinstance(optimizer, Optimizer):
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
    if array.dtype.kind == "O" and array.ndim == 0:  # such as a set or a generator
        raise UserError(f"{prefix} in a list or an array, not {type(ids).__name__}")
    if array.dtype.kind not in "iu":
        hint = ": hash strings to integers first" if array.dtype.kind in "SU" else ""
        raise UserError(f"{prefix}, not {array.dtype.name}{hint}")
    return array.astype(np.int64, copy=False)


class SparseTableClient:
    """A handle to a sparse table: pull rows by id, push their gradients, or set, delete and scan them.

    Get one from `Client.create_sparse_table` or `Client.open_sparse_table`. Ids are integer arrays of
    any shape: NumPy, PyTorch or JAX arrays, or lists. A uint64 and the int64 with the same bits are one
    id. The guarantees are those of `TableClient`.

    Attributes:
        name: The table's name.
        dim: The number of weights in a row.
        spec: The table's settings, such as its optimizer and the rules for creating and deleting rows.

    Example:
        ```python
        table = await client.create_sparse_table(
            "users", dim=16, optimizer="rowwise_adagrad", exist_ok=True
        )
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
        return await self._push(block, scale=scale, learning_rate=learning_rate)

    async def _push(
        self,
        block: RowBlock,
        *,
        scale: float = 1.0,
        learning_rate: float | None = None,
        sets_rows: bool = False,
    ) -> PushResult:
        try:
            return await self._table.push_checked(
                _NO_ELEMENTS,
                rows=(block,),
                scale=scale,
                learning_rate=learning_rate,
                sets_rows=sets_rows,
            )
        except ShardFull as error:
            offsets = slice_offsets(block.keys, self._table.router.entry.slices)
            keys = [block.keys[offsets[i] : offsets[i + 1]] for i in error.detail["slices"]]
            raise ShardFull(error.text, ids=np.sort(ids_of(np.concatenate(keys)))) from None

    async def push_microbatch(
        self,
        ids: object,
        gradients: object,
        *,
        step: int,
        microbatch: int,
        examples: int = 1,
        learning_rate: float | None = None,
    ) -> PushResult:
        """Push the gradients of one microbatch of a BSP step, and wait until the step completes.

        The optimizer then applies each id's sum over all microbatches, divided by their total number of
        examples. The result does not depend on the order in which they arrive.

        Args:
            ids: Integers of any shape; may be empty.
            gradients: [*ids.shape, dim], summed over ``examples`` examples.
            step: The step, counted from 0.
            microbatch: The index of the microbatch within the step, counted from 0.
            examples: The number of examples in the microbatch. A worker that has run out of data lets
                the step complete by passing 0, and no ids.
            learning_rate: See `TableClient.push_microbatch`.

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
            _NO_ELEMENTS, rows, step, microbatch, examples, learning_rate
        )

    async def set(self, ids: object, weights: object) -> None:
        """Give rows exactly these weights, and wait until all replicas have them.

        The rows need not exist, and do not await admission. Their optimizer state and their age start
        anew. The call has the guarantees of a `push`, and like a push it counts as one update of the
        table, for ``expire_after`` and for the optimizer's schedule.

        Args:
            ids: Integers of any shape. If an id repeats, its last weights count. The distinct ids and
                their weights may take up to 64 MiB.
            weights: [*ids.shape, dim]; cast to float32.

        Raises:
            UserError: The ids or a shape is invalid, or the table uses BSP; nothing was sent.
            NonFinite: The weights contain NaN or infinity; nothing was sent.
            ShardFull: A shard has no room for new rows, and set none of its part. The error's
                ``detail["ids"]`` are the ids of that part; all others were set.
            RequestFailed: Any of the rows may have been set; call again.
        """
        self._require_no_steps()
        array, values = self._flatten(ids, weights, "weights")
        if not is_finite(values.reshape(-1)):
            first = array[~np.isfinite(values).all(axis=1)][0]
            raise NonFinite(
                f"the weights of id {first} for table {self.name!r} contain NaN or infinity: not sent"
            )
        keys, positions = distinct_keys(array)
        last = np.zeros(len(keys), np.intp)
        np.maximum.at(last, positions, np.arange(len(positions)))
        await self._push(RowBlock(keys, values.take(last, axis=0)), sets_rows=True)

    async def delete(self, ids: object) -> None:
        """Delete rows with their optimizer state and admission counters, on all replicas.

        The ids are then like ids that the table has never seen, so a later push creates new rows. The
        call has the guarantees of a `push`, and counts as one update. A full shard accepts it. In a
        durable table, call `checkpoint` afterward, or a rollback may bring the rows back.

        Args:
            ids: Integers of any shape, at most as many as `set` takes. They need not have rows.

        Raises:
            UserError: The ids are invalid, or the table uses BSP; nothing was sent.
            RequestFailed: Any of the rows may have been deleted; call again.
        """
        self._require_no_steps()
        keys, _ = distinct_keys(as_ids(self.name, ids).reshape(-1))
        absent = np.broadcast_to(np.float32(np.nan), (len(keys), self.dim))
        await self._push(RowBlock(keys, absent), sets_rows=True)

    async def scan(
        self, *, batch_size: int = DEFAULT_BATCH_SIZE
    ) -> AsyncIterator[tuple[Ids, Floats]]:
        """Iterate over all rows in batches, in no useful order, with ``async for``.

        A scan is not a snapshot, not even in BSP. It returns each row that exists throughout the scan
        exactly once, also across failovers, with weights that the row had at some moment of the scan.
        A row that is created or deleted meanwhile is returned at most once. The shards keep nothing for
        a scan, so you may pause or abandon it.

        Args:
            batch_size: The most rows in a batch. Any batch may have fewer, but none is empty.

        Yields:
            The ids, int64 [n], and their weights, float32 [n, dim].

        Raises:
            UserError: ``batch_size`` is not a positive integer.
            RequestFailed, NotReady: A primary did not respond in time.
            UnknownTable: The table was dropped or rolled back.
        """
        if not isinstance(batch_size, int | np.integer) or batch_size < 1:
            raise UserError(f"batch_size must be a positive integer, not {batch_size!r:.80}")
        cursor = RowCursor(self._table.router, 0, None)
        while not cursor.done:
            page, _ = await cursor.next_page()
            for start in range(0, len(page.keys), batch_size):
                keys, weights = page.part(start, start + int(batch_size))
                yield ids_of(keys), weights

    async def export_parquet(self, path: str | Path) -> int:
        """Write the rows of a `scan` to a Parquet file, in bounded memory.

        The file has the columns ``id``, int64, and ``weights``, a list of ``dim`` float32 values. It
        has no optimizer state. If the export fails, ``path`` is unchanged.

        Args:
            path: A file on this machine. If it exists, it is replaced once the new one is complete.

        Returns:
            The number of rows written.

        Raises:
            UserError: ``path`` is not a file in a writable directory.
            NotReady: The disk is full.
            RequestFailed, UnknownTable: As in `scan`.
        """
        from paramserver.client import parquet  # importing pyarrow is slow

        return await parquet.write_batches(check_path("path", path), self.dim, self.scan())

    async def import_parquet(
        self, path: str | Path, *, id_column: str = "id", weights_column: str = "weights"
    ) -> int:
        """Read rows from Parquet and `set` them, in bounded memory. The table keeps its other rows.

        All data is checked before the first row is set. The rows are then set in batches of up to 8
        MiB, each of which is one update. If that is interrupted, import the data again. If an id
        repeats, its last weights count.

        Args:
            path: A file on this machine, or a directory of files, which are read in order of name.
            id_column: A column of integers.
            weights_column: A column of lists of ``dim`` floats, which are rounded to float32.

        Returns:
            The number of rows read, including those whose id repeats.

        Raises:
            UserError: The data is unreadable, or has a wrong type or length, a null, NaN or infinity;
                the table uses BSP; or the first rows would expire during the import. Nothing was set.
            ShardFull, RequestFailed: Only some of the rows were set.
        """
        from paramserver.client import parquet  # importing pyarrow is slow

        self._require_no_steps()
        source = parquet.ParquetRows(check_path("path", path), self.dim, id_column, weights_column)
        batches = await source.check()
        expire_after = self.spec.expire_after
        if expire_after is not None and batches > expire_after:
            raise UserError(
                f"importing {path} takes {batches} updates, so its first rows would expire meanwhile: "
                f"table {self.name!r} needs a higher expire_after than {expire_after}"
            )
        try:
            return await source.read_into(self.set)
        except ShardFull as error:  # its ids are those of only one batch
            raise ShardFull(f"only a part of {path} was imported: {error.text}") from None

    async def checkpoint(self) -> None:
        """Save the rows with their optimizer state and counters; see `TableClient.checkpoint`."""
        await self._table.checkpoint()

    def _require_no_steps(self) -> None:
        if self._table.router.entry.spec.consistency == "bsp":
            raise UserError(
                f"table {self.name!r} uses BSP, so only its steps change its rows: to set or delete "
                "rows, create the table without microbatches"
            )

    def _flatten(self, ids: object, rows: object, noun: str) -> tuple[Ids, Floats]:
        """Return ids as int64 [n], and their rows as float32 [n, dim]; errors call these ``noun``."""
        array = as_ids(self.name, ids)
        values = as_array(self.name, "", rows)
        if values.shape != (*array.shape, self.dim) and (array.size or values.size):
            raise UserError(
                f"table {self.name!r} expects {noun} of shape {[*array.shape, self.dim]} for ids of "
                f"shape {[*array.shape]}, not {[*values.shape]}"
            )
        with np.errstate(over="ignore"):
            return array.reshape(-1), values.astype(np.float32, copy=False).reshape(-1, self.dim)

    def _gradients(self, ids: object, gradients: object) -> RowBlock:
        array, values = self._flatten(ids, gradients, "gradients")
        last = self._last_pull
        if last is not None and len(last[1]) == array.size and last[0] == array.tobytes():
            block = RowBlock(last[1], np.empty(values.shape, np.float32))
            put_rows(block.values, last[2], values)
        else:
            block = coalesce(array, values)
        if not is_finite(block.values.reshape(-1)):
            first = ids_of(block.keys[~np.isfinite(block.values).all(axis=1)]).min()
            raise NonFinite(
                f"the gradient of id {first} for table {self.name!r} contains NaN or infinity: not sent"
            )
        return block
