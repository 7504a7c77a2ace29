"""A worker's handle to its run's table.

The handle adds BSP sums and compression to the public one. A push to other hosts spares the link
wherever it can; see `paramserver.client.steps`.

With two replicas, a peer sends its gradient to the other primaries, the sums of its own slices to their
backups, and its slices' weights to the workers that have no replica on their host. For ``W`` peers and
``B`` bytes, that is ``2 B (W - 1) / W``, the same as ring all-reduce (Patarasuk and Yuan 2009).
"""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import logging
from collections import Counter
from collections.abc import Sequence

from paramserver.base import Floats, PeerId
from paramserver.client import (
    MAX_ORDERING_DELAY,
    Overlapped,
    PartialSum,
    PulledTable,
    Remote,
    Router,
    StepOutcome,
    StepPush,
    TableClient,
)
from paramserver.cluster import STAGED_COPIES
from paramserver.coordination import Member
from paramserver.errors import ParamserverError
from paramserver.shard import EncodedGradient, ErrorFeedback, SliceCodec
from paramserver.shard.messages import (
    PushSums,
    SliceRef,
    StageSums,
)
from paramserver_kernels.codec import REFERENCE, CodecRunner

log = logging.getLogger(__name__)


class WorkerTable(TableClient):
    """The handle through which one incarnation of a worker pulls and pushes.

    ``host`` is the host part of the worker's address. Without it, all shards count as local.
    """

    def __init__(self, router: Router, me: PeerId, host: str | None = None) -> None:
        super().__init__(router, me, host)
        self._crosses_hosts: tuple[object, bool] | None = None  # for the router's current groups
        self._tokens = itertools.count(1)
        self._feedback: ErrorFeedback | None = None

    @property
    def crosses_hosts(self) -> bool:
        """True if the table has dense BSP steps, and a primary on another host than the worker's."""
        known = self._crosses_hosts
        groups = self.router.groups()
        if known is None or known[0] is not groups:
            is_remote = self._host is not None and any(g.member.host != self._host for g in groups)
            known = self._crosses_hosts = groups, is_remote and self._spec.has_dense_steps
        return known[1]

    @property
    def shares_sums(self) -> bool:
        """True if shards on this host can read the worker's gradients in place, in shared memory."""
        spec = self._spec
        members = self.router.source.view.map.members
        has_neighbors = any(one.host == self._host and one.id != self.me for one in members)
        return has_neighbors and spec.has_dense_steps and spec.compression is None

    def _primary(self, index: int) -> Member:
        return self.router.source.view.map.members[self.router.entry.chains[index][0]]

    def stageable(self, bodies: int) -> set[int]:
        """Return the slices whose primaries are on other hosts, and have room for staged sums.

        ``bodies`` is the number of sums of each slice that must fit, this worker's included. A sum that
        a shard refuses would have to be sent twice.
        """
        entry = self.router.entry
        members = self.router.source.view.map.members
        held = Counter(chain[0] for chain in entry.chains)
        return {
            index
            for index, (primary, *_) in enumerate(entry.chains)
            if members[primary].host != self._host
            and bodies * held[primary] <= STAGED_COPIES * entry.slices
        }

    async def wait_for_replication(self, step: int) -> None:
        """Wait, at most `MAX_ORDERING_DELAY`, until this host's primaries have replicated ``step``.

        Call this before staging the next step's sums, so that they do not compete with the replication
        for this host's link. Only speed depends on the wait, so an error merely ends it. The method
        polls the slice that is replicated last, with an empty push.
        """
        entry = self.router.entry
        near = (i for i in reversed(range(entry.slices)) if self._primary(i).host == self._host)
        if step < 0:
            return
        index = next(near, None)
        if index is None:
            return
        refs = [SliceRef(index, entry.chain_versions[index])]
        router = self.router
        poll = PushSums(self.name, *self.me, step, 1, [], slices=refs, wait=MAX_ORDERING_DELAY)
        with contextlib.suppress(ParamserverError, TimeoutError):
            async with asyncio.timeout(MAX_ORDERING_DELAY):  # progress extends the shard's wait
                address = self._primary(index).address
                await router.pool.request(
                    address, poll, timeout=router.timeout, attempt=router.attempt
                )

    async def stage(
        self, index: int, step: int, body: Sequence[memoryview], replica: Member | None = None
    ) -> int:
        """Send the sums of a slice ahead of their push, to its primary or to another ``replica``.

        Returns:
            The token by which the push refers to the sums, or 0 if the replica does not have them.
        """
        router = self.router
        token = next(self._tokens)
        try:
            reply = await router.pool.request(
                (replica or self._primary(index)).address,
                StageSums(self.name, *self.me, step, index, token),
                body,
                timeout=router.timeout,
                attempt=router.attempt,
                on_progress=router.record_progress,
            )
        except ParamserverError as error:
            log.debug("cannot stage slice %s of step %s: %s", index, step, error)
            return 0
        return token if reply.stored else 0

    def use_compression(self, runner: CodecRunner = REFERENCE) -> None:
        """Set up the state for compressing pushes and pulls, if the table uses compression."""
        super().use_compression(runner)
        if self._spec.compression is not None:
            self._feedback = ErrorFeedback(SliceCodec(self._spec), runner)

    def encode(
        self, gradient: Floats, slices: Sequence[int] | None = None, *, feedback: bool = True
    ) -> Floats | EncodedGradient:
        """Compress slices of a gradient for one push, with error feedback.

        This method blocks. Any thread may call it, but only one at a time.

        Without compression, it returns ``gradient``, float32 [size]. `ErrorFeedback.encode`
        describes ``feedback``.

        Raises:
            NonFinite: The gradient contains NaN or infinity.
        """
        if self._feedback is None:
            return gradient
        return self._feedback.encode(gradient, slices, feedback=feedback)

    async def push_sums(
        self,
        sums: Sequence[PartialSum],
        *,
        step: int,
        microbatches: int,
        into: PulledTable | None,
        early: bool,
        learning_rate: float | None = None,
        overlapped: Overlapped | None = None,
    ) -> StepOutcome:
        """Push partial sums of a BSP step, and wait for the step as long as the primaries respond.

        The sums are resent to a new primary. Sums for a step that has already closed are treated as
        duplicates, and get the same reply. On a solver's table, the call returns once the step's summed
        gradient is committed.

        Args:
            sums: Disjoint subtrees; single microbatches if the table averages them. The caller has
                checked that they are finite. Their values must not be modified until the call returns.
                If the call fails, they must never be modified again, because a shard in this process
                keeps them without a copy.
            step: The step, counted from 0.
            microbatches: The number of microbatches in the step; the same in all its pushes.
            into: Receives the weights of ``step + 1`` if they are still retained, otherwise the
                newest; see `PulledTable.is_at_step`. A solver's table leaves it unchanged.
            early: True to return once every slice has applied the step, which a failover may undo.
                False to return once the step is committed.
            learning_rate: If given, it replaces the scheduled rate; the same in all the step's pushes.
            overlapped: Given if, and only if, `crosses_hosts` was True when the sums were computed.

        Returns:
            The outcome.

        Raises:
            StepNotOpen: A primary is at an earlier step, because a failover has undone a step.
            NonFinite: The step overflowed.
            Evicted: This worker was evicted from the run.
            RequestFailed: A primary did not respond within the timeout.
        """
        push = StepPush(
            self.router,
            self.me,
            sums,
            step=step,
            microbatches=microbatches,
            into=into,
            early=early,
            learning_rate=learning_rate,
            rows_checked=True,
            remote=None if overlapped is None else Remote(self._host, overlapped, self.stage),
        )
        return await push.send(bounded=False)
