"""Invariants that a simulated cluster must satisfy under any fault."""

from __future__ import annotations

import math

import numpy as np

from paramserver.base.arrays import Floats
from paramserver.base.timing import LONG_POLL_FRACTION
from paramserver.cluster.messages import GetMap, GetMapReply
from paramserver.config.spec.run import TableRunSpec
from paramserver.config.spec.table import RUN_TABLE_SUFFIX
from paramserver.coordination.store.messages import Transact, TransactReply
from paramserver.scheduler.messages import PullPermit, RequestPull
from paramserver.shard.messages import Pull, PullReply, PushSums, PushSumsReply
from paramserver.shard.replication.messages import ReplicateSlices
from paramserver.shard.table import ShardTable
from tests.harness.simulation import rows
from tests.harness.simulation.arithmetic import counts, row_history
from tests.harness.simulation.bursts import BURST_ENDS
from tests.harness.simulation.cluster import Cluster
from tests.harness.simulation.loop import InvariantViolation, Process
from tests.harness.simulation.training import RunOutcome

REPAIR_TIMEOUT = 2.0
"""Seconds for which the scheduler's chain may lack a replica without a replacement joining."""
REPAIR_CHECK_INTERVAL = 0.25


class InvariantChecker:
    """Inspects every reply as it is sent, and aborts the simulation on a violation.

    Args:
        cluster: The simulated cluster.
        spec: The run whose slices and permits are checked.
        expects_repair: True if the faults leave enough time to replace each lost replica.
    """

    def __init__(self, cluster: Cluster, spec: TableRunSpec, *, expects_repair: bool) -> None:
        self._cluster = cluster
        self._spec = spec
        self._versions: dict[tuple[int, int], tuple[int, int]] = {}
        self._versions_at: dict[int, dict[tuple[int, int], tuple[int, int]]] = {}  # by id of a pull
        self._violations = cluster.fabric.loop.violations
        self._next_repair_check = 0.0 if expects_repair else math.inf
        self._repair_deadline = math.inf
        self._pushed_step = 0
        cluster.fabric.request_hooks.append(self._on_request)

    def __repr__(self) -> str:
        return f"<InvariantChecker over {len(self._versions)} slices>"

    def _on_request(self, request: object) -> None:
        if isinstance(request, PushSums) and request.table == self._spec.table_name:
            self._pushed_step = max(self._pushed_step, request.step)
            self._check_early_reply(request)
        elif isinstance(request, Pull) and request.step is None:
            self._versions_at[id(request)] = dict(self._versions)
        elif isinstance(request, ReplicateSlices) and any(
            batch.prev_index is None for batch in request.batches
        ):
            for peer in filter(None, (member.peer for member in self._cluster.members)):
                if (table := peer.store.tables.get(self._spec.table_name)) is not None:
                    self._note_local_pushes(table)

    def _note_local_pushes(self, table: ShardTable) -> None:
        """Account for a worker's pushes to its own peer, which bypass the simulated network."""
        for slice_ in table.slices.values():
            pushed = slice_.step if slice_.sums.received else slice_.step - 1
            self._pushed_step = max(self._pushed_step, pushed)

    def on_reply(self, client: Process, process: Process, request: object, reply: object) -> None:
        """Check a reply from ``process`` to ``client``."""
        if self._is_for_another_run(request):
            return
        if isinstance(reply, PullReply) and isinstance(request, Pull) and reply.ready:
            self._check_versions(process, request, reply)
        elif isinstance(reply, PushSumsReply) and isinstance(request, PushSums) and reply.closed:
            self._check_recomputable(process, request)
        elif isinstance(reply, PullPermit) and isinstance(request, RequestPull) and reply.ready:
            if reply.min_step < request.step - self._spec.staleness:
                self._violations.append(
                    f"{request.worker} may pull step {request.step}; the slowest is at {reply.min_step}"
                )
        elif isinstance(reply, TransactReply) and isinstance(request, Transact):
            self._check_fencing(client, request)
        if (now := self._cluster.fabric.loop.time()) >= self._next_repair_check:
            self._next_repair_check = now + REPAIR_CHECK_INTERVAL
            self._check_scheduler_repair(now)

    def _is_for_another_run(self, request: object) -> bool:
        if isinstance(request, Pull | PushSums):
            return (
                request.table.endswith(RUN_TABLE_SUFFIX) and request.table != self._spec.table_name
            )
        return isinstance(request, RequestPull) and request.run != self._spec.name

    def _check_scheduler_repair(self, now: float) -> None:
        """Check that the scheduler's chain regains lost replicas, as the table's chains do."""
        peers = [m.peer for m in self._cluster.members if m.peer is not None and not m.down]
        alive = {peer.me for peer in peers}
        maps = (peer.view.map for peer in peers)
        newest = max(maps, key=lambda cluster_map: cluster_map.revision, default=None)
        chains = (
            newest.chains_of_run(self._spec.name)
            if newest and self._spec.name in newest.runs and newest.runs[self._spec.name].chain
            else []
        )
        replicas = [sum(member.id in alive for member in chain.members) for chain in chains[1:]]
        if not replicas or chains[0].joining or len(chains[0].members) >= min(replicas):
            self._repair_deadline = math.inf
        elif now > self._repair_deadline:
            self._violations.append("the scheduler's chain lacks a replica, and none is joining")
        else:
            self._repair_deadline = min(self._repair_deadline, now + REPAIR_TIMEOUT)

    def _check_versions(self, process: Process, request: Pull, reply: PullReply) -> None:
        """Check the slice versions in a pull reply.

        In BSP, a slice has one update per step and has reached the requested step. Otherwise its
        update count is no lower than in any reply from before the request arrived, except on a deposed
        primary, which may serve stale data. Replies to concurrent pulls may overtake each other,
        because a compressed reply takes time to encode.
        """
        peer = self._cluster.member(process.name).peer
        assert peer is not None
        attempt = peer.store.table(request.table).attempt
        earlier = self._versions_at.pop(id(request), self._versions)
        for (index, _), (chain_version, n, step) in zip(
            request.slices, reply.versions, strict=True
        ):
            if request.step is not None:
                if n != step or step < request.step:
                    self._violations.append(
                        f"slice {index} for step {request.step} is at step {step}, update {n}"
                    )
                continue
            latest, before = earlier.get((attempt, index), (chain_version, 0))
            if chain_version >= latest and n < before:
                self._violations.append(f"slice {index} went back from update {before} to {n}")
            newest = self._versions.get((attempt, index), (chain_version, n))
            self._versions[attempt, index] = max(newest, (chain_version, n))

    def _check_recomputable(self, process: Process, request: PushSums) -> None:
        """Check that a slice is at most one step ahead of its backups, and retains enough weights.

        A failover may send the workers back to the step before the latest one that they have pushed.
        """
        peer = self._cluster.member(process.name).peer
        table = peer.store.tables.get(request.table) if peer is not None else None
        if table is None or table.replication is None or not table.replication.has_backups:
            return
        self._note_local_pushes(table)
        for slice_ in (table.slices[index] for index, _ in request.slices):
            if slice_.committed is not None and slice_.step > slice_.committed.step + 1:
                self._violations.append(f"{slice_} is two steps ahead of its backups")
            oldest = slice_.step - len(slice_.previous)
            if (table.name, oldest) in BURST_ENDS:
                continue  # no replica of any slice is at an earlier step
            if table.attempt == 1 and oldest > max(self._pushed_step - 1, 0):
                self._violations.append(f"{slice_} has no weights before step {oldest}")

    def _check_early_reply(self, request: PushSums) -> None:
        """Check that the run's last step gets no early reply: no later push could find it undone."""
        spec = self._spec
        steps = spec.epochs * math.ceil(spec.examples / spec.batch_size)
        if request.early and request.step + 1 >= steps:
            self._violations.append(
                f"a push of the last step, {request.step}, asks for an early reply"
            )

    def _check_fencing(self, client: Process, request: Transact) -> None:
        """Check that only the leader, the oldest election candidate, writes the cluster map."""
        if self._cluster.writes_map(request):
            leader = self._cluster.leader()
            if leader is None or request.caller.session != leader[1]:
                self._violations.append(
                    f"{client.name} wrote the cluster map without being the leader"
                )


class MapPollChecker:
    """Checks that a peer answers a long poll for the cluster map as soon as it has a newer map.

    Every wait has a timeout, so a missed wakeup only delays the cluster. It shows as a poll that
    returns a newer map at the very instant of its timeout, which random latencies otherwise rule out.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._loop = cluster.fabric.loop
        self._max_wait = LONG_POLL_FRACTION * cluster.config.cluster.timeout
        self._deadlines: dict[int, float] = {}  # by the identity of the request
        cluster.fabric.request_hooks.append(self._on_request)

    def _on_request(self, request: object) -> None:
        if isinstance(request, GetMap) and request.wait:
            self._deadlines[id(request)] = self._loop.time() + min(request.wait, self._max_wait)

    def on_reply(self, client: Process, process: Process, request: object, reply: object) -> None:
        """Check a reply from ``process`` to ``client``."""
        if isinstance(reply, GetMapReply):
            deadline = self._deadlines.pop(id(request), None)
            if reply.document is not None and self._loop.time() == deadline:
                self._loop.violations.append(
                    f"{process.name} held back a newer cluster map until the poll timed out"
                )


def check_final_state(
    outcome: RunOutcome, *, fault_free: bool, applied: Floats | None = None
) -> None:
    """Check a run's final state and weights; ``fault_free`` means that no report can be lost.

    ``applied`` is how often each example was applied, if the learning rate was not always 1.

    Raises:
        Broken: An example was lost, or applied more often than the run reports.
    """
    spec = outcome.spec
    state = outcome.state
    applied = counts(spec, outcome.weights) if applied is None else applied
    expected = spec.examples * spec.epochs
    if state["status"] != "done" or state["epochs"] != spec.epochs:
        raise InvariantViolation(
            f"the run is {state['status']} after {state['epochs']} epochs: {state['error']}"
        )
    if (applied != applied.round()).any() or applied.min() < spec.epochs:
        raise InvariantViolation(f"examples were lost: the minimum count is {applied.min():g}")
    _check_rows(outcome, applied)
    surplus = int((applied - spec.epochs).sum(axis=1).max())
    if spec.table.consistency == "bsp":
        if surplus:
            raise InvariantViolation(f"{surplus} examples were counted twice in BSP")
        if state["loss"] not in (None, 1.0):
            raise InvariantViolation(f"the mean loss is {state['loss']}, not 1")
        if state["examples"] > expected or (fault_free and state["examples"] != expected):
            raise InvariantViolation(f"{state['examples']} examples were reported, not {expected}")
        return
    if spec.table.consistency == "ssp" and state["staleness"]["max_lead"] > spec.staleness:
        raise InvariantViolation(
            f"a worker was {state['staleness']['max_lead']} steps ahead, not {spec.staleness}"
        )
    if state["examples"] != expected:
        raise InvariantViolation(f"{state['examples']} examples were reported, not {expected}")
    if surplus > state["repeated_examples"] and (spec.attempt == 1 or spec.has_async_deltas):
        raise InvariantViolation(
            f"{surplus} examples were counted twice, not {state['repeated_examples']}"
        )


def _check_rows(outcome: RunOutcome, applied: Floats) -> None:
    """Check the rows in the model file; ``applied`` is how often each element's example was."""
    spec = outcome.spec
    numbers = np.arange(rows.VOCABULARY)
    if outcome.rows.keys() != spec.table.rows.keys():
        raise InvariantViolation(f"the model has the sparse tables {[*outcome.rows]}")
    for name, (count, found) in outcome.rows.items():
        if spec.table.consistency == "bsp":
            *steps, last = row_history(spec, name)
            rows.check_version(name, len(steps), numbers, found, last.read(numbers, training=False))
            expected = last.stored.sum()
        else:
            repeated = outcome.state["repeated_examples"] if spec.attempt == 1 else math.inf
            rows.Counter(spec, name).check_result(found, applied, repeated)
            expected = found.any(axis=1).sum()
        if count != expected:
            raise InvariantViolation(f"the model has {count} rows of {name}, not {expected}")
