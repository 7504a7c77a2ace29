"""Pulls from and pushes to a table, wherever its slices are placed.

Each push has a unique ID that `paramserver.client.retry` reuses, so the shards can deduplicate retries.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable, Sequence
from dataclasses import astuple, replace
from typing import Any

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId, new_identity
from paramserver.base.spans import Span
from paramserver.client.checkpoints import request_checkpoint
from paramserver.client.compressed import ShadowClient
from paramserver.client.pulled_table import PulledTable
from paramserver.client.push_result import PushResult
from paramserver.client.retry import Deadline, RetryState, send_to_all
from paramserver.client.routing import Router, SliceGroup, slice_refs
from paramserver.client.rows import PulledRows, RowPayload, pull_rows
from paramserver.client.steps import PartialSum, StepOutcome, StepPush, body_for
from paramserver.client.values import check_integer, check_number, flatten, unflatten
from paramserver.client.vectors import TableVectors
from paramserver.cluster.map import TableEntry
from paramserver.cluster.map_view import MapSource
from paramserver.config.spec.groups import Groups
from paramserver.config.spec.rates import MAX_RATE
from paramserver.config.spec.rows import Keys, Rows
from paramserver.config.spec.table import TableSpec
from paramserver.errors import (
    DeadlineExceeded,
    Moved,
    NotReady,
    ShardFull,
    StaleSequence,
    UserError,
)
from paramserver.rpc.pool import ConnectionPool
from paramserver.shard.compression.slices import Encoded, ErrorFeedback, SliceCodec
from paramserver.shard.messages import (
    Initialize,
    Pull,
    Push,
    PushedSlice,
    PushReply,
    RoundRules,
)
from paramserver_kernels.codec import REFERENCE, CodecRunner

__all__ = ["PartialSum", "PulledTable", "StepOutcome", "TableClient"]


class TableClient:
    """A handle to one table: pull its weights and push gradients.

    Get one from `Client.create_table` or `Client.open_table`. Weights and gradients have the
    structure and shapes of the value that the table was created with: an array, or nested dicts,
    lists and tuples of arrays (see `paramserver.client.values`).

    On a cluster with ``cluster.storage``, a table that loses all replicas of a slice goes back to its
    last `checkpoint`. All calls of its handles then raise `RolledBack`: open the table again.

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
        self._router = Router(source, name, attempt, self._arrays_per_request)
        self._me = me
        self._timeout = timeout
        self._sequence = 0
        self._in_flight: set[int] = set()
        self.name = name
        self._pulled: list[int] | None = None
        """The version of each slice at the last `pull`."""
        self._step: int | None = None
        self._shadows: ShadowClient | None = None
        self._feedback: ErrorFeedback | None = None

    def __repr__(self) -> str:
        return f"<TableClient {self.name!r}, {self._sequence} pushes>"

    @property
    def transferred(self) -> int:
        """A byte count that grows while a slow request of this client makes progress."""
        return self._router.transferred

    @property
    def chain_version(self) -> int:
        """The table's newest chain version that this client knows.

        Raises:
            UnknownTable: The table was dropped.
        """
        return self._router.route()[0].chain_version

    async def wait_for_chain_version(self, chain_version: int) -> None:
        """Wait until this client knows the table's chains at ``chain_version`` or newer.

        Raises:
            NotReady: No such cluster map arrived within the timeout.
            UnknownTable: The table was dropped.
        """
        if self.chain_version < chain_version and not await self._router.source.wait_for_newer(
            chain_version - 1, self._timeout
        ):
            raise NotReady(
                f"the cluster map with the new primaries of table {self.name!r} has not arrived yet"
            )

    @property
    def size(self) -> int:
        """The number of elements in the table.

        Raises:
            UnknownTable: The table was dropped.
        """
        return self._spec.size

    @property
    def step(self) -> int:
        """The BSP step that the table was at in the last `pull`; all earlier steps are complete.

        A restarted worker should resume at this step.

        Raises:
            UserError: Nothing has been pulled yet.
        """
        if self._step is None:
            raise UserError(f"pull table {self.name!r} first: its step is known only after a pull")
        return self._step

    @property
    def _spec(self) -> TableSpec:
        return self._router.route()[0].spec

    def use_compression(self, spec: TableSpec, runner: CodecRunner = REFERENCE) -> None:
        """Allocate what `encode` and approximate pulls need, if the table has compression."""
        if spec.compression is not None:
            codec = SliceCodec(spec)
            self._shadows = ShadowClient(self._pool, codec, runner, str(self._me))
            self._feedback = ErrorFeedback(codec, runner)

    def encode(
        self,
        gradient: Floats,
        slices: Sequence[int] | None = None,
        unused: Sequence[tuple[int, int]] = (),
    ) -> Floats | Encoded:
        """Compress slices of a gradient for one push, with error feedback; blocks, on any one thread.

        Without compression, it returns ``gradient``, float32 [size]. ``unused`` ranges stay zero.

        Raises:
            NonFinite: The gradient contains NaN or infinity.
        """
        if self._feedback is None:
            return gradient
        with self._feedback.withholding(unused):
            return self._feedback.encode(gradient, slices)

    def _arrays_per_request(self, entry: TableEntry) -> int:
        """Return how many table-sized arrays one request carries."""
        return 1

    @contextlib.asynccontextmanager
    async def vectors(self) -> AsyncIterator[TableVectors]:
        """Open a workspace of table-sized vectors on the shards, for implementing a custom solver.

        Yields:
            The workspace. Its vectors are freed when the ``async with`` block ends.
        """
        owner = new_identity(self._me.name).incarnation
        vectors = TableVectors(self._pool, self._router, self.name, owner, timeout=self._timeout)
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
        await request_checkpoint(
            self._pool, self._router, self.name, timeout=self._timeout, retry_for=self._timeout
        )

    # Pulls

    async def pull(self, *, step: int | None = None) -> Any:
        """Pull the current weights.

        Args:
            step: In BSP, wait until this step has started, that is, all earlier steps are complete.

        Returns:
            The weights, with the structure and shapes that the table was created with. The arrays are
            float32 views of one newly allocated flat array.

        Raises:
            DeadlineExceeded: A primary did not respond, had no weights or no read lease, or did not
                reach ``step`` within the timeout.
            UnknownTable: The table was dropped.
        """
        spec = self._spec
        buffer = PulledTable(spec)
        step = check_integer(step) if step is not None else None
        try:
            ready = await self.pull_into(buffer, step=step, timeout=self._timeout)
        except DeadlineExceeded as error:
            # The shard's long poll may outlast our timeout, so it may just not be ready.
            guess = f"has not reached step {step}" if step else "waits for weights or a read lease"
            raise DeadlineExceeded(f"{error}; or table {self.name!r} {guess}") from error
        if not ready:
            raise DeadlineExceeded(
                f"after {self._timeout:g} s table {self.name!r} {buffer.not_ready}"
            )
        self._pulled, self._step = buffer.versions.tolist(), int(buffer.steps.min())
        return unflatten(spec, buffer.weights)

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
        """Pull the weights into an existing buffer.

        Args:
            buffer: Receives the weights and their versions.
            step: In BSP, wait until this step has started. A slice may already be past it; check
                ``buffer.steps``.
            timeout: Seconds to wait for the weights to be ready.
            uncommitted: In BSP, do not wait until the previous step is replicated. A failover may
                then undo it; see ``buffer.committed``.
            approximate: After `use_compression`, pull a compressed difference to the last such pull.
            slices: If given, only these slices are pulled.

        Returns:
            False if the weights were not ready within ``timeout``.

        Raises:
            RequestFailed: A primary did not respond.
        """
        deadline = Deadline(timeout)
        pending = set(range(self._router.route()[0].slices) if slices is None else slices)
        buffer.not_ready = ""
        committed: list[int] = []

        async def send_group(entry: TableEntry, group: SliceGroup, retry: RetryState) -> bool:
            message = Pull(self.name, slice_refs(entry, group), step, uncommitted)
            if approximate and self._shadows is not None:
                reply = await self._shadows.pull(
                    message, group, buffer.weights, entry.attempt, retry
                )
            else:
                reply = await self._pool.request(
                    group.member.address,
                    message,
                    timeout=retry.remaining,
                    on_progress=retry.on_progress,
                    into=[buffer.buffer_for(group)],
                    attempt=entry.attempt,
                )
            if reply.ready:
                buffer.record_versions(group.indices, reply.versions)
                pending.difference_update(group.indices)
                committed.append(reply.committed)
            else:
                buffer.not_ready = reply.reason
            return reply.ready

        while pending:
            if deadline.remaining <= 0:
                return False
            try:
                await send_to_all(
                    self._router,
                    send_group,
                    deadline,
                    lambda group: not pending.isdisjoint(group.indices),
                    slices=slices,
                )
            except DeadlineExceeded:
                if not buffer.not_ready:
                    raise
                return False  # the deadline cut off a long poll at a shard that is not ready
            deadline.frozen = True  # or other traffic would extend the polling forever
        buffer.committed = min(committed)
        return True

    async def pull_rows(
        self, keys: Sequence[Keys], *, step: int | None, zeros: bool, in_step: bool = False
    ) -> PulledRows:
        """Pull from the table's sparse tables; see `paramserver.client.rows.pull_rows`."""
        pulled = await pull_rows(
            self._pool,
            self._router,
            self.name,
            keys,
            step=step,
            zeros=zeros,
            in_step=in_step,
            timeout=self._timeout,
        )
        versions = [version for _, version in sorted(pulled.versions.items())]
        self._pulled, self._step = [v.n for v in versions], min([v.step for v in versions])
        return pulled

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

        async def send_group(entry: TableEntry, group: SliceGroup, retry: RetryState) -> int:
            reply = await self._pool.request(
                group.member.address,
                Initialize(table=self.name, slices=slice_refs(entry, group)),
                [values[group.start : group.stop].data.cast("B")],
                timeout=retry.remaining,
                on_progress=retry.on_progress,
                attempt=entry.attempt,
            )
            return reply.initialized

        deadline = Deadline(timeout if timeout is not None else self._timeout)
        return sum(await send_to_all(self._router, send_group, deadline))

    async def push(
        self,
        gradient: object,
        *,
        scale: float = 1.0,
        computed_from: Sequence[int] | None = None,
        finite: bool = False,
        learning_rate: float | None = None,
        timeout: float | None = None,
        rows: Rows = (),
        slices: Sequence[int] | None = None,
        rules: Callable[[], RoundRules] | None = None,
    ) -> PushResult:
        """Send a gradient, and wait until the optimizer has applied it on every shard.

        Failed requests are retried under the same ID, so one call applies its gradient at most once.

        Args:
            gradient: Arrays with the table's structure and shapes; cast to float32. Must not be
                modified until the call returns.
            scale: A multiplier applied to the gradient before the optimizer step.
            computed_from: The version of each slice in the weights that the gradient is based on,
                for measuring staleness. Defaults to those of the last `pull`.
            finite: True if the caller has already checked the gradient for NaN and infinity.
            learning_rate: If given, it replaces the optimizer's scheduled rate for this update.
            timeout: Seconds for which failed requests are retried; defaults to the client's timeout.
            rows: The gradients of the sparse tables, if the table has any.
            slices: If given, only these slices are pushed.
            rules: If given, the push joins a DiLoCo round, and the call waits for it.

        Returns:
            Staleness (in updates) and duplicates, summed over slices.

        Raises:
            UserError: The gradient does not match the table's shapes, ``scale`` is not a finite
                float32, or ``learning_rate`` is out of range.
            NonFinite: The gradient contains NaN or infinity, and nothing was sent; or the update
                would, and each primary that detected this applied none of it.
            Evicted: This worker was evicted from the run.
            ShardFull: The slices in ``detail["slices"]`` applied nothing; the others did.
            RequestFailed: The outcome is unknown; calling again may apply the gradient twice.
        """
        table = self._router.route()[0]
        values = (
            gradient
            if isinstance(gradient, Encoded)
            else flatten(self.name, gradient, table.spec, finite=finite)
        )
        scale = check_number("scale", scale)
        if learning_rate is not None:
            learning_rate = check_number("learning_rate", learning_rate, 0, MAX_RATE)
        payload = RowPayload(self.name, rows, table.slices) if rows else None
        refusals: dict[int, str] = {}  # by slice
        sequence = self._sequence
        self._sequence += 1
        self._in_flight.add(sequence)
        acknowledged_below = min(self._in_flight)
        versions = computed_from or self._pulled or [0] * table.slices
        sent: set[int] = set()

        async def send_group(entry: TableEntry, group: SliceGroup, retry: RetryState) -> PushReply:
            """Send the push. If the shard has no record of this worker, resend it as a first try."""
            is_retry = not sent.isdisjoint(group.indices)  # a retry may regroup the slices
            sent.update(group.indices)
            for index in group.indices if is_retry else ():
                refusals.pop(index, None)  # there may be room by now
            first, chains = False, entry.chain_versions
            refs = [PushedSlice(at, chains[at], versions[at]) for at in group.indices]
            counts, buffers = payload.of(group) if payload is not None else ((), [])
            while True:
                message = Push(
                    self.name,
                    *self._me,
                    sequence,
                    acknowledged_below,
                    scale,
                    refs,
                    first,
                    learning_rate,
                    counts,
                    isinstance(values, Encoded),
                    None if rules is None else rules(),
                )
                try:
                    reply = await self._pool.request(
                        group.member.address,
                        message,
                        [body_for(group, values), *buffers],
                        timeout=min(retry.remaining, self._timeout),
                        on_progress=retry.on_progress,
                        attempt=entry.attempt,
                    )
                    break
                except ShardFull as error:  # the other shards' outcome must not be left open
                    mask = int(error.detail["refused"], 16)
                    refusals.update({at: error.text for at in group.indices if mask >> at & 1})
                    return PushReply(True, 0, 0, 0)
                except StaleSequence as error:
                    if first or is_retry or not error.detail.get("forgotten"):
                        raise
                    first = True
            while rules is not None and not reply.committed:
                polled = await self._pool.request(
                    group.member.address,
                    replace(message, rules=rules(), poll=True),
                    timeout=self._timeout,
                    on_progress=retry.on_progress,
                    attempt=entry.attempt,
                )
                reply = replace(reply, committed=polled.committed)
                # The shard is responsive, so neither this push nor its worker is stuck.
                retry.restart()
                self._router.record_progress(1)
                if slice_refs(self._router.route()[0], group) != slice_refs(entry, group):
                    raise Moved(f"the chains of table {self.name!r} have changed")
            if not reply.committed:
                raise DeadlineExceeded(
                    f"push {sequence} to table {self.name!r} is still in progress at "
                    f"{group.member.name}, {group.member.address}"
                )
            return reply

        async def send_parts(entry: TableEntry, group: SliceGroup, retry: RetryState) -> PushReply:
            assert payload is not None
            replies = []
            for part in payload.split(group, entry.spec.bounds):
                replies.append(await send_group(entry, part, retry))
                retry.deadline.restart()
            return PushReply(True, *map(sum, zip(*(astuple(r)[1:] for r in replies), strict=True)))

        send = send_group if payload is None else send_parts
        deadline = Deadline(timeout if timeout is not None else self._timeout)
        result = PushResult()
        try:
            for reply in await send_to_all(self._router, send, deadline, slices=slices):
                result.add(reply)
        finally:
            self._in_flight.discard(sequence)  # acknowledged or abandoned: never sent again
        if refusals:
            raise ShardFull(refusals[min(refusals)], slices=sorted(refusals))
        return result

    async def push_microbatch(
        self, gradient: object, *, step: int, microbatch: int, examples: int = 1, rows: Rows = ()
    ) -> PushResult:
        """Push the gradient of one microbatch of a BSP step, and wait until the step completes.

        The step completes once all its microbatches have arrived. The optimizer then applies the sum
        of their gradients, divided by their total number of examples.

        Args:
            gradient: The gradient summed over ``examples`` examples, with the table's structure and
                shapes. Must not be modified until the step completes.
            step: The step, counted from 0.
            microbatch: The index of the microbatch within the step, counted from 0.
            examples: The number of examples in the microbatch.
            rows: The gradients of the sparse tables, if the table has any.

        Returns:
            The outcome, summed over slices.

        Raises:
            UserError: The gradient does not match the table's shapes, or a number is out of range.
                Nothing was sent.
            NonFinite: The gradient contains NaN or infinity, and nothing was sent; or the step
                overflowed on a shard, which then accepts no more updates.
            DeadlineExceeded: Other microbatches are still missing. Push this one again: it is not
                replicated until the step completes, and duplicates are ignored.
        """
        step, microbatch, examples = map(check_integer, (step, microbatch, examples))
        spec = self._spec
        if spec.consistency == "bsp" and microbatch >= spec.microbatches:
            raise UserError(
                f"microbatch {microbatch} is out of range: a step has {spec.microbatches}"
            )
        values = flatten(self.name, gradient, spec)
        push = StepPush(
            self._pool,
            self._router,
            self._me,
            self.name,
            [PartialSum(Span(microbatch, microbatch + 1), examples, values, rows=rows)],
            step=step,
            microbatches=spec.microbatches,
            into=None,
            early=False,
            timeout=self._timeout,
        )
        await push.send(bounded=True)
        return push.result

    async def push_sums(
        self,
        sums: Sequence[PartialSum],
        *,
        step: int,
        microbatches: int,
        into: PulledTable | None,
        early: bool,
        learning_rate: float | None = None,
        groups: Groups = (),
    ) -> StepOutcome:
        """Push partial sums of a BSP step, and wait for the step as long as the primaries respond.

        The sums are resent to a new primary. Those of a closed step are duplicates, and get the same
        reply. On a solver's table, the call returns once the step's summed gradient is committed.

        Args:
            sums: Disjoint subtrees; single microbatches if the table averages them. Their values
                must not be modified until the call returns, and never if it fails: a shard in this
                process keeps them without a copy.
            step: The step, counted from 0.
            microbatches: The number of microbatches in the step; the same in all its pushes.
            into: Receives the weights of ``step + 1`` if they are still retained, otherwise the
                newest; see `PulledTable.is_at_step`. A solver's table leaves it unchanged.
            early: True to return once every slice has applied the step, which a failover may undo.
                False to return once the step is committed.
            learning_rate: If given, it replaces the scheduled rate; the same in all the step's pushes.
            groups: If given, they replace all hyperparameters; the same in all the step's pushes.

        Returns:
            The outcome.

        Raises:
            StepNotOpen: A primary is at an earlier step, because a failover has undone a step.
            NonFinite: A sum contains NaN or infinity, or the step overflowed.
            Evicted: This worker was evicted from the run.
            RequestFailed: A primary did not respond within the timeout.
        """
        push = StepPush(
            self._pool,
            self._router,
            self._me,
            self.name,
            sums,
            step=step,
            microbatches=microbatches,
            into=into,
            early=early,
            learning_rate=learning_rate,
            groups=groups,
            rows_checked=True,
            timeout=self._timeout,
        )
        return await push.send(bounded=False)
