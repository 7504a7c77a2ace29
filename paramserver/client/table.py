"""Pulls from and pushes to a table, wherever its slices are placed.

Each push has a unique ID that its retries reuse, so the shards can deduplicate retries.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from functools import cached_property, partial
from typing import Any

from paramserver.base import Floats, PeerId, Span, aligned, call_in_thread
from paramserver.client.checkpoints import request_checkpoint
from paramserver.client.deltas.drift import Distances, DriftControl
from paramserver.client.deltas.stream import DEFAULT_MAX_STEPS, DeltaStream, takes_deltas
from paramserver.client.layout import TableLayout, Wanted
from paramserver.client.packing import pack
from paramserver.client.publishing import VersionWriter, after_clean_restart, read_version
from paramserver.client.pulls import pull_into, pull_slices
from paramserver.client.pushes import News, NumberedPush
from paramserver.client.results import PublishedVersion, PulledTable, PushResult
from paramserver.client.retry import Deadline
from paramserver.client.routing import Router
from paramserver.client.rows import PulledRows, RowPayload, pull_rows
from paramserver.client.selection import ElementSelection, Gradient
from paramserver.client.shadows import ShadowClient
from paramserver.client.steps import PartialSum, StepPush
from paramserver.client.values import NamedTuples, check_integer, check_number, flatten
from paramserver.client.vectors import TableVectors
from paramserver.client.versions import read_one_step
from paramserver.client.window import PushWindow
from paramserver.config import MAX_RATE, MIN_LOCAL_STEPS, Keys, Rows, TableSpec
from paramserver.errors import (
    DeadlineExceeded,
    NotReady,
    RequestFailed,
    RolledBack,
    ShardFull,
    UserError,
)
from paramserver.shard import ArrayPool, EncodedGradient, ErrorFeedback, SliceCodec
from paramserver.shard.messages import Initialize
from paramserver_kernels.codec import REFERENCE, CodecRunner
from paramserver_kernels.engine.magnitude import euclidean_norm

log = logging.getLogger(__name__)


SMOOTHED_DELTAS = 16
"""The number of recent deltas from which a handle estimates the number of workers."""


class TableClient:
    """A handle to one table: pull its weights, and push gradients or deltas, or publish versions.

    Get one from `Client.create_table` or `Client.open_table`. Weights and gradients have the
    structure and shapes of the value that the table was created with: an array, or nested dicts,
    lists and tuples of arrays. A push may leave arrays out, and a pull may name those that it wants.

    On a cluster with ``cluster.storage``, a table that loses all replicas of a slice goes back to its
    last `checkpoint`. All calls of its handles then raise `RolledBack`: open the table again. The
    handles of a versioned table outlast a clean restart of the cluster, which loses nothing.

    Attributes:
        name: The table's name.

    Example:
        ```python
        table = await client.open_table("weights")
        for x, y in minibatches:
            weights = await table.pull()
            await table.push(gradient(weights, x, y))
        ```
    """

    def __init__(self, router: Router, me: PeerId, host: str | None = None) -> None:
        self.name = router.table
        self.router = router
        self.me = me
        self._host = host
        self.shadows: ShadowClient | None = None
        self.named_tuples: NamedTuples = {}  # `Client.create_table` sets them
        self._window = PushWindow()
        self._results = ArrayPool(capacity=1)
        self._pulled: list[int] | None = None
        """The version of each slice at the last `pull`."""
        self._origin: list[int] | None = None
        """Those from which the next delta is trained: of the last whole pull, or else the first one."""
        self._step: int | None = None
        self._workers = 1.0  # see `_count_workers`
        self._delta_bases: dict[int, int] = {}
        self.drift_control = DriftControl()
        self._encoding = asyncio.Lock()
        self._last_microbatch: tuple[int, int] | None = None  # with its step
        self._seen = 0  # the newest version that this handle has published or pulled
        entry = router.source.view.map.tables.get(self.name)
        self._versioned_spec = (
            (router.spec or entry.spec) if entry and entry.spec.is_versioned else None
        )

    def __repr__(self) -> str:
        return f"<TableClient {self.name!r}, {self._window.opened} pushes>"

    @property
    def size(self) -> int:
        """The number of elements in the table.

        Raises:
            UnknownTable: The table was dropped.
        """
        return self._spec.elements

    @property
    def step(self) -> int:
        """The BSP step whose weights the last `pull` has returned; all earlier steps are complete.

        A restarted worker should resume at this step.

        Raises:
            UserError: Nothing has been pulled yet.
        """
        if self._step is None:
            raise UserError(f"pull table {self.name!r} first: its step is known only after a pull")
        return self._step

    @property
    def rate_factor(self) -> float:
        """The number by which a worker that pushes deltas should multiply the learning rate of Adam.

        It starts at 1, and rises to the square root of the number of workers, as long as that keeps
        this one near the others. Otherwise it falls, at most to the inverse of that root. It suits any
        optimizer that normalizes its steps. Do not use it for SGD, which a higher rate destabilizes.
        """
        return self.drift_control.factor

    @property
    def _spec(self) -> TableSpec:
        return self._versioned_spec or self.router.entry.spec

    @cached_property
    def _layout(self) -> TableLayout:
        return TableLayout(self.name, self._spec, self.named_tuples)

    @contextlib.asynccontextmanager
    async def vectors(self) -> AsyncIterator[TableVectors]:
        """Open a workspace of table-sized vectors on the shards, for implementing a custom solver.

        Yields:
            The workspace. Its vectors are freed when the ``async with`` block ends.
        """
        vectors = TableVectors(self.router)
        try:
            yield vectors
        finally:
            await vectors.close()

    async def checkpoint(self) -> None:
        """Save the weights and the optimizer state in ``cluster.storage``, and wait until done.

        The checkpoint has every push that was acknowledged before this call, to any client. The
        shards write their own slices in parallel, and pushes go on meanwhile. The call waits for as
        long as the shards make progress.

        Raises:
            UserError: The cluster has no storage, or the table belongs to a run.
            StorageFailed: The storage is full or unreachable; the previous checkpoint is intact.
            RequestFailed, NotReady: A shard did not respond; the checkpoint may or may not exist.
            RolledBack: The table went back to an earlier checkpoint; open it again.
        """
        await self._across_restarts(partial(request_checkpoint, retry_for=self.router.timeout))

    # Pulls

    async def pull(
        self, names: str | Iterable[str] | None = None, *, step: int | None = None
    ) -> Any:
        """Pull the current weights, or those of a BSP step.

        In BSP, all weights are those of one step, which `step` then names. Otherwise each slice is one
        version, but a push that is in progress may be in only some of the slices. A versioned table
        returns the weights of `pull_version`.

        Args:
            names: If given, only these arrays are transferred. A name is a path, such as ``"bias"`` or
                ``"layers[0].weight"``. That of a dict, list or tuple stands for all that it has.
            step: In BSP, return exactly the weights from which this step starts, and wait until all
                earlier steps are complete. The shards keep them until the step has completed, and
                perhaps until the next one has.

        Returns:
            The weights, with the structure and shapes that the table was created with, or a dict with
            an item for each of the ``names``. The arrays are float32 views of one new flat array.

        Raises:
            UserError: The table has nothing of such a name.
            DeadlineExceeded: A primary did not respond, had no weights or no read lease, or did not
                reach ``step`` within the timeout.
            StepGone: The shards no longer have the weights of ``step``.
            UnknownTable: The table was dropped.
        """
        layout = self._layout
        wanted = layout.find(names)
        if self._versioned_spec is not None:
            if step is not None:
                raise UserError(f"table {self.name!r} has no steps: call wait_for_version()")
            self._step, weights = await self._pull_version(wanted)
            return weights
        buffer = PulledTable(layout.spec, wanted and wanted.selection, self._results)
        slices = wanted and wanted.selection.slices(layout.spec.bounds)
        if step is None and layout.spec.consistency != "bsp":
            await pull_slices(self.router, buffer, slices, None)
        else:
            step = None if step is None else check_integer(step)
            await read_one_step(
                self.router, partial(pull_slices, self.router, buffer, slices), step
            )
        return self._finish_pull(buffer, wanted, slices)

    def _finish_pull(
        self, buffer: PulledTable, wanted: Wanted | None, slices: Sequence[int] | None
    ) -> Any:
        """Remember the versions of the pulled ``slices``, and return the weights in their structure."""
        if slices is None or (wanted and len(wanted.indices) == len(self._layout.spec.arrays)):
            self._pulled = self._origin = buffer.versions
            self._step = min(buffer.steps)
        else:
            step = min(buffer.steps[index] for index in slices)
            self._record_some({index: buffer.versions[index] for index in slices}, step)
        if self._delta_bases and wanted is None:
            spec = self._layout.spec
            self.drift_control.norm = euclidean_norm(buffer.weights[: spec.size - spec.state])
        return self._layout.unflatten(buffer.weights, wanted)

    def _record_some(self, versions: dict[int, int], step: int) -> None:
        """Remember the ``versions`` of some slices, by index, and the step that they were read at."""
        # Every push updates every slice, so the slices that were not read are at about the same count.
        oldest = min(versions.values())
        self._pulled = [versions.get(index, oldest) for index in range(self.router.entry.slices)]
        self._origin = self._origin or self._pulled
        self._step = step

    async def pull_into(
        self,
        buffer: PulledTable,
        *,
        step: int | None,
        timeout: float,
        uncommitted: bool = False,
        approximate: bool = False,
        slices: Sequence[int] | None = None,
    ) -> bool:
        """Pull the weights into an existing buffer; see `paramserver.client.pulls.pull_into`.

        ``approximate`` lets a training loop pull a compressed approximation of the weights, if the
        table has compression.
        """
        if self._versioned_spec is not None:
            raise UserError(f"table {self.name!r} is versioned: call pull_version()")
        shadows = self.shadows if approximate else None
        return await pull_into(
            self.router, buffer, slices, step, timeout, uncommitted=uncommitted, shadows=shadows
        )

    def use_compression(self, runner: CodecRunner = REFERENCE) -> None:
        """Let ``runner`` decode approximate pulls from now on, if the table has compression."""
        if self._spec.compression is not None:
            self.shadows = ShadowClient(SliceCodec(self._spec), runner, str(self.me))

    @property
    def has_remote_replica(self) -> bool:
        """True if some replica of the table is on another host than this handle."""
        members = self.router.source.view.map.members
        hosts = {members[at].host for block in self.router.entry.blocks for at in block.chain}
        return self._host is not None and hosts != {self._host}

    async def pull_rows(
        self, keys: Sequence[Keys], *, step: int | None, zeros: bool, in_step: bool = False
    ) -> PulledRows:
        """Pull the rows with the given ``keys`` from this table's sparse tables.

        `paramserver.client.rows.pull_rows` describes the arguments.
        """
        pulled = await pull_rows(self.router, keys, step=step, zeros=zeros, in_step=in_step)
        read = pulled.versions
        counts = {index: version.n for index, version in read.items()}
        self._record_some(counts, min([version.step for version in read.values()]))
        return pulled

    # Versions

    @cached_property
    def _writer(self) -> VersionWriter:
        return VersionWriter()

    async def _across_restarts[T](self, call: Callable[[Router], Awaitable[T]]) -> T:
        """Await ``call``, and repeat it if a versioned table was restored without a loss.

        The whole call starts over with a new router, because a restart discards the parts of an
        unfinished version. A push cannot be repeated, since the shards forget which ones they have had.
        """
        while True:
            router = self.router
            try:
                return await call(router)
            except RolledBack:
                if self._versioned_spec is None:
                    raise
                restored = await after_clean_restart(router, self._seen)
                if self.router is router:  # or else a concurrent call has moved on already
                    if restored is None:
                        raise
                    self.router = restored

    async def _read_version(
        self, minimum: int, timeout: float, wanted: Wanted | None = None
    ) -> PublishedVersion | None:
        deadline = Deadline(timeout)
        selection = wanted and wanted.selection
        version = await self._across_restarts(
            lambda router: read_version(router, minimum, deadline.remaining, selection)
        )
        if version is None:
            return None
        number, words = version
        self._seen = max(self._seen, number)
        return PublishedVersion(number, self._layout.unflatten(words, wanted))

    def _require_versioned(self) -> None:
        if not self._spec.is_versioned:
            raise UserError(f"table {self.name!r} has no versions: create it with versioned=True")

    async def publish(self, weights: object) -> int:
        """Set all weights of a versioned table, as one new version, and wait until it is replicated.

        A table has one writer at a time: a handle's first call takes the table over, and continues its
        numbering. A call that fails or is interrupted publishes the whole version or nothing.

        Args:
            weights: Arrays with the table's structure, shapes and dtypes. Readers get them bit for
                bit. Must not be modified until the call returns.

        Returns:
            The number of the new version.

        Raises:
            UserError: The table is not versioned, or has other shapes or dtypes. Nothing was sent.
            NonFinite: The weights contain NaN. Nothing was sent.
            Fenced: Another handle has taken the table over, so this one can publish no more.
            RequestFailed, NotReady: The version may or may not be published. It is safe to call again,
                with any weights.
        """
        self._require_versioned()
        words = pack(self.name, weights, self._spec)
        number = await self._across_restarts(lambda router: self._writer.publish(router, words))
        self._seen = max(self._seen, number)
        return number

    async def pull_version(self) -> PublishedVersion:
        """Pull the newest version of a versioned table.

        Returns:
            The number and the weights of one version. It is at least as new as every version that any
            client had published or pulled before this call.

        Raises:
            UserError: The table is not versioned.
            RequestFailed, NotReady: A shard did not respond, or the table has no weights yet.
            UnknownTable: The table was dropped.
        """
        self._require_versioned()
        return await self._pull_version(None)

    async def _pull_version(self, wanted: Wanted | None) -> PublishedVersion:
        version = await self._read_version(0, self.router.timeout, wanted)
        if version is None:
            raise DeadlineExceeded(
                f"after {self.router.timeout:g} s table {self.name!r} has no weights yet: if its "
                "creator has exited, create it with exist_ok=True"
            )
        return version

    async def wait_for_version(
        self, *, newer_than: int, timeout: float | None = None
    ) -> PublishedVersion | None:
        """Wait until a versioned table has a newer version, and then pull its newest.

        Args:
            newer_than: The number of the version that the caller has.
            timeout: Seconds to wait for the writer; the transfer does not count. With 0, the call only
                checks for a newer version. With None, it waits for as long as the shards respond.

        Returns:
            The version, as from `pull_version`. None if there is no newer one after ``timeout``.

        Raises:
            UserError: The table is not versioned, or a number is out of range.
            RequestFailed, NotReady: A shard did not respond within the client's timeout.
            UnknownTable: The table was dropped.
        """
        self._require_versioned()
        seconds = math.inf if timeout is None else check_number("timeout", timeout, 0, math.inf)
        return await self._read_version(check_integer(newer_than, "versions") + 1, seconds)

    # Pushes

    async def initialize(self, weights: object, *, timeout: float | None = None) -> int:
        """Set the initial weights of all slices that have none yet.

        Args:
            weights: Arrays with the table's structure and shapes.
            timeout: In seconds; defaults to the client's timeout.

        Returns:
            The number of slices that this call initialized.
        """
        values = flatten(self.name, weights, self._spec)

        replies = await self.router.send_to_all(
            lambda call: call.request(Initialize(self.name, call.group.refs), [call.part(values)]),
            None if timeout is None else Deadline(timeout),
        )
        initialized = sum(reply.initialized for reply in replies)
        if initialized:  # this handle knows the first version without a pull
            self._pulled = self._origin = [0] * self.router.entry.slices
        return initialized

    async def push(
        self, gradient: object, *, scale: float = 1.0, learning_rate: float | None = None
    ) -> PushResult:
        """Send a gradient, and wait until the optimizer has applied it on every shard.

        Failed requests are retried under the same ID, so one call applies its gradient at most once.
        Any number of calls may be in progress: they wait for their turn, and do not time out while the
        shards acknowledge others.

        Args:
            gradient: Arrays with the table's structure and shapes; cast to float32. Must not be
                modified until the call returns. A dict may lack items, and any item may be None. Those
                weights and their optimizer state stay as they are, as in PyTorch.
            scale: A multiplier applied to the gradient before the optimizer step.
            learning_rate: If given, it replaces the optimizer's scheduled rate for this update.

        Returns:
            The push's staleness (in updates) and the number of duplicates, each summed over the slices.

        Raises:
            UserError: The gradient does not match the table's shapes, or ``scale`` or
                ``learning_rate`` is out of range. Nothing was sent.
            NonFinite: The gradient contains NaN or infinity, and nothing was sent. It is also raised if
                the update would produce such a value. Each primary that detected this has then applied
                none of the update.
            RequestFailed: The outcome is unknown; calling again may apply the gradient twice.
        """
        values = self._layout.gather(gradient)
        return await self.push_checked(values, scale=scale, learning_rate=learning_rate)

    async def push_pull(
        self,
        gradient: object,
        names: str | Iterable[str] | None = None,
        *,
        scale: float = 1.0,
        learning_rate: float | None = None,
    ) -> Any:
        """Send a gradient like `push`, and return the new weights like `pull`, in one round trip.

        The weights include this gradient, and every push that was acknowledged before the call. With
        ``names``, only those arrays are returned, whichever the gradient has.

        Raises:
            UserError, NonFinite: See `push` and `pull`.
            RequestFailed: The outcome is unknown; calling again may apply the gradient twice.
        """
        layout = self._layout
        values = layout.gather(gradient)
        wanted = layout.find(names)
        buffer = PulledTable(layout.spec, wanted and wanted.selection, self._results)
        slices = wanted and wanted.selection.slices(layout.spec.bounds)
        news = News(buffer, None, set(slices or range(len(buffer.versions))))
        await self.push_checked(values, scale=scale, learning_rate=learning_rate, news=news)
        if news.missing:  # a slice that had the push already cannot prove that it is up to date
            await pull_slices(self.router, buffer, [*news.missing], None)
        return self._finish_pull(buffer, wanted, slices)

    def stream_deltas(
        self, weights: object, *, max_steps: int = DEFAULT_MAX_STEPS, compress: bool = True
    ) -> DeltaStream:
        """Train ``weights`` together with other workers, without waiting for the network.

        While your optimizer trains on, the stream pushes short deltas, which the shards average, and
        adds the other workers' progress to your arrays. Each worker needs its own handle.

        Args:
            weights: Float32 NumPy arrays, or PyTorch tensors on any device, with the table's structure
                and shapes. Your optimizer must update them in place, as the stream does.
            max_steps: The most steps in a delta. If the network is slower than that, `DeltaStream.step`
                waits. Long deltas learn less, so keep it below about a 24th of your steps.
            compress: If False, pushes and pulls are exact; see `push_delta`.

        Returns:
            The stream, for an ``async with`` block.

        Raises:
            UserError: The table takes no deltas; see `push_delta`.

        Example:
            ```python
            weights = await table.pull()
            async with table.stream_deltas(weights) as stream:
                for x, y in minibatches:
                    weights -= 0.1 * gradient(weights, x, y)
                    await stream.step()
            ```
        """
        self._require_deltas()
        return DeltaStream(self, weights, max_steps, compress)

    async def push_delta(self, delta: object, *, compress: bool = True) -> PushResult:
        """Add the change that your own optimizer has made to pulled weights, and wait until done.

        The table moves by the mean of the deltas that were trained from the same weights, and so by all
        of a lone worker's. If workers pull at different times, each delta is divided by one plus the
        number of pushes since its `pull`, which averages them too. Each worker needs its own handle,
        also if the workers are threads or tasks, and short tasks may each open a new one. To add up
        values exactly, use `push` with ``scale=-1`` and ``learning_rate=1``.

        As with `push`, one call applies its delta at most once. Workers that use `stream_deltas`
        instead do not wait, and learn more from a step, because their deltas are shorter.

        Args:
            delta: The new weights minus the pulled ones, with the table's structure and shapes; cast to
                float32. Must not be modified until the call returns. If the table has statistics, this
                is the pair of that difference and of their new values.
            compress: If True, the delta is rounded to four bits for each weight, and what that leaves
                out is added to this handle's next delta. It is exact anyway if all of the table's
                shards listen on the same loopback address.

        Returns:
            The push's staleness (in updates) and the number of duplicates, each summed over the slices.

        Raises:
            UserError: The delta does not match the table's shapes, this handle has neither pulled nor
                created the table, or the table is not asynchronous with plain SGD, which is the
                default. Nothing was sent.
            NonFinite: The delta or the new weights contain NaN or infinity; see `push`.
            RequestFailed: The outcome is unknown; calling again may apply the delta twice.

        Example:
            ```python
            weights = await table.pull()
            await table.push_delta(train_for_ten_steps(weights.copy()) - weights)
            ```
        """
        self._require_deltas()
        if self._pulled is None:
            raise UserError(f"pull table {self.name!r} with this handle before pushing a delta")
        values = self._layout.flatten(delta)
        body: Floats | EncodedGradient = values
        if compress and self._spec.compression is not None and self.has_remote_replica:
            async with self._encoding:
                body = await call_in_thread(self._delta_feedback.encode, values)
        result = await self.push_checked(body, is_delta=True, computed_from=self._origin)
        self._origin = None
        if (norm := self.drift_control.norm) is not None:
            # The call knows neither the news nor the steps. A delta's own length bounds its drift.
            moved = euclidean_norm(values[: self._spec.size - self._spec.state])
            self.drift_control.count_steps(MIN_LOCAL_STEPS)
            self.drift_control.record(Distances(moved, moved, norm, 1.0))
        return result

    @cached_property
    def _delta_feedback(self) -> ErrorFeedback:
        return ErrorFeedback(SliceCodec(self._spec))

    def _require_deltas(self) -> None:
        if not takes_deltas(self._spec):
            raise UserError(
                f"table {self.name!r} takes no deltas: create it without optimizer, microbatches "
                "and versioned"
            )

    def _count_workers(self, slices: Sequence[int], bases: Sequence[int]) -> None:
        """Update the estimate of the workers, for a delta of ``slices``, given all slices' versions.

        With N equal workers, a slice advances by N versions from one of a worker's deltas to its next.
        """
        first = slices[0]
        pushes = max(bases[first] - self._delta_bases.get(first, bases[first]), 1)
        self._delta_bases.update((index, bases[index]) for index in slices)  # any may be first next
        self._workers += (pushes - self._workers) / SMOOTHED_DELTAS
        self.drift_control.set_workers(self._workers, normalizes=True)

    async def push_checked(
        self,
        values: Floats | EncodedGradient | Gradient,
        *,
        scale: float = 1.0,
        learning_rate: float | None = None,
        rows: Rows = (),
        sets_rows: bool = False,
        is_delta: bool = False,
        workers: int = 0,
        length: int = 1,
        computed_from: Sequence[int] | None = None,
        timeout: float | None = None,
        slices: Sequence[int] | None = None,
        news: News | None = None,
    ) -> PushResult:
        """Push a gradient that the caller has already flattened and checked for NaN and infinity.

        This is the internal form of `push`, which the workers of a run also use.

        Args:
            values: The finite gradient, as float32 [size], compressed with the table's codec, or
                as the user's arrays.
            scale: See `push`.
            learning_rate: See `push`.
            rows: The finite gradients of the sparse tables, if the table has any.
            sets_rows: True if ``rows`` are new weights, or NaN to delete a row.
            is_delta: True if ``values`` are a delta, which the shards divide; see `push_delta`.
            workers: See `Push.workers`.
            length: See `Push.length`.
            computed_from: The version of each slice in the weights that the gradient is based on,
                for measuring staleness. Defaults to those of the last `pull`.
            timeout: Seconds for which failed requests are retried; defaults to the client's timeout.
            slices: If given, only these slices are pushed.
            news: If given, the shards reply with their new weights, as far as they can.

        Raises:
            Evicted: This worker was evicted from the run.
            ShardFull: The slices in ``detail["slices"]`` applied nothing; the others did.
        """
        scale = check_number("scale", scale)
        if learning_rate is not None:
            learning_rate = check_number("learning_rate", learning_rate, 0, MAX_RATE)
        payload = RowPayload(self.name, rows, self.router.entry.slices) if rows else None
        versions = computed_from or self._pulled or [0] * self.router.entry.slices
        if is_delta:
            self._count_workers(slices or range(len(versions)), versions)
        window = self._window
        sequence = await window.open()
        push = NumberedPush(
            self.me,
            window,
            sequence,
            values,
            versions,
            scale,
            learning_rate,
            payload,
            sets_rows,
            is_delta,
            workers,
            length,
            news,
        )
        deadline = Deadline(timeout or self.router.timeout, lambda: window.progressed_at)
        try:
            await self.router.send_to_all(push.send, deadline, slices=slices)
            window.progressed_at = asyncio.get_running_loop().time()
        except (RequestFailed, NotReady) as error:
            window.fail_waiting(error)
            raise
        finally:
            window.close(push.sequence)
        refusals = push.refusals
        if refusals:
            raise ShardFull(refusals[min(refusals)], slices=sorted(refusals))
        return push.result

    async def push_microbatch(
        self,
        gradient: object,
        *,
        step: int,
        microbatch: int,
        examples: int = 1,
        learning_rate: float | None = None,
    ) -> PushResult:
        """Push the gradient of one microbatch of a BSP step, and wait until the step completes.

        The step completes once all its microbatches have arrived. The optimizer then applies the sum
        of their gradients, divided by their total number of examples.

        Args:
            gradient: The gradient summed over ``examples`` examples, with the table's structure and
                shapes. Must not be modified until the step completes. It may leave arrays out, as in
                `push`. The step leaves those as they are that none of its microbatches has.
            step: The step, counted from 0.
            microbatch: The index of the microbatch within the step, counted from 0.
            examples: The number of examples in the microbatch. A worker that has run out of data lets
                the step complete by passing 0, and None as the gradient.
            learning_rate: If given, it replaces the optimizer's scheduled rate for this step. All
                microbatches that have examples must pass the same. The step uses the first one's.

        Returns:
            The outcome, summed over slices. If the step was complete or had this microbatch already,
            ``applied`` is False. A warning is then logged too, unless the call repeats the last one.

        Raises:
            UserError: The gradient does not match the table's shapes, or a number is out of range, and
                nothing was sent; or the step is complete, but has used another ``learning_rate``.
            NonFinite: The gradient contains NaN or infinity, and nothing was sent; or the step
                overflowed on a shard, which then accepts no more updates.
            DeadlineExceeded: The microbatches that the message names are still missing. Push this one
                again: it is not replicated until the step completes, and duplicates are ignored.
        """
        return await self.push_microbatch_with_rows(
            gradient, (), step, microbatch, examples, learning_rate
        )

    async def push_microbatch_with_rows(
        self,
        gradient: object,
        rows: Rows,
        step: int,
        microbatch: int,
        examples: int,
        learning_rate: float | None = None,
    ) -> PushResult:
        """Like `push_microbatch`, but also push ``rows``, the finite gradients of the sparse tables."""
        step, microbatch, examples = map(check_integer, (step, microbatch, examples))
        spec = self._spec
        if spec.consistency == "bsp" and microbatch >= spec.microbatches:
            raise UserError(
                f"microbatch {microbatch} is out of range: a step has {spec.microbatches}"
            )
        if learning_rate is not None:
            learning_rate = check_number("learning_rate", learning_rate, 0, MAX_RATE)
        if gradient is None:
            if examples:
                raise UserError(
                    f"a microbatch of table {self.name!r} without a gradient needs examples=0"
                )
            gradient = Gradient([aligned(0)], ElementSelection(()))
        values = self._layout.gather(gradient)
        sums = [PartialSum(Span(microbatch, microbatch + 1), examples, values.joined(), rows=rows)]
        push = StepPush(
            self.router,
            self.me,
            sums,
            step=step,
            microbatches=spec.microbatches,
            learning_rate=learning_rate,
            selection=values.selection,
        )
        is_repeated = self._last_microbatch == (step, microbatch)
        self._last_microbatch = step, microbatch
        await push.send(bounded=True)
        push.result.applied = not push.was_ignored
        if push.was_ignored and not is_repeated:
            log.warning(
                "table %r ignored microbatch %d of step %d, which it had already: pull, and continue "
                "at table.step",
                self.name,
                microbatch,
                step,
            )
        return push.result
