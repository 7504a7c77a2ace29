"""The blocking client, for code without an event loop: scripts, notebooks, PyTorch training loops.

Each call runs the asynchronous client's event loop until it has a result, and a background thread runs
it between calls; see `paramserver.client.thread`. The client also works inside a running event loop,
such as a notebook's.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import AsyncIterator, Coroutine, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any, NoReturn, Self

import numpy as np

from paramserver.base import Floats
from paramserver.client.connect import Client, connect
from paramserver.client.deltas.stream import DEFAULT_MAX_STEPS, DeltaStream
from paramserver.client.results import PublishedVersion, PushResult
from paramserver.client.sparse import DEFAULT_BATCH_SIZE, SparseTableClient, as_ids
from paramserver.client.table import TableClient
from paramserver.client.thread import GRACE_PERIOD, ClientThread
from paramserver.client.values import as_array, assemble, named_tuples_in, split_value
from paramserver.cluster import ClusterMap
from paramserver.config import (
    DEFAULT_ROW_SLICES,
    Ids,
    Optimizer,
    SparseOptimizer,
    SparseOptimizerName,
)
from paramserver.errors import ClientClosed


class _SyncHandle[Handle: (TableClient, SparseTableClient)]:
    """The base class of the blocking handles to dense tables and to sparse tables."""

    def __init__(self, client: SyncClient, table: Handle) -> None:
        self._client = client
        self.name = table.name
        self._table: Handle = table

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r}>"

    @property
    def step(self) -> int:
        """The BSP step that the table was at in the last `pull`; a restarted worker resumes there."""
        return self._table.step

    def checkpoint(self) -> None:
        """Save the table in ``cluster.storage``, and block until it is durable.

        The checkpoint has every push that was acknowledged before this call, to any client.

        Raises:
            UserError: The cluster has no storage, or the table belongs to a run.
            StorageFailed: The storage is full or unreachable; the previous checkpoint is intact.
            RequestFailed, NotReady: A shard did not respond; the checkpoint may or may not exist.
            RolledBack: The table went back to an earlier checkpoint; open it again.
        """
        self._client.call(self._table.checkpoint())


class SyncDeltaStream:
    """The counterpart of `DeltaStream`, for a ``with`` block; see `SyncTable.stream_deltas`."""

    def __init__(self, client: SyncClient, stream: DeltaStream) -> None:
        self._call = client.call
        self._stream = stream

    def __enter__(self) -> Self:
        self._stream.load(self._call(self._stream.open()))
        return self

    def __exit__(self, error_type: object, *_: object) -> None:
        stream = self._stream
        try:
            if error_type is None:
                self._call(stream.wait(for_all=True))
                stream.load(self._call(stream.finish(stream.swap_last())))
        finally:
            with contextlib.suppress(ClientClosed):  # which has canceled the exchange
                self._call(stream.close())

    def step(self) -> None:
        """Call this after each step of your optimizer; see `DeltaStream.step`."""
        stream = self._stream
        if stream.count_step():
            self._call(stream.wait())
        if (fragment := stream.swap()) is not None:
            self._call(stream.start(fragment))


class SyncTable(_SyncHandle[TableClient]):
    """A handle to one table, with blocking calls: the counterpart of `TableClient`.

    Get one from `SyncClient.create_table` or `SyncClient.open_table`. Weights and gradients have the
    structure and shapes of the value that the table was created with.

    Attributes:
        name: The table's name.

    Example:
        ```python
        for x, y in minibatches:
            table.push(gradient(table.pull(), x, y))
        ```
    """

    @property
    def size(self) -> int:
        """The number of elements in the table."""
        return self._table.size

    @property
    def rate_factor(self) -> float:
        """The multiplier for the learning rate of a worker's Adam; see `TableClient.rate_factor`."""
        return self._table.rate_factor

    def pull(self, names: str | Iterable[str] | None = None, *, step: int | None = None) -> Any:
        """Pull the current weights, or those of a BSP step. In BSP, all weights are of one step.

        Args:
            names: If given, only these arrays are transferred. A name is a path, such as ``"bias"`` or
                ``"layers[0].weight"``. That of a dict, list or tuple stands for all that it has.
            step: In BSP, return exactly the weights from which this step starts, and block until all
                earlier steps are complete; see `TableClient.pull`.

        Returns:
            New float32 arrays, with the structure and shapes that the table was created with, or a dict
            with an item for each of the ``names``.

        Raises:
            UserError: The table has nothing of such a name.
            DeadlineExceeded: A shard did not respond, had no weights, or did not reach ``step`` in
                time.
            StepGone: The shards no longer have the weights of ``step``.
            UnknownTable: The table was dropped.
        """
        return self._client.call(self._table.pull(names, step=step))

    def publish(self, weights: object) -> int:
        """Set all weights of a versioned table, as one new version, and return its number.

        See `TableClient.publish` for the guarantees and errors.
        """
        return self._client.call(self._table.publish(_to_host(self.name, weights, exact=True)))

    def pull_version(self) -> PublishedVersion:
        """Pull the newest version of a versioned table; see `TableClient.pull_version`."""
        return self._client.call(self._table.pull_version())

    def wait_for_version(
        self, *, newer_than: int, timeout: float | None = None
    ) -> PublishedVersion | None:
        """Block until there is a newer version, and pull it; return None after ``timeout`` seconds.

        See `TableClient.wait_for_version` for the arguments and errors.
        """
        waiting = self._table.wait_for_version(newer_than=newer_than, timeout=timeout)
        return self._client.call(waiting)

    def push(
        self, gradient: object, *, scale: float = 1.0, learning_rate: float | None = None
    ) -> PushResult:
        """Send a gradient, and block until the optimizer has applied it on every shard.

        Args:
            gradient: Arrays with the table's structure and shapes; cast to float32. A dict may lack
                items, and any item may be None. Those weights and their optimizer state do not change.
            scale: A multiplier applied to the gradient before the optimizer step.
            learning_rate: If given, it replaces the optimizer's scheduled rate for this update.

        Returns:
            The push's staleness (in updates) and the number of duplicates, each summed over the slices.

        Raises:
            UserError: The gradient does not match the table's shapes, or ``scale`` or
                ``learning_rate`` is out of range.
            NonFinite: The gradient or the update contains NaN or infinity.
            RequestFailed: The outcome is unknown; calling again may apply the gradient twice.
        """
        on_host = _gather(self._table, gradient)
        return self._client.call(
            self._table.push(on_host, scale=scale, learning_rate=learning_rate)
        )

    def push_pull(
        self,
        gradient: object,
        names: str | Iterable[str] | None = None,
        *,
        scale: float = 1.0,
        learning_rate: float | None = None,
    ) -> Any:
        """Send a gradient, and return the new weights, in one round trip.

        See `TableClient.push_pull` for the guarantees and errors.
        """
        on_host = _gather(self._table, gradient)
        return self._client.call(
            self._table.push_pull(on_host, names, scale=scale, learning_rate=learning_rate)
        )

    def stream_deltas(
        self, weights: object, *, max_steps: int = DEFAULT_MAX_STEPS, compress: bool = True
    ) -> SyncDeltaStream:
        """Train ``weights`` together with other workers; see `TableClient.stream_deltas`."""
        stream = self._table.stream_deltas(weights, max_steps=max_steps, compress=compress)
        return SyncDeltaStream(self._client, stream)

    def push_delta(self, delta: object, *, compress: bool = True) -> PushResult:
        """Add the change that your own optimizer has made; see `TableClient.push_delta`."""
        on_host = _gather(self._table, delta)
        return self._client.call(self._table.push_delta(on_host, compress=compress))

    def push_microbatch(
        self,
        gradient: object,
        *,
        step: int,
        microbatch: int,
        examples: int = 1,
        learning_rate: float | None = None,
    ) -> PushResult:
        """Push the gradient of one microbatch of a BSP step, and block until the step completes.

        Args:
            gradient: The gradient summed over ``examples`` examples, with the table's structure and
                shapes. It may leave arrays out, as in `push`.
            step: The step, counted from 0.
            microbatch: The index of the microbatch within the step, counted from 0.
            examples: The number of examples in the microbatch. The optimizer applies the sum of all
                the step's gradients, divided by their total number of examples. A worker that has run
                out of data lets the step complete by passing 0, and None as the gradient.
            learning_rate: If given, it replaces the optimizer's scheduled rate for this step. All
                microbatches that have examples must pass the same. The step uses the first one's.

        Returns:
            The outcome, summed over slices. If the step was complete or had this microbatch already,
            ``applied`` is False.

        Raises:
            UserError: The gradient does not match the table's shapes; or the step is complete, but has
                used another ``learning_rate``.
            NonFinite: The gradient contains NaN or infinity.
            DeadlineExceeded: The microbatches that the message names are still missing. Push this one
                again; duplicates are ignored.
        """
        on_host = _gather(self._table, gradient)
        return self._client.call(
            self._table.push_microbatch(
                on_host,
                step=step,
                microbatch=microbatch,
                examples=examples,
                learning_rate=learning_rate,
            )
        )


class SyncSparseTable(_SyncHandle[SparseTableClient]):
    """A handle to a sparse table, with blocking calls: the counterpart of `SparseTableClient`.

    Get one from `SyncClient.create_sparse_table` or `SyncClient.open_sparse_table`.

    Attributes:
        name: The table's name.
        dim: The number of weights in a row.
        spec: The table's settings, such as its optimizer and the rules for creating and deleting rows.

    Example:
        ```python
        for ids, y in minibatches:
            table.push(ids, gradient(table.pull(ids), y))
        ```
    """

    def __init__(self, client: SyncClient, table: SparseTableClient) -> None:
        super().__init__(client, table)
        self.dim = table.dim
        self.spec = table.spec

    def __repr__(self) -> str:
        return f"<SyncSparseTable {self.name!r}, dim={self.dim}>"

    def pull(self, ids: object, *, step: int | None = None, training: bool = True) -> Floats:
        """Pull the rows with the given ids, as float32 [*ids.shape, dim].

        See `SparseTableClient.pull` for the arguments and errors.
        """
        on_host = as_ids(self.name, ids)
        return self._client.call(self._table.pull(on_host, step=step, training=training))

    def push(
        self,
        ids: object,
        gradients: object,
        *,
        scale: float = 1.0,
        learning_rate: float | None = None,
    ) -> PushResult:
        """Push gradients of shape [*ids.shape, dim] to the rows with the given ids.

        See `SparseTableClient.push` for the arguments and errors.
        """
        on_host = as_ids(self.name, ids), as_array(self.name, "", gradients)
        return self._client.call(
            self._table.push(*on_host, scale=scale, learning_rate=learning_rate)
        )

    def push_microbatch(
        self,
        ids: object,
        gradients: object,
        *,
        step: int,
        microbatch: int,
        examples: int = 1,
        learning_rate: float | None = None,
    ) -> PushResult:
        """Push one microbatch of a BSP step; see `SparseTableClient.push_microbatch`."""
        on_host = as_ids(self.name, ids), as_array(self.name, "", gradients)
        return self._client.call(
            self._table.push_microbatch(
                *on_host,
                step=step,
                microbatch=microbatch,
                examples=examples,
                learning_rate=learning_rate,
            )
        )

    def set(self, ids: object, weights: object) -> None:
        """Give rows exactly these weights, of shape [*ids.shape, dim]; see `SparseTableClient.set`."""
        on_host = as_ids(self.name, ids), as_array(self.name, "", weights)
        self._client.call(self._table.set(*on_host))

    def delete(self, ids: object) -> None:
        """Delete the rows with the given ids; see `SparseTableClient.delete`."""
        self._client.call(self._table.delete(as_ids(self.name, ids)))

    def scan(self, *, batch_size: int = DEFAULT_BATCH_SIZE) -> Iterator[tuple[Ids, Floats]]:
        """Iterate over all rows, as batches of ids and weights; see `SparseTableClient.scan`."""
        return self._iterate(self._table.scan(batch_size=batch_size))

    def export_parquet(self, path: str | Path) -> int:
        """Write all rows to a file, and return their number; see `SparseTableClient.export_parquet`."""
        return self._client.call(self._table.export_parquet(path))

    def import_parquet(
        self, path: str | Path, *, id_column: str = "id", weights_column: str = "weights"
    ) -> int:
        """Read rows from Parquet, `set` them in the table, and return their number.

        See `SparseTableClient.import_parquet` for the arguments and errors.
        """
        return self._client.call(
            self._table.import_parquet(path, id_column=id_column, weights_column=weights_column)
        )

    def _iterate[T](self, batches: AsyncIterator[T]) -> Iterator[T]:
        async def next_batch() -> T | None:
            return await anext(batches, None)

        while (batch := self._client.call(next_batch())) is not None:
            yield batch


class SyncClient:
    """A blocking connection to a cluster. Create one with `connect_sync`.

    The client is thread-safe. A forked process must create its own.
    """

    def __init__(self, connection: AbstractAsyncContextManager[Client], timeout: float) -> None:
        self._thread = ClientThread(connection)
        weakref.finalize(self, self._thread.close)  # also called at the interpreter's exit
        self._timeout = timeout
        try:
            self._client = self._thread.connect()
        except BaseException:
            self.close()
            raise

    def __repr__(self) -> str:
        return f"<SyncClient of {self._client!r}>"

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            "a client and its tables cannot be copied or sent to another process: pass the address "
            "and the table's name, and connect there"
        )

    def __enter__(self) -> SyncClient:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the connection. All later calls raise `ClientClosed`."""
        self._thread.close()

    def call[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run a coroutine of the asynchronous client on its event loop, and return its result."""
        return self._thread.call(work, self._timeout + GRACE_PERIOD)

    def tables(self) -> dict[str, int]:
        """Return the number of elements in each table, by name. A sparse table is listed with 0."""
        return self.call(self._client.tables())

    def cluster_map(self) -> ClusterMap:
        """Fetch the current cluster map: the tables, and the peers that hold their slices."""
        return self.call(self._client.cluster_map())

    def open_table(self, name: str) -> SyncTable:
        """Open an existing table.

        Args:
            name: The table's name.

        Returns:
            A handle to the table.

        Raises:
            UnknownTable: There is no such table; the message lists the existing ones.
        """
        return SyncTable(self, self.call(self._client.open_table(name)))

    def create_table(
        self,
        name: str,
        initial: object,
        *,
        statistics: object = None,
        optimizer: Optimizer | None = None,
        microbatches: int | None = None,
        versioned: bool = False,
        min_slice_bytes: int | None = None,
        exist_ok: bool = False,
    ) -> SyncTable:
        """Create a table and set its initial weights; see `Client.create_table` for details.

        Args:
            name: 1 to 200 letters, digits and ``. _ - : /``.
            initial: The initial weights: an array, or nested dicts, lists and tuples of arrays.
            statistics: The initial values of running statistics, which deltas average. The table's
                structure is then the pair ``(initial, statistics)``.
            optimizer: Applies pushed gradients. Defaults to plain SGD with learning rate 0.1.
            microbatches: The number of microbatches per BSP step; if None, pushes are applied as they
                arrive.
            versioned: If True, a writer sets the weights with `SyncTable.publish`.
            min_slice_bytes: The minimum size of a slice, by default 500 kB or more.
            exist_ok: Open the table if it exists with the same shapes and settings.

        Returns:
            A handle to the table.

        Raises:
            UserError: An argument is invalid; nothing was sent.
            NotReady: The cluster has no shard, or had no leader within the timeout.
            TableExists: The table exists and ``exist_ok`` is false, or its specification differs.
        """
        on_host = _to_host(name, initial, exact=versioned)
        creation = self._client.create_table(
            name,
            on_host,
            statistics=None if statistics is None else _to_host(name, statistics),
            optimizer=optimizer,
            microbatches=microbatches,
            versioned=versioned,
            min_slice_bytes=min_slice_bytes,
            exist_ok=exist_ok,
        )
        return SyncTable(self, self.call(creation))

    def open_sparse_table(self, name: str) -> SyncSparseTable:
        """Open an existing sparse table. Apart from the kind of table, it works like `open_table`."""
        return SyncSparseTable(self, self.call(self._client.open_sparse_table(name)))

    def create_sparse_table(
        self,
        name: str,
        *,
        dim: int,
        optimizer: SparseOptimizer | SparseOptimizerName | None = None,
        init_scale: float = 0.01,
        seed: int = 0,
        admit_after: int = 1,
        max_candidates: int | None = None,
        expire_after: int | None = None,
        microbatches: int | None = None,
        slices: int = DEFAULT_ROW_SLICES,
        exist_ok: bool = False,
    ) -> SyncSparseTable:
        """Create a table of rows with 64-bit ids; see `Client.create_sparse_table`."""
        creation = self._client.create_sparse_table(
            name,
            dim=dim,
            optimizer=optimizer,
            init_scale=init_scale,
            seed=seed,
            admit_after=admit_after,
            max_candidates=max_candidates,
            expire_after=expire_after,
            microbatches=microbatches,
            slices=slices,
            exist_ok=exist_ok,
        )
        return SyncSparseTable(self, self.call(creation))

    def drop_table(self, name: str) -> None:
        """Delete a table, with its weights, optimizer state and checkpoints, for all clients.

        Args:
            name: The table's name.

        Raises:
            UnknownTable: There is no such table.
            Rejected: The table belongs to a run in progress.
        """
        self.call(self._client.drop_table(name))


def _to_host(table: str, value: object, *, exact: bool = False) -> object:
    """Convert the tensors in ``value`` to NumPy arrays in host memory.

    This must run in the caller's thread, because that thread's GPU stream may still be computing
    them.
    """
    if type(value) is np.ndarray:
        return value
    shapes, arrays = split_value(table, value, exact=exact)
    return assemble(shapes, arrays, named_tuples_in(value))


def _gather(table: TableClient, gradient: object) -> object:
    """Like `_to_host`, but for a gradient, whose structure the table's handle knows already."""
    if type(gradient) is np.ndarray or gradient is None:
        return gradient
    return table._layout.gather(gradient)


def connect_sync(
    address: str | None = None,
    *,
    zookeeper: str | None = None,
    config: str | Path | None = None,
    cluster: str | None = None,
    secret_file: str | Path | None = None,
    credential_file: str | Path | None = None,
    tls: Mapping[str, str | Path] | None = None,
    timeout: float = 10.0,
) -> SyncClient:
    """Connect to a cluster through any of its peers or through ZooKeeper, with blocking calls.

    Ctrl-C interrupts a call immediately; an interrupted push may or may not have been applied.

    Args:
        address: A peer's ``host:port``, or several separated by commas.
        zookeeper: Instead of ``address``, the cluster's ensemble, as ``host:port,host:port/path``. The
            client then finds the cluster even if all peers that it knew have been replaced.
        config: The peers' configuration file. With it or with ``zookeeper``, that file and the
            environment supply the ensemble, the cluster's name, its secret and its certificates, unless
            other arguments do.
        cluster: The cluster's name (``cluster.name``); by default "local".
        secret_file: The file with the cluster's secret, or "" for none. If the cluster is not on
            loopback, it defaults to the file that ``paramserver start`` wrote, if it is in the home
            directory.
        credential_file: In place of the secret, a file from ``paramserver credential``. Calls that
            its access role does not permit raise `PermissionDenied`.
        tls: Your own certificates, if the cluster uses them: the paths ``ca_file``, ``cert_file``
            and ``key_file``, as in ``cluster.tls``. ``secret_file`` then has no default.
        timeout: Seconds that a call may go without progress before it fails, and for which connecting
            waits for a cluster that is still starting.

    Returns:
        The client. Use it as a context manager, or call `SyncClient.close`.

    Raises:
        UserError: The address, secret file, credential file, certificates or timeout is invalid.
        Unreachable: No peer has responded at ``address`` within the timeout.
        NotReady: ZooKeeper is unreachable, or knows no peer of this cluster.
        AuthenticationFailed: The cluster has a different name, secret or certificate authority.
        VersionMismatch: The cluster's release has another protocol than this client's.
        PermissionDenied: The cluster does not accept the credential, which may have expired.

    Example:
        ```python
        with paramserver.connect_sync("127.0.0.1:7000") as client:
            initial = {"w": numpy.zeros((3, 2)), "b": numpy.zeros(2)}
            table = client.create_table("layer", initial, exist_ok=True)
            weights = table.pull()
            table.push({"w": grad_w, "b": grad_b})
        ```
    """
    connection = connect(
        address,
        zookeeper=zookeeper,
        config=config,
        cluster=cluster,
        secret_file=secret_file,
        credential_file=credential_file,
        tls=tls,
        timeout=timeout,
    )
    return SyncClient(connection, timeout)
