"""Pushes the partial sums of a BSP step to every primary, and waits for the step to close.

Shards do not talk to each other about a step. With global-norm clipping, each client therefore
collects the slices' sums of squares, and sends the norm back in a second request without a body.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from itertools import chain
from typing import NamedTuple

from paramserver.base import LONG_POLL_FRACTION, Floats, PeerId, Span, gather_or_cancel
from paramserver.client.results import PulledTable, PushResult
from paramserver.client.routing import GroupCall, Router, SliceGroup
from paramserver.client.rows import RowPayload
from paramserver.client.selection import ElementSelection
from paramserver.cluster import TableEntry
from paramserver.config import BATCH_BYTES, ITEMSIZE, Rows, global_norm
from paramserver.coordination import Member
from paramserver.errors import DeadlineExceeded, NotStaged, ParamserverError, UserError
from paramserver.shard import EncodedGradient
from paramserver.shard.messages import (
    MAX_MISSING,
    PushSums,
    PushSumsReply,
    SliceRef,
    SliceVersion,
    StepRate,
    Subtree,
)
from paramserver.shard.replication.messages import PullBackup
from paramserver_kernels.engine.magnitude import BOUND

log = logging.getLogger(__name__)

MAX_SUMS_BYTES = 64 * 1024 * 1024
"""The maximum bytes of partial sums in one request, which keeps it below the frame limit.

If a push has more for one group of slices, its subtrees are divided among several requests.
"""
MAX_OPEN_SLICES = 64
"""The number of requests that a push has open at a time, because a connection limits them.

All workers push the slices in the same order, so they cannot wait for each other in a cycle.
"""
MAX_ORDERING_DELAY = 0.25
"""The seconds for which a worker may hold back requests, so that more urgent bytes get its link."""


@dataclass(slots=True)
class Overlapped:
    """Lets a BSP worker transfer slices to and from other hosts while it is still computing.

    The worker creates one for each step. It stages the gradients of finished slices during the backward
    pass, and begins the next forward pass while the new weights are still arriving.

    Attributes:
        chunk_size: The most elements of adjacent slices that may share a request, or 0 if the links
            do not limit them.
        staged: For each slice that was sent ahead, the task that returns its token, or 0 if it failed.
        on_weights: Called with a slice's index once it has the next step's weights, and with None if
            weights that were announced in this way may be overwritten.
    """

    chunk_size: int = 0
    staged: dict[int, asyncio.Task[int]] = field(default_factory=dict)
    on_weights: Callable[[int | None], None] = lambda _: None


class Remote(NamedTuple):
    """What a push needs if some primaries are on other hosts than its worker.

    Attributes:
        host: The worker's host.
        overlapped: See `Overlapped`.
        stage: Stages a body at the given replica of a slice; see `WorkerTable.stage`.
    """

    host: str | None
    overlapped: Overlapped
    stage: Callable[[int, int, Sequence[memoryview], Member], Awaitable[int]]


class PartialSum(NamedTuple):
    """The summed gradients of some microbatches of a BSP step.

    Attributes:
        microbatches: The microbatches, which must form a subtree; see
            `paramserver.config.spec.reduction`.
        examples: The number of examples in these microbatches.
        values: The sum of their gradients, float32 [table size].
        encoded: The compressed sum, which is sent instead of ``values`` if the table has compression.
        weight: The sum of the microbatches' weights, added in the same order. None means
            ``examples``.
        rows: The summed row gradients for each sparse table, added in the same order.
        norm: An upper bound on the Euclidean norm of ``values``, if they are known to be finite.
    """

    microbatches: Span
    examples: int
    values: Floats
    weight: float | None = None
    rows: Rows = ()
    encoded: EncodedGradient | None = None
    norm: float | None = None


@dataclass
class StepOutcome:
    """The outcome of a push whose step has closed.

    Attributes:
        committed: All steps below this one are committed on every replica of every slice.
        held: Seconds for which the shard that replied last held the push, waiting for other workers
            and applying the step. The rest of the round trip went to the network.
        duplicate: True if every slice already had all of the push.
    """

    committed: int
    held: float
    duplicate: bool


class _ReplyOutdated(Exception):
    """Signals that a push must be sent again, because a primary that had replied was replaced.

    Its reply came before the step was committed, so the new primary may lack the sums.
    """


class StepPush:
    """Sends one push of partial sums to all primaries, and waits for the BSP step to close.

    Partial sums are not replicated, so the push must be sent again whenever a primary is replaced
    before it has committed the step. As long as the push waits for any slice, this also applies to
    primaries that have already sent an early reply. Otherwise two workers could wait for each other
    forever.

    For example, the primaries of slices X and Y both apply step 6, and die before committing it. Only
    worker A got the early reply from X, and only worker B got the early reply from Y. So A sends its
    sums to Y's new primary, which waits for B's sums, and B sends its sums to X's new primary, which
    waits for A's. To break this cycle, A notices that X's chain version has changed and sends X its
    sums again, and B does the same for Y.

    A primary normally gets one request for all its adjacent slices. A ``remote`` push sends one for
    each slice or batch of small slices, in the order in which the forward pass needs them.

    With a ``selection``, the only sum has those elements, packed. See `WorkerTable.push_sums` for the
    other arguments.
    """

    def __init__(
        self,
        router: Router,
        me: PeerId,
        sums: Sequence[PartialSum],
        *,
        step: int,
        microbatches: int,
        into: PulledTable | None = None,
        early: bool = False,
        learning_rate: float | None = None,
        rows_checked: bool = False,
        remote: Remote | None = None,
        selection: ElementSelection | None = None,
    ) -> None:
        self._selection = selection
        self._learning_rate = learning_rate
        self._other_rate: StepRate | None = None
        self._router = router
        self._step = step
        self._remote = remote
        table = router.table
        entry = router.entry
        self._into = into if entry.spec.combine != "solver" else None
        self._subtrees: list[Subtree] = []
        self._values: list[Floats | EncodedGradient] = []
        self._rows: list[RowPayload] = []
        bound = 0.0
        self._encoded = False
        for one in sorted(sums, key=lambda one: one.microbatches.start):
            span = one.microbatches
            self._subtrees.append(Subtree(span.start, span.stop, one.examples, one.weight))
            self._values.append(one.encoded or one.values)
            self._encoded |= one.encoded is not None
            bound += math.inf if one.norm is None else one.norm
            if one.rows:
                self._rows.append(RowPayload(table, one.rows, entry.slices))
        self._message = partial(
            PushSums,
            table,
            *me,
            step,
            microbatches,
            early=early,
            learning_rate=learning_rate,
            rows_checked=rows_checked,
            encoded=self._encoded,
            bound=float(bound) if 0 <= bound < BOUND else None,
        )
        self._wait = LONG_POLL_FRACTION * router.timeout
        self._clips = entry.spec.optimizer.clip_norm is not None
        self._measure = self._clips
        self._norm: float | None = None  # of the step's gradient, once all squares have arrived
        self._bounded = False
        self._open: set[int] = set()
        self._provisional: dict[int, int] = {}  # chain versions of replies that preceded the commit
        self._delivered: set[SliceRef] = set()  # the slices whose primaries have the sums
        self._unanswered: set[int] = set()  # the slices that may have got the sums without a reply
        self._unhelpful: set[SliceRef] = set()  # the slices whose backup here has failed to serve
        self._squares: list[float | None] = [None] * entry.slices
        self._committed: list[int] = []
        self._held = 0.0  # the seconds for which the shard that replied last held its request
        self.result = PushResult()
        """Counts the slices to which the push was new, and the slices that already had it."""

    async def send(self, *, bounded: bool) -> StepOutcome:
        """Send the sums, and wait until the step has closed on every slice.

        If ``bounded`` is True, `DeadlineExceeded` is raised when the step is still open after the
        router's timeout. Otherwise the wait lasts for as long as the primaries keep responding.

        Raises:
            UserError: The step has closed, but with another learning rate than this push's.
        """
        self._bounded = bounded
        while True:
            self._provisional.clear()
            sending = self._send_once()
            try:
                if len(self._squares) == 1:  # after its only reply, the push waits for nobody
                    return await sending
                outcome = await self._router.unless(self._is_outdated, sending)
                if outcome:
                    return outcome
            except _ReplyOutdated:
                pass
            if self._remote is not None:
                self._remote.overlapped.on_weights(None)

    @property
    def was_ignored(self) -> bool:
        """True if the push had no effect, because all slices had its sums from an earlier push.

        Read this after `send`. It is False if the slices may have got the sums from this push itself,
        in requests that failed.
        """
        return self.result.duplicate and len(self._unanswered) < len(self._squares)

    def _is_outdated(self, entry: TableEntry) -> bool:
        """Return True if a slice's chain has changed since its primary sent an early reply.

        The sums must then be sent again, because another worker may wait for them at the new primary.
        """
        return any(entry.chain_versions[i] != known for i, known in self._provisional.items())

    async def _send_once(self) -> StepOutcome:
        self._open = set(range(len(self._squares)))
        self._measure = self._clips
        self._norm = None
        self._committed.clear()
        if self._into is not None:
            self._into.invalidate()  # a failure may leave any slice partly overwritten
        await self._round()
        held = self._held
        if self._open:
            self._measure = False
            self._norm = global_norm(self._squares)
            await self._round()
            held += self._held
        if self._other_rate is not None and any(one.examples for one in self._subtrees):
            raise self._rate_error(self._other_rate)
        committed = min(self._committed)
        if self._into is not None:
            self._into.committed = committed
        return StepOutcome(committed, held, self.result.duplicate)

    def _rate_error(self, applied: StepRate) -> UserError:
        return UserError(
            f"the workers disagree on the learning rate of step {self._step} of table "
            f"{self._router.table!r}: it was applied with microbatch {applied.microbatch}'s "
            f"learning_rate={applied.learning_rate}, and not with microbatch "
            f"{self._subtrees[0].start}'s {self._learning_rate}; give all of them the same"
        )

    def _timeout_error(self, missing: Sequence[int]) -> DeadlineExceeded:
        step = (
            f"after {self._router.timeout:g} s, step {self._step} of table {self._router.table!r}"
        )
        again = f"push microbatch {self._subtrees[0].start} again to keep waiting"
        if not missing:
            return DeadlineExceeded(f"{step} has not completed on all replicas: {again}")
        listed = ", ".join(map(str, missing)) + (", ..." if len(missing) == MAX_MISSING else "")
        return DeadlineExceeded(
            f"{step} is still missing microbatch{'es' if missing[1:] else ''} {listed}: if a worker "
            f"has run out of data, it or another must push its microbatch with examples=0; {again}",
            missing=[*missing],
        )

    def _round(self) -> Awaitable[object]:
        """Send the request to every slice whose step is still open, and wait for the replies."""
        router = self._router
        remote = self._remote
        if remote is None:
            arrays = max(len(self._values), 1)
            return router.send_to_all(self._send_group, slices=self._open, arrays=arrays)
        window = asyncio.Semaphore(MAX_OPEN_SLICES)
        staging = [task for task in remote.overlapped.staged.values() if not task.done()]

        async def send(batch: list[int]) -> None:
            async with window:
                # The first layers are finished last, so they may still be being staged. If this host's
                # slices closed their step now, their replication would compete with them for its link.
                # Other hosts' slices do not wait, because those hosts' links may be idle already.
                if staging and router.groups(batch)[0].member.host == remote.host:
                    await asyncio.wait(staging, timeout=MAX_ORDERING_DELAY)
                await router.send_to_all(self._send_group, slices=batch)

        return gather_or_cancel(map(send, self._batches(remote)))

    def _batches(self, remote: Remote) -> list[list[int]]:
        """Divide the open slices into lists that share a request, in ascending order.

        A table that is spread over many hosts has small slices, and a request for each would be
        expensive. Adjacent slices therefore share a request if they have the same primary, and if their
        weights come back from the same replica. Staged and compressed sums need a request per slice,
        because a shard stores them slice by slice.

        A reply leaves only when the whole request of every worker has arrived. On a slow link, large
        requests would thus make all gradients travel first, and all weights after them, with idle links
        in between. `Overlapped.chunk_size` keeps them so small that the two overlap.
        """
        entry = self._router.entry
        elements = BATCH_BYTES // ITEMSIZE
        most = min(remote.overlapped.chunk_size or elements, elements) // entry.spec.bounds[1]
        if entry.spec.slice_multiple == 1 or self._encoded:
            most = 1
        batches: list[list[int]] = []
        last_route = None
        for index in sorted(self._open):
            route = None
            if most > 1 and index not in remote.overlapped.staged:
                route = (entry.chains[index][0], self._near_backup(index, remote))
            continues = route is not None and route == last_route and batches[-1][-1] == index - 1
            if not continues or len(batches[-1]) == most:
                batches.append([])
            batches[-1].append(index)
            last_route = route
        return batches

    def _near_backup(self, index: int, remote: Remote) -> Member | None:
        """Return a slice's backup on the worker's host, unless its primary is there too."""
        members = self._router.source.view.map.members
        for depth, member in enumerate(self._router.entry.chains[index]):
            if members[member].host == remote.host:
                return members[member] if depth else None
        return None

    async def _send_group(self, call: GroupCall) -> None:
        """Send one primary its part of the sums, and poll it until the step closes.

        With global-norm clipping, polling also ends when the primary returns its sums of squares.
        """
        group = call.group
        retry = call.retry
        remote = self._remote
        held = 0.0
        while True:
            if remote is None:
                reply = await self._request(call, self._into)
            else:
                reply = await self._request_remotely(call, remote)
            held += reply.held
            if reply.closed or reply.squares:
                break
            if not self._bounded:
                retry.restart()
            elif retry.deadline.remaining <= 0:
                raise self._timeout_error(reply.missing)
            call.raise_if_moved()
        self._held = held
        if reply.committed <= self._step:
            self._provisional.update(group.refs)
            newest = self._router.entry
            if newest is not group.entry and self._is_outdated(newest):
                raise _ReplyOutdated  # the new map has overtaken the reply
        for index, square in zip(group.indices, reply.squares, strict=False):
            self._squares[index] = square
        if reply.closed:
            self._record_closed(group, reply)

    def _record_closed(self, group: SliceGroup, reply: PushSumsReply) -> None:
        """Record that a group's slices have closed the step, and announce the weights that arrived."""
        self._open.difference_update(group.indices)
        self._committed.append(reply.committed)
        self._other_rate = reply.rate or self._other_rate
        if self._into is None or not reply.versions:
            return
        self._into.record_versions(group.indices, reply.versions)
        if self._remote is not None:
            for index, version in zip(group.indices, reply.versions, strict=True):
                is_next = version.step == self._step + 1
                self._remote.overlapped.on_weights(index if is_next else None)

    async def _request(
        self, call: GroupCall, into: PulledTable | None, staged: int = 0, handed: int = 0
    ) -> PushSumsReply:
        """Send a primary the sums that it lacks, and ask for the next weights if ``into`` is given.

        `PushSums` describes the tokens ``staged`` and ``handed``.
        """
        refs = call.group.refs
        timeout = self._router.timeout
        wait = self._wait
        create = partial(self._message, slices=refs, measure=self._measure, norm=self._norm)
        subtrees: list[Subtree] = []
        body: list[memoryview] = []
        if staged:
            subtrees = self._subtrees
        elif not self._delivered.issuperset(refs):
            *leading, (subtrees, body) = self._portions(call)
            for some, their_body in leading:
                handed = 0  # its positions refer to all of the sums
                await call.request(create(some, wait=0.0), their_body, timeout=timeout)
        if self._bounded:
            remaining = call.retry.remaining
            timeout = min(timeout, remaining + wait)
            wait = min(wait, remaining)
        if subtrees and self._selection is not None:
            create = partial(
                create, ranges=self._selection.within(call.group.start, call.group.stop)
            )
        message = create(
            subtrees, wait=wait, return_weights=bool(into), staged=staged, handed=handed
        )
        views = None if into is None else [call.part(into.weights)]
        try:
            reply = await call.request(message, body, into=views, timeout=timeout)
        except ParamserverError, asyncio.CancelledError:
            # Even `Moved` may come from a primary that has applied the step and sent it to its backup.
            if subtrees:
                self._unanswered.update(call.group.indices)
            raise
        if subtrees:
            self._delivered.update(refs)
            self.result.duplicates += reply.duplicates
            self.result.slices += len(refs) - reply.duplicates
        return reply

    def _portions(self, call: GroupCall) -> list[tuple[list[Subtree], list[memoryview]]]:
        """Return the subtrees and the body of each request for a group; see `MAX_SUMS_BYTES`."""
        subtrees = [*self._subtrees]
        if self._selection is not None:
            (packed,) = self._values
            assert not isinstance(packed, EncodedGradient)
            return [(subtrees, [self._selection.part(packed, call.group.start, call.group.stop)])]
        dense = [*map(call.part, self._values)]
        rows = []
        row_bytes = 0
        for index, payload in enumerate(self._rows):
            counts, buffers = payload.of(call.group)
            subtrees[index] = subtrees[index]._replace(rows=counts)
            rows.append(buffers)
            row_bytes = max(row_bytes, sum(map(len, buffers)))
        size = max(map(len, dense), default=0) + row_bytes
        count = max(MAX_SUMS_BYTES // max(size, 1), 1)
        return [
            (subtrees[at : at + count], [*chain(dense[at : at + count], *rows[at : at + count])])
            for at in range(0, max(len(dense), 1), count)
        ]

    async def _request_remotely(self, call: GroupCall, remote: Remote) -> PushSumsReply:
        """Make the `_request` for a batch of slices with as few bytes between hosts as possible.

        The weights come from a backup if that is on the worker's host and the primary is not. With
        compression, only replicas on that host return weights, and the worker pulls the other slices.
        """
        ref = call.group.refs[0]
        is_near = call.group.member.host == remote.host
        members = self._router.source.view.map.members
        backups = [members[member] for member in self._router.entry.chains[ref.slice][1:]]
        near = self._near_backup(ref.slice, remote)
        backup = None
        into = self._into
        if into is not None and ref not in self._unhelpful:
            backup = near
        if backup is not None or (self._encoded and not is_near):
            into = None  # the primary is not asked for the weights
        staged = 0
        handed = 0
        if ref not in self._delivered and ref.slice in remote.overlapped.staged:
            staged = await remote.overlapped.staged.pop(ref.slice)
        elif ref not in self._delivered and self._encoded and near and near is backups[0]:
            handed = await remote.stage(
                ref.slice, self._step, [*map(call.part, self._values)], near
            )
        call.raise_if_moved()  # a peer that was removed meanwhile would not answer until the timeout
        try:
            reply = await self._request(call, into, staged, handed)
        except NotStaged:
            reply = await self._request(call, into)
        if backup is None or not reply.closed:
            return reply
        versions = await self._pull_backup(call, backup)
        if versions:
            return replace(reply, versions=versions)
        if reply.committed > self._step:
            self._unhelpful.add(ref)
        # The primary may have died before it replicated the step. As long as the step counts as open,
        # the push polls the primary, and follows the slice to its next one.
        return replace(reply, closed=False, squares=[])

    async def _pull_backup(self, call: GroupCall, backup: Member) -> list[SliceVersion]:
        """Pull a group's next weights from a backup; return their versions, or nothing on failure."""
        assert self._into is not None
        router = self._router
        refs = call.group.refs
        if any(router.entry.chain_versions[index] != version for index, version in refs):
            return []  # the backup may have been removed
        try:
            reply = await router.pool.request(
                backup.address,
                PullBackup(router.table, refs, self._step + 1, self._wait),
                timeout=router.timeout,
                into=[call.part(self._into.weights)],
                attempt=router.attempt,
            )
        except ParamserverError as error:
            log.debug("cannot pull slices %s from their backup: %s", call.group.indices, error)
            self._unhelpful.update(refs)
            return []
        return reply.versions
