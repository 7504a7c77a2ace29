"""Pushes the partial sums of a BSP step to every primary, and waits for the step to close.

Shards do not talk to each other about a step. With global-norm clipping, each client therefore
collects the slices' sums of squares, and sends the norm back in a second request without a body.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import NamedTuple

from paramserver.base import LONG_POLL_FRACTION, Floats, PeerId, Span
from paramserver.client.results import PulledTable, PushResult
from paramserver.client.routing import GroupCall, Router
from paramserver.client.rows import RowPayload
from paramserver.cluster import TableEntry
from paramserver.config import Rows, global_norm
from paramserver.errors import DeadlineExceeded
from paramserver.shard import Encoded
from paramserver.shard.messages import PushSums, PushSumsReply, SliceRef, SliceVersion, Subtree
from paramserver_kernels.engine.magnitude import BOUND

MAX_SUMS_BYTES = 64 * 1024 * 1024
"""The maximum bytes of partial sums in one request, which keeps it below the frame limit.

If a push has more for one group of slices, its subtrees are divided among several requests.
"""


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
    encoded: Encoded | None = None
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

    See `WorkerTable.push_sums` for the arguments.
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
    ) -> None:
        self._router = router
        self._sums = sorted(sums, key=lambda partial: partial.microbatches.start)
        table, spec = router.table, router.entry.spec
        self._into = into if spec.combine != "solver" else None
        self._message = PushSums(
            table,
            *me,
            step,
            microbatches,
            [
                Subtree(span.start, span.stop, examples, weight)
                for span, examples, _, weight, *_ in self._sums
            ],
            slices=[],
            wait=LONG_POLL_FRACTION * router.timeout,
            early=early,
            return_weights=self._into is not None,
            measure=spec.optimizer.clip_norm is not None,
            learning_rate=learning_rate,
            rows_checked=rows_checked,
            encoded=any(partial.encoded is not None for partial in sums),
            bound=_bound(sums),
        )
        self._rows = [RowPayload(table, s.rows, spec.slices) for s in self._sums if s.rows]
        self._bounded = False
        self._open: set[int] = set()
        self._provisional: dict[int, int] = {}  # chain versions of replies that preceded the commit
        self._delivered: set[SliceRef] = set()  # the slices whose primaries have the sums
        self._squares: list[float | None] = [None] * spec.slices
        self._committed: list[int] = []
        self._held = 0.0
        self.result = PushResult()
        """Counts the slices to which the push was new, and the slices that already had it."""

    async def send(self, *, bounded: bool) -> StepOutcome:
        """Send the sums, and wait until the step has closed on every slice.

        If ``bounded`` is True, `DeadlineExceeded` is raised when the step is still open after the
        router's timeout. Otherwise the wait lasts for as long as the primaries keep responding.
        """
        self._bounded, message = bounded, self._message
        while True:
            self._provisional.clear()
            with contextlib.suppress(_ReplyOutdated):
                if outcome := await self._router.unless(self._is_outdated, self._send_once()):
                    return outcome
            self._message = message

    def _is_outdated(self, entry: TableEntry) -> bool:
        """Return True if another worker may be waiting for these sums at a new primary."""
        return any(entry.chain_versions[i] != known for i, known in self._provisional.items())

    async def _send_once(self) -> StepOutcome:
        self._open = set(range(len(self._squares)))
        self._committed.clear()
        if self._into is not None:
            self._into.steps.fill(-1)  # a failure may leave any slice partly overwritten
        held = await self._round()
        if self._open:
            self._message = replace(self._message, measure=False, norm=global_norm(self._squares))
            held += await self._round()
        committed = min(self._committed)
        if self._into is not None:
            self._into.committed = committed
        return StepOutcome(committed, held, self.result.duplicate)

    async def _round(self) -> float:
        """Send the request to every slice whose step is still open, and wait for the replies.

        Returns the seconds for which the shard that replied last held the request.
        """
        arrays = len(self._sums) or 1
        await self._router.send_to_all(self._send_group, slices=self._open, arrays=arrays)
        return self._held

    async def _send_group(self, call: GroupCall) -> None:
        """Send one primary its part of the sums, and poll it until the step closes.

        With global-norm clipping, polling also ends when the primary returns its sums of squares.
        """
        group, retry, refs, held = call.group, call.retry, call.refs, 0.0
        while True:
            reply = await self._request(call, replace(self._message, slices=refs))
            held += reply.held
            if reply.closed or reply.squares:
                break
            if not self._bounded:
                retry.restart()
            elif retry.deadline.remaining <= 0:
                message, first = self._message, self._message.subtrees[0].start
                raise DeadlineExceeded(
                    f"step {message.step} of table {message.table!r} is still missing microbatches "
                    f"after {self._router.timeout:g} s: push microbatch {first} again"
                )
            call.raise_if_moved()
        self._held = held
        if reply.committed <= self._message.step:
            self._provisional.update(refs)
            if (newest := self._router.entry) is not call.entry and self._is_outdated(newest):
                raise _ReplyOutdated  # the new map has overtaken the reply
        for index, square in zip(group.indices, reply.squares, strict=False):
            self._squares[index] = square
        if reply.closed:
            self._open.difference_update(group.indices)
            self._committed.append(reply.committed)
            if self._into is not None and reply.versions:
                self._record_weights(self._into, group.indices, reply.versions)

    def _record_weights(
        self, into: PulledTable, indices: Sequence[int], versions: Sequence[SliceVersion]
    ) -> None:
        into.record_versions(indices, versions)

    async def _request(self, call: GroupCall, message: PushSums) -> PushSumsReply:
        """Send one request to a primary. The sums are left out if the primary already has them."""
        group, retry, timeout, refs = call.group, call.retry, self._router.timeout, message.slices
        body = [body_for(call, partial.encoded or partial.values) for partial in self._sums]
        rows: list[list[memoryview]] = []
        if self._delivered.issuperset(refs):
            message, body = replace(message, subtrees=[], staged=0), []
        elif self._rows:
            counts, rows = map(
                list, zip(*(payload.of(group) for payload in self._rows), strict=True)
            )
            subtrees = [s._replace(rows=n) for s, n in zip(message.subtrees, counts, strict=True)]
            message = replace(message, subtrees=subtrees)
        size = max([sum(map(len, own)) for own in rows], default=0) + len(body[0]) if body else 0
        count = max(MAX_SUMS_BYTES // max(size, 1), 1) if body else 0
        if message.staged:
            body = []
        if len(body) > count:
            message = replace(message, handed=0)  # its positions refer to all of the sums
        while len(body) > count:
            leading, rest = message.subtrees[:count], message.subtrees[count:]
            ahead = replace(message, subtrees=leading, wait=0.0, return_weights=False)
            await call.request(ahead, [*body[:count], *chain(*rows[:count])], timeout=timeout)
            message, body, rows = replace(message, subtrees=rest), body[count:], rows[count:]
        if self._bounded:
            timeout = min(timeout, retry.remaining + message.wait)
            message = replace(message, wait=min(message.wait, retry.remaining))
        into = [call.part(self._into.weights)] if self._into and message.return_weights else None
        reply = await call.request(message, [*body, *chain(*rows)], into=into, timeout=timeout)
        if message.subtrees:
            self._delivered.update(refs)
            self.result.duplicates += reply.duplicates
            self.result.slices += len(refs) - reply.duplicates
        return reply


def _bound(sums: Sequence[PartialSum]) -> float | None:
    """Return an upper bound on the Euclidean norm of all ``sums``, if each has a finite one."""
    bound = sum([math.inf if partial.norm is None else partial.norm for partial in sums], 0.0)
    return float(bound) if 0 <= bound < BOUND else None


def body_for(call: GroupCall, gradient: Floats | Encoded) -> memoryview:
    """Return the bytes of ``gradient`` that belong to the slices that ``call`` addresses."""
    return gradient.of(call.group.indices) if isinstance(gradient, Encoded) else call.part(gradient)
