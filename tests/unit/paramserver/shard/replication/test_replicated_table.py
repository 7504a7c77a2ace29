"""Slice replication: what the primary sends, and what a promoted backup has."""

from __future__ import annotations

import asyncio
from functools import partial

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId
from paramserver.cluster.map import ClusterMap, positions_of
from paramserver.config.spec.table import Optimizer
from paramserver.coordination.member_info import Member
from paramserver.errors import BadMessage, Evicted, Moved
from paramserver.rpc.wire.codec import MAX_MESSAGE_SIZE, pack
from paramserver.shard.dedup import MAX_WORKERS
from paramserver.shard.dense.steps import StepWork, unblocked_slices
from paramserver.shard.messages import SliceRef
from paramserver.shard.replication.batching import (
    MAX_ENTRIES,
    BuildBatchesWork,
    OutgoingBatch,
    build_batches,
)
from paramserver.shard.replication.messages import DedupEntry, EntryKind
from paramserver.shard.replication.replicated_table import ReplicatedTable
from paramserver.shard.slice import Slice
from paramserver.shard.table import ShardTable
from paramserver.shard.vectors.messages import CombineVectors, LinearCombination, Summand
from paramserver.shard.vectors.operations import ComputeWork
from tests.harness.shard import SIZE, A, FakeShard, running_applier

FIRST, SECOND = (Member(name=name, incarnation=1, address=f"{name}:1") for name in "ab")
PLAIN = Optimizer(name="momentum", momentum=0.5, learning_rate=1.0)


class Peer:
    """A replica of a table with three slices, backed by a `FakeShard`."""

    def __init__(self, member: Member, steps: int = 0) -> None:
        self.member = member
        self.shard = FakeShard(steps, PLAIN)
        self.table: ShardTable = self.shard.table
        self.replicas: ReplicatedTable | None = None

    def reconfigure(self, cluster_map: ClusterMap) -> None:
        entry = cluster_map.tables["t"]
        if self.replicas is None:
            self.replicas = ReplicatedTable("t", entry, lambda *_: None, lambda: 0.0)
            self.table.replication = self.replicas
        positions = positions_of(cluster_map, "t", self.member.id)
        if all(chain.members[0] != self.member for chain in cluster_map.chains_of("t")):
            self.replicas.reconfigure(positions, None)
            return
        for slice_ in self.shard.slices:  # the shard begins with empty slices
            if self.replicas.slices and self.replicas.slices[slice_.index].primary is None:
                self.table.remove_slice(slice_.index)
                self.table.add_slice(slice_.index, 7)
        self.replicas.reconfigure(positions, self.table)
        self.shard.slices = [*self.table.slices.values()]

    def pack(self) -> list[OutgoingBatch]:
        assert self.replicas is not None
        slices = [*self.replicas.slices.values()]
        if all(one.primary is None for one in slices):
            return build_batches(slices, 0.0)
        work = BuildBatchesWork(self.table, slices, lambda: 0.0)
        assert self.shard.run(work) == [None]
        return work.batches

    def receive(self, batches: list[OutgoingBatch]) -> None:
        assert self.replicas is not None
        body = np.concatenate([np.empty(0, np.float32), *(a for one in batches for a in one.body)])
        messages = [one.message for one in batches]
        for batch, payload in zip(
            messages, self.replicas.split_body(messages, [body]), strict=True
        ):
            assert self.replicas.receive(batch, *payload)()
        body.fill(np.nan)  # the receive buffer is reused


def chains(*members: Member) -> ClusterMap:
    """Return a map in which the first member is the primary of all slices."""
    cluster_map = ClusterMap().with_table(
        "t", FakeShard(0, PLAIN).table.spec, [members[0]], replicas=2
    )
    return cluster_map.with_chains(lambda chain: chain._replace(members=members))


def send(sender: Peer, receiver: Peer) -> list[OutgoingBatch]:
    batches = sender.pack()
    receiver.receive(batches)
    sent = [one._replace(body=[array.copy() for array in one.body]) for one in batches]
    for outgoing in batches:
        outgoing.complete(acked=True)
    return sent


def committed(slices: list[Slice]) -> Floats:
    return np.concatenate([one.committed.array for one in slices if one.committed is not None])


def test_promoted_backup_has_weights_state_and_dedup_log() -> None:
    first = Peer(FIRST)
    second = Peer(SECOND)
    both = chains(FIRST, SECOND)
    first.reconfigure(both)
    second.reconfigure(both)
    first.shard.finish(first.shard.push(A, 0, 1.0))
    assert (committed(first.shard.slices) == 0).all(), "the backup does not have the push yet"
    assert first.replicas is not None
    is_committed = first.replicas.commit_condition(first.shard.slices)
    assert not is_committed()
    send(first, second)
    assert is_committed()
    assert (committed(first.shard.slices) == -1).all()
    first.shard.finish(first.shard.push(A, 1, 1.0, acknowledged_below=1))
    send(first, second)

    second.reconfigure(both.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    assert (committed(second.shard.slices) == -2.5).all()
    assert all((slice_.state[0] == 1.5).all() for slice_ in second.shard.slices)
    assert second.shard.push(A, 1, 1.0, acknowledged_below=1).duplicates == 3
    second.shard.finish(second.shard.push(A, 2, 1.0, acknowledged_below=1))
    assert (committed(second.shard.slices) == -4.25).all()


def test_pending_pushes_share_a_batch_and_evictions_carry_no_weights() -> None:
    first = Peer(FIRST)
    second = Peer(SECOND)
    both = chains(FIRST, SECOND)
    first.reconfigure(both)
    second.reconfigure(both)
    for sequence in range(5):
        first.shard.finish(first.shard.push(A, sequence, 1.0))
    batches = send(first, second)
    assert [len(one.message.changes) for one in batches] == [5, 5, 5]
    assert sum(array.size for one in batches for array in one.body) == 2 * SIZE
    assert first.replicas is not None
    first.replicas.record(first.shard.slices, DedupEntry(*A, kind=EntryKind.EVICTED))
    assert all(not one.body for one in send(first, second))
    second.reconfigure(both.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    with pytest.raises(Evicted):
        second.shard.push(A, 5, 1.0)


def test_changes_that_fit_in_no_message_are_replaced_by_a_snapshot() -> None:
    """The snapshot of a slice with many rows can take long enough for that many pushes."""
    first = Peer(FIRST)
    second = Peer(SECOND)
    worker = PeerId("w" * 60, 1 << 60)
    joining = chains(FIRST).with_chains(lambda chain: chain._replace(joining=SECOND))
    first.reconfigure(joining)
    second.reconfigure(joining)
    snapshots = first.pack()
    slices = first.shard.slices
    assert first.replicas is not None
    first.shard.finish(first.shard.push(A, 0, 1.0))
    for sequence in range(15_000):
        first.replicas.record(slices[:1], DedupEntry(*worker, sequence, sequence))
    second.receive(snapshots)
    for outgoing in snapshots:
        outgoing.complete(acked=True)
    is_committed = first.replicas.confirm_condition(slices)
    while not is_committed():
        assert len(pack([one.message for one in send(first, second)])) < MAX_MESSAGE_SIZE
    second.reconfigure(joining.with_chains(lambda c: c._replace(members=(SECOND,), joining=None)))
    assert (committed(second.shard.slices) == -1).all()
    assert second.shard.push(A, 0, 1.0).duplicates == 3


def test_snapshot_includes_the_two_previous_steps() -> None:
    first = Peer(FIRST, steps=1)
    second = Peer(SECOND, steps=1)
    first.reconfigure(chains(FIRST))
    for step in range(3):
        first.shard.finish(first.shard.push_microbatch(step, 0, np.ones(SIZE, np.float32)))
    joining = chains(FIRST).with_chains(lambda chain: chain._replace(joining=SECOND))
    first.reconfigure(joining)
    second.reconfigure(joining)
    batches = send(first, second)
    assert [one.message.arrays for one in batches] == [4, 4, 4]
    assert first.replicas is not None
    assert all(one.replica.successor_caught_up for one in first.replicas.slices.values())
    joined = joining.with_chains(
        lambda chain: chain._replace(members=chain.all_members, joining=None)
    )
    second.reconfigure(joined)
    second.reconfigure(joined.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    for slice_ in second.shard.slices:
        assert [slice_.version(step, uncommitted=False).array[0] for step in (3, 2, 1)] == [
            -4.25,
            -2.5,
            -1.0,
        ]


@pytest.mark.parametrize("gap", [1, 2, 3, 4])
def test_backup_retains_two_steps_however_many_a_batch_spans(gap: int) -> None:
    first = Peer(FIRST, steps=1)
    second = Peer(SECOND, steps=1)
    joining = chains(FIRST).with_chains(lambda chain: chain._replace(joining=SECOND))
    first.reconfigure(joining)
    second.reconfigure(joining)
    snapshot = first.pack()  # commits do not wait for it
    for step in range(gap):
        first.shard.finish(first.shard.push_microbatch(step, 0, np.ones(SIZE, np.float32)))
    second.receive(snapshot)
    for outgoing in snapshot:
        outgoing.complete(acked=True)
    for step in range(gap, gap + 3):
        send(first, second)
        assert second.replicas is not None
        backup = second.replicas.slices[0].backup
        slice_ = first.shard.slices[0]
        expected = [
            slice_.version(old, uncommitted=False).array[0]
            for old in (step - 1, step - 2)
            if old >= 0
        ]
        assert [weights.array[0] for weights in backup.previous] == expected
        first.shard.finish(first.shard.push_microbatch(step, 0, np.ones(SIZE, np.float32)))


@pytest.mark.usefixtures("pooled")
def test_steady_state_reuses_three_weight_buffers_and_never_copies_the_state() -> None:
    first = Peer(FIRST, steps=1)
    second = Peer(SECOND, steps=1)
    both = chains(FIRST, SECOND)
    first.reconfigure(both)
    second.reconfigure(both)
    slice_ = first.shard.slices[-1]
    state = slice_.state
    buffers = []
    in_flight = first.pack()
    for step in range(8):
        first.shard.finish(first.shard.push_microbatch(step, 0, np.ones(SIZE, np.float32)))
        assert slice_.step == max(step, 1), "the previous step is not committed yet"
        for outgoing in in_flight:
            outgoing.complete(acked=True)
        table = first.table
        first.shard.finish(StepWork(table, unblocked_slices(table), first.shard.bodies))
        assert slice_.step == step + 1
        in_flight = first.pack()
        buffers.append(slice_.weights.array.ctypes.data)
    assert slice_.state is state
    assert len(set(buffers)) == 3


def test_new_primary_serves_once_a_batch_without_weights_is_committed() -> None:
    third = Member(name="c", incarnation=1, address="c:1")
    first = Peer(FIRST)
    second = Peer(SECOND)
    three = chains(FIRST, SECOND, third)
    first.reconfigure(three)
    second.reconfigure(three)
    assert first.replicas is not None
    assert second.replicas is not None
    first.shard.finish(first.shard.push(A, 0, 1.0))
    for entry in (None, DedupEntry(*A, kind=EntryKind.EVICTED)):
        if entry is not None:
            first.replicas.record(first.shard.slices, entry)
        batches = first.pack()
        for outgoing in batches:
            second.replicas.receive(outgoing.message, outgoing.body)
        for outgoing in (*second.pack(), *batches) if entry is None else ():
            outgoing.complete(acked=True)
    second.reconfigure(three.with_chains(lambda chain: chain._replace(members=(SECOND, third))))
    for outgoing in second.pack():
        assert not outgoing.body
        outgoing.complete(acked=True)
    assert all(slice_.is_committed for slice_ in second.shard.slices)


def test_snapshots_with_long_dedup_logs_are_split_into_several_messages() -> None:
    first = Peer(FIRST)
    second = Peer(SECOND)
    alone = chains(FIRST)
    first.reconfigure(alone)
    for number in range(MAX_WORKERS):
        first.shard.finish(first.shard.push(PeerId(f"program-{number}", 1), 0, 1.0, ticket=1))
    joining = alone.with_chains(lambda chain: chain._replace(joining=SECOND))
    first.reconfigure(joining)
    second.reconfigure(joining)
    sizes = []
    while batches := send(first, second):
        sizes.append(len(batches))
    assert sum(sizes) == len(first.shard.slices)
    assert max(sizes) * MAX_WORKERS <= MAX_ENTRIES
    joined = joining.with_chains(
        lambda chain: chain._replace(members=chain.all_members, joining=None)
    )
    second.reconfigure(joined)
    second.reconfigure(joined.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    assert (committed(second.shard.slices) == first.shard.weights()).all()


@pytest.mark.usefixtures("pooled")
def test_promoted_backup_does_not_write_to_shared_memory() -> None:
    first = Peer(FIRST, steps=1)
    second = Peer(SECOND, steps=1)
    both = chains(FIRST, SECOND)
    first.reconfigure(both)
    second.reconfigure(both)
    assert second.replicas is not None
    shared = list[Floats]()
    ones = np.ones(SIZE, np.float32)
    for step in range(2):
        first.shard.finish(first.shard.push_microbatch(step, 0, ones))
        for outgoing in first.pack():
            shared += (body := [array.copy() for array in outgoing.body])
            second.replicas.receive(outgoing.message, body, shared=True)
            outgoing.complete(acked=True)
    before = np.concatenate(shared)
    second.reconfigure(both.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    assert second.shard.slices[0].version(1, uncommitted=False).array is shared[0]
    for step in range(2, 8):
        second.shard.finish(second.shard.push_microbatch(step, 0, ones))
    assert second.table.step == 8
    assert np.array_equal(np.concatenate(shared), before)


def test_readers_do_not_see_uncommitted_steps() -> None:
    first = Peer(FIRST, steps=1)
    both = chains(FIRST, SECOND)
    first.reconfigure(both)
    before = committed(first.shard.slices).copy()
    for step in range(2):  # the second one has to wait
        first.shard.finish(first.shard.push_microbatch(step, 0, np.ones(SIZE, np.float32)))
        assert all(slice_.version(1, uncommitted=False).step == 0 for slice_ in first.shard.slices)
        assert (committed(first.shard.slices) == before).all()


def test_deposed_primary_raises_moved_and_wrong_body_size_is_rejected() -> None:
    first = Peer(FIRST)
    second = Peer(SECOND)
    both = chains(FIRST, SECOND)
    first.reconfigure(both)
    second.reconfigure(both)
    first.shard.finish(first.shard.push(A, 0, 1.0))
    assert first.replicas is not None
    assert second.replicas is not None
    is_committed = first.replicas.commit_condition(first.shard.slices)
    batches = [one.message for one in first.pack()]
    with pytest.raises(BadMessage, match="the body has 5 more elements"):
        second.replicas.split_body(batches, [np.zeros(5, np.float32)])
    first.reconfigure(both.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    with pytest.raises(Moved, match="is no longer the primary"):
        is_committed()


def test_peer_outside_all_chains_has_no_position() -> None:
    assert positions_of(chains(FIRST), "t", PeerId("c", 1)) == {}


def compute(
    peer: Peer, request: int, *combinations: tuple[int, dict[int, float]], drop: int = 0
) -> None:
    """Create solver vectors on a primary, and optionally drop one."""
    message = CombineVectors(
        table="t",
        owner=1,
        request=request,
        slices=[SliceRef(slice_.index, 7) for slice_ in peer.shard.slices],
        drop=[drop] if drop else [],
        put=None,
        combinations=[
            LinearCombination(number, [Summand(c, of, None) for of, c in summands.items()])
            for number, summands in combinations
        ],
        dots=[],
        get=None,
    )
    work = ComputeWork(peer.table, peer.shard.slices, message, np.empty(0, np.float32))
    assert peer.shard.run(work) == [None]


def test_vectors_are_sent_once_and_survive_failover() -> None:
    first = Peer(FIRST)
    second = Peer(SECOND)
    both = chains(FIRST, SECOND)
    first.reconfigure(both)
    second.reconfigure(both)
    first.shard.finish(first.shard.push(A, 0, -2.0))
    compute(first, 1, (5, {0: 1.0}), (2, {5: 2.0}))
    batches = send(first, second)  # the first batch has weights too
    assert [len(one.body) for one in batches] == [4, 4, 4]
    compute(first, 2, (3, {2: 1.5}), drop=5)
    assert [len(one.body) for one in send(first, second)] == [1, 1, 1]
    compute(first, 3, (0, {3: 1.0}))
    assert [len(one.body) for one in send(first, second)] == [2, 2, 2], (
        "the weights and their state"
    )

    second.reconfigure(both.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    assert (committed(second.shard.slices) == 6).all()
    assert all(
        (slice_.vectors[3] == 6).all() and 5 not in slice_.vectors for slice_ in second.shard.slices
    )
    compute(second, 3, (0, {3: 7.0}))  # a retry, which changes nothing
    compute(second, 4, (4, {2: 1.0, 3: 1.0}))
    assert (committed(second.shard.slices) == 6).all()
    assert all((slice_.vectors[4] == 10).all() for slice_ in second.shard.slices)


@pytest.mark.parametrize(
    ("queued", "order"),
    [
        ((1, 2, 1), [0, "batch", 1, 2]),  # never the push that has begun
        ((1, 0, 2), [0, 1, "batch", 2]),
        ((1, 2, 0), [0, 1, 2, "batch"]),
    ],
)
async def test_batch_overtakes_only_waiting_pushes_to_other_slices(
    queued: tuple[int, ...], order: list[object]
) -> None:
    first = Peer(FIRST)
    both = chains(FIRST, SECOND)
    first.reconfigure(both)
    assert first.replicas is not None
    shard = first.shard
    ended = list[object]()
    shard.finish(shard.push(A, 0, 1.0, slices=shard.slices[:1]))
    work = BuildBatchesWork(first.table, [first.replicas.slices[0]], lambda: 0.0)
    async with running_applier() as applier:  # it has no kernels yet, so nothing runs inline
        done = [
            applier.submit(
                shard.push(A, 1 + number, 1.0, slices=[shard.slices[index]]),
                partial(ended.append, number),
            )
            for number, index in enumerate(queued)
        ]
        await asyncio.gather(*done, applier.submit(work, partial(ended.append, "batch")))
    assert ended == order
    assert [batch.message.n for batch in work.batches] == [1 + queued.count(0)]
