"""Copies of a slice: what travels from its primary, and what a backup makes of it."""

from __future__ import annotations

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId
from paramserver.cluster.chain import Position, ReplicaRole
from paramserver.cluster.map import ClusterMap, Member
from paramserver.cluster.positions import positions_of
from paramserver.errors import BadMessage, Evicted, Moved
from paramserver.replication.batching import (
    MAX_ENTRIES,
    BuildBatchesWork,
    OutgoingBatch,
    build_backup_batches,
)
from paramserver.replication.replicated_table import ReplicatedTable
from paramserver.replication.slice_replica import SliceReplica
from paramserver.shard.dedup import MAX_WORKERS, DedupLog
from paramserver.shard.memory import BufferPool
from paramserver.shard.slice import MicrobatchSum, Slice
from paramserver.shard.table import ShardTable
from paramserver.shard.vector_ops import ComputeWork
from paramserver.spec.table import Optimizer
from paramserver.wire.messages.replication import EVICTED, DedupEntry, SliceBatch
from paramserver.wire.messages.shard import SliceRef
from paramserver.wire.messages.vectors import Compute, LinearCombination, Term
from tests.harness.shard import SIZE, A, FakeShard

FIRST, SECOND = (Member(name=name, incarnation=1, address=f"{name}:1") for name in "ab")
PLAIN = Optimizer(name="momentum", momentum=0.5, learning_rate=1.0)


class Peer:
    """One member of the chains of a table with three slices, which has its shard in a bench."""

    def __init__(self, member: Member, steps: int = 0) -> None:
        self.member = member
        self.bench = FakeShard(steps, PLAIN)
        self.table: ShardTable = self.bench.table
        self.copies: ReplicatedTable | None = None

    def reconfigure(self, cluster_map: ClusterMap) -> None:
        entry = cluster_map.tables["t"]
        if self.copies is None:
            self.copies = ReplicatedTable("t", entry, lambda *_: None, lambda: 0.0)
            self.table.replication = self.copies
        positions = positions_of(cluster_map, "t", self.member.id)
        if all(chain.members[0] != self.member for chain in cluster_map.chains_of("t")):
            self.copies.reconfigure(positions, None)
            return
        for slice_ in self.bench.slices:  # the shard begins with empty slices
            if self.copies.slices and self.copies.slices[slice_.index].primary is None:
                self.table.remove_slice(slice_.index)
                self.table.add_slice(slice_.index, 7)
        self.copies.reconfigure(positions, self.table)
        self.bench.slices = [*self.table.slices.values()]

    def pack(self) -> list[OutgoingBatch]:
        assert self.copies is not None
        slices = self.copies.slices.values()
        if all(one.primary is None for one in slices):
            return build_backup_batches(slices, 0.0)
        work = BuildBatchesWork(self.table, slices, lambda: 0.0)
        assert self.bench.run(work) == [None]
        return work.batches

    def receive(self, batches: list[OutgoingBatch]) -> None:
        assert self.copies is not None
        body = np.concatenate([np.empty(0, np.float32), *(a for one in batches for a in one.body)])
        messages = [one.message for one in batches]
        for batch, arrays in zip(messages, self.copies.split_body(messages, body), strict=True):
            assert self.copies.receive(batch, arrays)()
        body.fill(np.nan)  # the memory of the request is used again


def chains(*members: Member) -> ClusterMap:
    """Return a map in which the first member serves all slices."""
    cluster_map = ClusterMap().with_table(
        "t", FakeShard(0, PLAIN).table.spec, [members[0]], replicas=2
    )
    return cluster_map.with_chains(lambda chain: chain._replace(members=members))


def send(sender: Peer, receiver: Peer) -> list[OutgoingBatch]:
    batches = sender.pack()
    receiver.receive(batches)
    for outgoing in batches:
        outgoing.complete(acked=True)
    return batches


def committed(slices: list[Slice]) -> Floats:
    return np.concatenate([one.committed.array for one in slices if one.committed is not None])


def test_a_backup_that_takes_over_has_weights_state_and_ledger() -> None:
    first, second, both = Peer(FIRST), Peer(SECOND), chains(FIRST, SECOND)
    first.reconfigure(both)
    second.reconfigure(both)
    first.bench.finish(first.bench.push(A, 0, 1.0))
    assert (committed(first.bench.slices) == 0).all(), "the backup does not hold the push yet"
    assert first.copies is not None
    is_committed = first.copies.commit_condition(first.bench.slices)
    assert not is_committed()
    send(first, second)
    assert is_committed()
    assert (committed(first.bench.slices) == -1).all()
    first.bench.finish(first.bench.push(A, 1, 1.0, acknowledged_below=1))
    send(first, second)

    second.reconfigure(both.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    assert (committed(second.bench.slices) == -2.5).all()
    assert all((slice_.state[0] == 1.5).all() for slice_ in second.bench.slices)
    assert second.bench.push(A, 1, 1.0, acknowledged_below=1).duplicates == 3
    second.bench.finish(second.bench.push(A, 2, 1.0, acknowledged_below=1))
    assert (committed(second.bench.slices) == -4.25).all()


def test_pushes_that_wait_travel_as_one_batch_and_an_eviction_without_weights() -> None:
    first, second, both = Peer(FIRST), Peer(SECOND), chains(FIRST, SECOND)
    first.reconfigure(both)
    second.reconfigure(both)
    for sequence in range(5):
        first.bench.finish(first.bench.push(A, sequence, 1.0))
    batches = send(first, second)
    assert [len(one.message.changes) for one in batches] == [5, 5, 5]
    assert sum(array.size for one in batches for array in one.body) == 2 * SIZE
    assert first.copies is not None
    first.copies.record(first.bench.slices, DedupEntry(*A, EVICTED, 0))
    assert all(not one.body for one in send(first, second))
    second.reconfigure(both.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    with pytest.raises(Evicted):
        second.bench.push(A, 5, 1.0)


def test_a_newcomer_gets_an_image_with_the_weights_of_the_step_before() -> None:
    first, second = Peer(FIRST, steps=1), Peer(SECOND, steps=1)
    first.reconfigure(chains(FIRST))
    for step in range(2):
        first.bench.finish(first.bench.push_microbatch(step, 0, np.ones(SIZE, np.float32)))
    joining = chains(FIRST).with_chains(lambda chain: chain._replace(joining=SECOND))
    first.reconfigure(joining)
    second.reconfigure(joining)
    batches = send(first, second)
    assert [one.message.arrays for one in batches] == [3, 3, 3]
    assert first.copies is not None
    assert all(one.replica.successor_caught_up for one in first.copies.slices.values())
    joined = joining.with_chains(
        lambda chain: chain._replace(members=chain.all_members, joining=None)
    )
    second.reconfigure(joined)
    second.reconfigure(joined.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    for slice_ in second.bench.slices:
        assert (slice_.step, slice_.pin(2).array[0], slice_.pin(1).array[0]) == (2, -2.5, -1.0)


def test_images_with_long_ledgers_travel_in_several_messages() -> None:
    first, second, alone = Peer(FIRST), Peer(SECOND), chains(FIRST)
    first.reconfigure(alone)
    for number in range(MAX_WORKERS):
        first.bench.finish(first.bench.push(PeerId(f"program-{number}", 1), 0, 1.0))
    joining = alone.with_chains(lambda chain: chain._replace(joining=SECOND))
    first.reconfigure(joining)
    second.reconfigure(joining)
    sizes = []
    while batches := send(first, second):
        sizes.append(len(batches))
    assert sum(sizes) == len(first.bench.slices)
    assert max(sizes) * MAX_WORKERS <= MAX_ENTRIES
    joined = joining.with_chains(
        lambda chain: chain._replace(members=chain.all_members, joining=None)
    )
    second.reconfigure(joined)
    second.reconfigure(joined.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    assert (committed(second.bench.slices) == first.bench.weights()).all()


def test_a_backup_that_takes_over_writes_to_no_memory_that_may_be_on_its_way() -> None:
    one = SliceReplica(0, Position(1, ReplicaRole.BACKUP))
    sent = [np.full(8, step, np.float32) for step in (1, 2)]
    for step, weights in enumerate(sent, 1):
        batch = SliceBatch(0, 1, step - 1, step, [None], [], 1, step, step, None)
        one.backup.apply(batch, [None], [weights], 0, shared=step == 1)
    pool = BufferPool()
    pool.capacity = 4
    slice_ = Slice("t/0", 0, 8, 1, pool, MicrobatchSum(8, 1, weighted=False))
    one.promote(slice_, DedupLog())
    one.commit()
    assert slice_.pin(1).array is sent[0]
    for weights in range(3, 6):
        slice_.publish(np.full(8, weights, np.float32), bounded=True)
        one.commit()
        slice_.free_previous()
    used = pool.acquire([8] * len(pool))
    assert used
    assert not any(np.shares_memory(mine, theirs) for mine in used for theirs in sent)


def test_what_is_shown_stays_though_steps_close_before_others_have_them() -> None:
    first, both = Peer(FIRST, steps=1), chains(FIRST, SECOND)
    first.reconfigure(both)
    before = committed(first.bench.slices).copy()
    for step in range(3):
        first.bench.finish(first.bench.push_microbatch(step, 0, np.ones(SIZE, np.float32)))
        assert (committed(first.bench.slices) == before).all()


def test_a_deposed_primary_answers_no_more_and_bodies_of_a_wrong_size_are_refused() -> None:
    first, second, both = Peer(FIRST), Peer(SECOND), chains(FIRST, SECOND)
    first.reconfigure(both)
    second.reconfigure(both)
    first.bench.finish(first.bench.push(A, 0, 1.0))
    assert first.copies is not None
    assert second.copies is not None
    is_committed = first.copies.commit_condition(first.bench.slices)
    batches = [one.message for one in first.pack()]
    with pytest.raises(BadMessage, match="the body has 5 numbers"):
        second.copies.split_body(batches, np.zeros(5, np.float32))
    first.reconfigure(both.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    with pytest.raises(Moved, match="is served by another peer now"):
        is_committed()


def test_a_peer_that_is_in_no_chain_has_no_position() -> None:
    assert positions_of(chains(FIRST), "t", PeerId("c", 1)) == {}


def compute(
    peer: Peer, request: int, *combinations: tuple[int, dict[int, float]], drop: int = 0
) -> None:
    """Make vectors beside the weights of a primary, and drop one."""
    message = Compute(
        table="t",
        owner=1,
        request=request,
        slices=[SliceRef(slice_.index, 7) for slice_ in peer.bench.slices],
        drop=[drop] if drop else [],
        put=None,
        combinations=[
            LinearCombination(number, [Term(c, of, None) for of, c in terms.items()])
            for number, terms in combinations
        ],
        dots=[],
        get=None,
    )
    work = ComputeWork(peer.table, peer.bench.slices, message, np.empty(0, np.float32))
    assert peer.bench.run(work) == [None]


def test_a_backup_that_takes_over_has_the_vectors_and_each_travels_once() -> None:
    first, second, both = Peer(FIRST), Peer(SECOND), chains(FIRST, SECOND)
    first.reconfigure(both)
    second.reconfigure(both)
    first.bench.finish(first.bench.push(A, 0, -2.0))
    compute(first, 1, (5, {0: 1.0}), (2, {5: 2.0}))
    batches = send(first, second)  # the first batch is an image
    assert [len(one.body) for one in batches] == [4, 4, 4]
    compute(first, 2, (3, {2: 1.5}), drop=5)
    assert [len(one.body) for one in send(first, second)] == [1, 1, 1]
    compute(first, 3, (0, {3: 1.0}))
    assert [len(one.body) for one in send(first, second)] == [2, 2, 2], (
        "the weights and their state"
    )

    second.reconfigure(both.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    assert (committed(second.bench.slices) == 6).all()
    assert all(
        (slice_.vectors[3] == 6).all() and 5 not in slice_.vectors for slice_ in second.bench.slices
    )
    compute(second, 3, (0, {3: 7.0}))  # a repeat, which changes nothing
    compute(second, 4, (4, {2: 1.0, 3: 1.0}))
    assert (committed(second.bench.slices) == 6).all()
    assert all((slice_.vectors[4] == 10).all() for slice_ in second.bench.slices)
