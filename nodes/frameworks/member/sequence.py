"""The plan that a member has adopted, and the collectives that it makes under that plan."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

import numpy as np

from nodes.frameworks.member.background import BackgroundSum
from nodes.frameworks.member.collective import CollectiveCall, MemberCollective
from nodes.frameworks.member.interface import Contribute, StateKey, StateStore, Total
from nodes.frameworks.member.layout import deal, merged_shares, parts_of
from nodes.frameworks.member.main_role import MainRole
from nodes.frameworks.member.session import SchedulerSession
from nodes.frameworks.member.totals import buffer_size
from paramserver.base import Floats, PeerId, aligned
from paramserver.errors import UserError
from paramserver.scheduler.messages import MemberPlan, RoleNote
from paramserver.shard.reducer.messages import MAX_PARTS, FloatType
from paramserver_kernels.codec import CodecName

MAX_STREAMS = 4
"""The most streams of compressed gradients for which a worker keeps error feedback.

A GAN needs two.
"""


class CollectiveSequence:
    """Numbers a member's collectives, in which the members also agree on their next plan.

    Attributes:
        plan: The adopted plan.
        main_role: Tracks the code that only the main worker runs.
        is_admitting: True from a boundary that admits workers until the next collective.
        is_leaving: True if this worker will leave at its next boundary.
    """

    def __init__(self, session: SchedulerSession, store: StateStore) -> None:
        self._session = session
        self._store = store
        self.start_from(session.latest)
        self.is_admitting = False
        self.is_leaving = False
        self._count = 0  # the collectives under the adopted plan
        self._current: MemberCollective | None = None
        self._buffer = aligned(0)
        self._residuals: dict[tuple[str, tuple[int, ...]], Floats] = {}  # the last used is last
        self._last_label: tuple[str, str] | None = None  # of a collective with a stream, and that
        session.changes.subscribe(self._follow)

    def start_from(self, plan: MemberPlan) -> None:
        """Adopt a plan before the first collective."""
        self.plan = plan
        self._offered = plan  # the plan to adopt at the next boundary
        self.main_role = MainRole(self._session, plan)

    @property
    def merged(self) -> Sequence[int]:
        """The number of microbatches in each worker's share, if each share is sent as a single sum.

        `merged_shares` says when a run merges shares in this way. If it does not, the sequence is
        empty. Workers without microbatches are left out. A collective with ``len(merged)`` parts gives
        one part to each of the listed workers, in order.
        """
        return merged_shares(self.plan.shares, self.plan.hosts, self._session.spec.microbatches)

    def _shares(self, parts: int) -> Sequence[int]:
        """Return the proportions in which the members divide a collective with this many parts."""
        shares = self.plan.shares
        if parts == len(self.merged):
            return [min(share, 1) for share in shares]
        return shares

    def share(self, parts: int) -> Sequence[int]:
        """Return the indices of the parts that this worker would get in a collective of ``parts``.

        Call this before the collective begins, to prefetch the data of those microbatches.
        """
        rank = self.plan.members.index(self._session.me)
        live = self._session.live(self.plan)
        return parts_of(rank, deal(parts, self._shares(parts), self.plan.hosts), live)

    def agreed_plan(self) -> MemberPlan:
        """Return the newest plan that all live workers are known to have."""
        if len(self._session.live(self.plan)) == 1:
            return self._session.latest
        current = self._current
        if current is not None and current.offered.generation > self._offered.generation:
            return current.offered
        return self._offered

    def adopt(self) -> MemberPlan | None:
        """Adopt the plan that the workers have agreed on, and return it if it has new members."""
        session = self._session
        old = self.plan
        plan = self.agreed_plan()
        # After a collective, every newcomer has its state. Without one, the plan changes only if they
        # are all gone.
        if self._count or plan.generation != old.generation:
            self._store.release(StateKey("admission", old.generation))
        if plan.generation == old.generation:
            return None
        self.plan = plan
        self._offered = plan
        self._count = 0
        session.generation = plan.generation
        session.source = plan.source
        self.main_role.adopt(plan)
        session.report_soon()
        self.is_admitting = any(
            plan.members[rank] not in old.members for rank in session.live(plan)
        )
        return plan if self.is_admitting else None

    def begin(
        self,
        label: str,
        parts: int,
        sizes: Sequence[int],
        note: bytes = b"",
        stream: str = "",
        dtypes: Sequence[FloatType] = (),
        exact: int = 0,
        any_order: bool = False,
    ) -> MemberCollective:
        """Begin the next collective.

        Args:
            label: Says what the script is doing, such as "step 7 at train.py:31". It must be equal in
                all workers, as must ``parts`` and ``sizes``.
            parts: The number of parts; at least 1.
            sizes: The number of elements of each array, in about the order in which they are sent.
            note: This worker's entry in `Total.workers`.
            stream: If given, the arrays may be compressed, as the settings ask. The error is added
                to the next collective with this name and these sizes. Otherwise, the sums are exact.
            dtypes: The type of each array's total. By default, all are float32.
            exact: The number of arrays at the end that are never compressed.
            any_order: True if the total's last bits may depend on the workers. The parts of each host
                are then added first, and a sum of bfloat16 arrays leaves the host in 16 bits.
        """
        if not 0 < parts <= MAX_PARTS:
            raise UserError(f"{label}: the workers cannot share {parts:,} parts")
        dtypes = dtypes or ["float32" for _ in sizes]
        number, role = self._check_in()
        call = CollectiveCall(
            number, label, parts, tuple(sizes), tuple(dtypes), exact, any_order, note, role
        )
        return self._open(MemberCollective, call, self._shares(parts), stream)

    def start_sum(
        self, label: str, size: int, codec: CodecName | None, contribute: Contribute
    ) -> BackgroundSum:
        """Begin the next collective as a sum in the background; see `Group.start_sum`."""
        workers = len(self.plan.members)
        number, role = self._check_in()
        call = CollectiveCall(
            number, label, workers, (size,), ("float32",), 0, True, b"", role, codec
        )
        collective = self._open(BackgroundSum, call, [1] * workers, "")
        self._session.spawn(collective.run(contribute))
        return collective

    def _check_in(self) -> tuple[int, RoleNote]:
        """Count a new collective, and return its number and this worker's note about the main role."""
        # A newcomer knows only the plan under which it starts, so the count restarts with each plan.
        self._session.collective = (self.plan.generation << 32) + self._count
        self._count += 1
        self.is_admitting = False
        return self._session.collective, self.main_role.check_in(leaving=self.is_leaving)

    def _open[C: MemberCollective](
        self, kind: type[C], call: CollectiveCall, shares: Sequence[int], stream: str
    ) -> C:
        """Create the current collective, whose parts the workers divide in proportion to ``shares``."""
        session = self._session
        plan = self.plan
        previous = self._current
        if previous is not None and previous.offered.generation > self._offered.generation:
            self._offered = previous.offered
        size = 0 if call.codec else buffer_size(sum(call.sizes))
        if size > self._buffer.size:
            self._buffer = aligned(size)
        session.costs.payload += call.payload(self._session.spec, is_compressible=bool(stream))
        residual = self._residual(stream, call) if stream else None
        dealt = deal(call.parts, shares, plan.hosts)
        collective = kind(
            session, plan, call, self._buffer, dealt, previous, residual, self._receive_roles
        )
        self._current = collective
        return collective

    def _receive_roles(self, notes: Mapping[PeerId, RoleNote]) -> None:
        self.main_role.receive(notes, self.agreed_plan().main)

    def _residual(self, stream: str, call: CollectiveCall) -> Floats | None:
        """Return a stream's accumulated compression error, or None if nothing is compressed.

        A collective that repeats the last one starts afresh, because that one's gradient may be wrong.
        """
        residuals = self._residuals
        key = (stream, call.sizes)
        if (call.label, stream) == self._last_label:
            residuals.pop(key, None)
        self._last_label = call.label, stream
        if self._session.spec.compression is None or len(self._session.live(self.plan)) == 1:
            residuals.clear()
            return None
        if key in residuals:
            residuals[key] = residuals.pop(key)  # marks it as the most recently used
        else:
            residuals[key] = np.zeros(sum(call.sizes), np.float32)
        if len(residuals) > MAX_STREAMS:
            del residuals[next(iter(residuals))]
        return residuals[key]

    def _follow(self) -> None:
        """Tell the current collective that the plan or the cluster map may have changed."""
        if self._current is not None and self._session.error is None:
            self._current.follow()

    async def barrier(self, label: str, note: bytes = b"") -> Total:
        """Wait for all members in a collective without arrays, and exchange a ``note`` with them."""
        collective = self.begin(label, 1, (), note)
        while True:
            result = await collective.next()
            if isinstance(result, Total):
                return result
            collective.finish([b""], 0)
