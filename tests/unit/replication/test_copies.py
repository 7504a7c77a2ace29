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
from paramserver.replication.chained_slice import ChainedSlice
from paramserver.replication.copies import TableCopies
from paramserver.replication.packing import MAX_ENTRIES, OutgoingBatch, PackWork, pack_backups
from paramserver.shard.computing import ComputeWork
from paramserver.shard.ledger import MAX_WORKERS, Ledger
from paramserver.shard.memory import BufferPool
from paramserver.shard.slice import MicrobatchSum, Slice
from paramserver.shard.table import ShardTable
from paramserver.spec.table import Optimizer
from paramserver.wire.messages.replication import EVICTED, LedgerEntry, SliceBatch
from paramserver.wire.messages.shard import SliceRef
from paramserver.wire.messages.vectors import Compute, Made, Term
from tests.harness.shard import SIZE, A, Bench

FIRST, SECOND = (Member(name=name, incarnation=1, address=f"{name}:1") for name in "ab")
PLAIN = Optimizer(name="momentum", momentum=0.5, learning_rate=1.0)


class Peer:
    """One member of the chains of a table with three slices, which has its shard in a bench."""

    def __init__(self, member: Member, steps: int = 0) -> None:
        self.member = member
        self.bench = Bench(steps, PLAIN)
        self.table: ShardTable = self.bench.table
        self.copies: TableCopies | None = None

    def follow(self, placed: ClusterMap) -> None:
        entry = placed.tables["t"]
        if self.copies is None:
            self.copies = TableCopies("t", entry, lambda *_: None, lambda: 0.0)
            self.table.chains = self.copies
        positions = positions_of(placed, "t", self.member.id)
        if all(chain.members[0] != self.member for chain in placed.chains_of("t")):
            self.copies.follow(positions, None)
            return
        for held in self.bench.slices:  # the shard begins with empty slices
            if self.copies.slices and self.copies.slices[held.index].served is None:
                self.table.let_go(held.index)
                self.table.hold(held.index, 7)
        self.copies.follow(positions, self.table)
        self.bench.slices = [*self.table.slices.values()]

    def pack(self) -> list[OutgoingBatch]:
        assert self.copies is not None
        slices = self.copies.slices.values()
        if all(one.served is None for one in slices):
            return pack_backups(slices, 0.0)
        work = PackWork(self.table, slices, lambda: 0.0)
        assert self.bench.run(work) == [None]
        return work.parcels

    def take(self, parcels: list[OutgoingBatch]) -> None:
        assert self.copies is not None
        body = np.concatenate([np.empty(0, np.float32), *(a for one in parcels for a in one.body)])
        batches = [one.message for one in parcels]
        for batch, arrays in zip(batches, self.copies.arrays_of(batches, body), strict=True):
            assert self.copies.take(batch, arrays)()
        body.fill(np.nan)  # the memory of the request is used again


def chains(*members: Member) -> ClusterMap:
    """Return a map in which the first member serves all slices."""
    placed = ClusterMap().with_table("t", Bench(0, PLAIN).table.spec, [members[0]], replicas=2)
    return placed.with_chains(lambda chain: chain._replace(members=members))


def send(sender: Peer, receiver: Peer) -> list[OutgoingBatch]:
    parcels = sender.pack()
    receiver.take(parcels)
    for parcel in parcels:
        parcel.end(answered=True)
    return parcels


def shown(slices: list[Slice]) -> Floats:
    return np.concatenate([one.shown.array for one in slices if one.shown is not None])


def test_a_backup_that_takes_over_has_weights_state_and_ledger() -> None:
    first, second, both = Peer(FIRST), Peer(SECOND), chains(FIRST, SECOND)
    first.follow(both)
    second.follow(both)
    first.bench.finish(first.bench.push(A, 0, 1.0))
    assert (shown(first.bench.slices) == 0).all(), "the backup does not hold the push yet"
    assert first.copies is not None
    settled = first.copies.settled(first.bench.slices)
    assert not settled()
    send(first, second)
    assert settled()
    assert (shown(first.bench.slices) == -1).all()
    first.bench.finish(first.bench.push(A, 1, 1.0, acknowledged_below=1))
    send(first, second)

    second.follow(both.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    assert (shown(second.bench.slices) == -2.5).all()
    assert all((held.state[0] == 1.5).all() for held in second.bench.slices)
    assert second.bench.push(A, 1, 1.0, acknowledged_below=1).repeats == 3
    second.bench.finish(second.bench.push(A, 2, 1.0, acknowledged_below=1))
    assert (shown(second.bench.slices) == -4.25).all()


def test_pushes_that_wait_travel_as_one_batch_and_an_eviction_without_weights() -> None:
    first, second, both = Peer(FIRST), Peer(SECOND), chains(FIRST, SECOND)
    first.follow(both)
    second.follow(both)
    for sequence in range(5):
        first.bench.finish(first.bench.push(A, sequence, 1.0))
    parcels = send(first, second)
    assert [len(one.message.changes) for one in parcels] == [5, 5, 5]
    assert sum(array.size for one in parcels for array in one.body) == 2 * SIZE
    assert first.copies is not None
    first.copies.record(first.bench.slices, LedgerEntry(*A, EVICTED, 0))
    assert all(not one.body for one in send(first, second))
    second.follow(both.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    with pytest.raises(Evicted):
        second.bench.push(A, 5, 1.0)


def test_a_newcomer_gets_an_image_with_the_weights_of_the_step_before() -> None:
    first, second = Peer(FIRST, steps=1), Peer(SECOND, steps=1)
    first.follow(chains(FIRST))
    for step in range(2):
        first.bench.finish(first.bench.stage(step, 0, np.ones(SIZE, np.float32)))
    filling = chains(FIRST).with_chains(lambda chain: chain._replace(filling=SECOND))
    first.follow(filling)
    second.follow(filling)
    parcels = send(first, second)
    assert [one.message.arrays for one in parcels] == [3, 3, 3]
    assert first.copies is not None
    assert all(one.replica.has_filled for one in first.copies.slices.values())
    joined = filling.with_chains(lambda chain: chain._replace(members=chain.all, filling=None))
    second.follow(joined)
    second.follow(joined.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    for held in second.bench.slices:
        assert (held.step, held.pin(2).array[0], held.pin(1).array[0]) == (2, -2.5, -1.0)


def test_images_with_long_ledgers_travel_in_several_messages() -> None:
    first, second, alone = Peer(FIRST), Peer(SECOND), chains(FIRST)
    first.follow(alone)
    for number in range(MAX_WORKERS):
        first.bench.finish(first.bench.push(PeerId(f"program-{number}", 1), 0, 1.0))
    filling = alone.with_chains(lambda chain: chain._replace(filling=SECOND))
    first.follow(filling)
    second.follow(filling)
    sizes = []
    while parcels := send(first, second):
        sizes.append(len(parcels))
    assert sum(sizes) == len(first.bench.slices)
    assert max(sizes) * MAX_WORKERS <= MAX_ENTRIES
    joined = filling.with_chains(lambda chain: chain._replace(members=chain.all, filling=None))
    second.follow(joined)
    second.follow(joined.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    assert (shown(second.bench.slices) == first.bench.weights()).all()


def test_a_backup_that_takes_over_writes_to_no_memory_that_may_be_on_its_way() -> None:
    one = ChainedSlice(0, Position(1, ReplicaRole.BACKUP))
    sent = [np.full(8, step, np.float32) for step in (1, 2)]
    for step, weights in enumerate(sent, 1):
        batch = SliceBatch(0, 1, step - 1, step, [None], [], 1, step, step, None)
        one.backup.take(batch, [None], [weights], 0, shared=step == 1)
    spares = BufferPool()
    spares.most = 4
    held = Slice("t/0", 0, 8, 1, spares, MicrobatchSum(8, 1, weighted=False))
    one.serve(held, Ledger())
    one.show()
    assert held.pin(1).array is sent[0]
    for weights in range(3, 6):
        held.publish(np.full(8, weights, np.float32), bounded=True)
        one.show()
        held.free_previous()
    used = spares.take([8] * len(spares))
    assert used
    assert not any(np.shares_memory(mine, theirs) for mine in used for theirs in sent)


def test_what_is_shown_stays_though_steps_close_before_others_have_them() -> None:
    first, both = Peer(FIRST, steps=1), chains(FIRST, SECOND)
    first.follow(both)
    before = shown(first.bench.slices).copy()
    for step in range(3):
        first.bench.finish(first.bench.stage(step, 0, np.ones(SIZE, np.float32)))
        assert (shown(first.bench.slices) == before).all()


def test_a_deposed_primary_answers_no_more_and_bodies_of_a_wrong_size_are_refused() -> None:
    first, second, both = Peer(FIRST), Peer(SECOND), chains(FIRST, SECOND)
    first.follow(both)
    second.follow(both)
    first.bench.finish(first.bench.push(A, 0, 1.0))
    assert first.copies is not None
    assert second.copies is not None
    settled = first.copies.settled(first.bench.slices)
    batches = [one.message for one in first.pack()]
    with pytest.raises(BadMessage, match="the body has 5 numbers"):
        second.copies.arrays_of(batches, np.zeros(5, np.float32))
    first.follow(both.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    with pytest.raises(Moved, match="is served by another peer now"):
        settled()


def test_a_peer_that_is_in_no_chain_has_no_position() -> None:
    assert positions_of(chains(FIRST), "t", PeerId("c", 1)) == {}


def compute(
    peer: Peer, request: int, *made: tuple[int, dict[int, float]], dropped: int = 0
) -> None:
    """Make vectors beside the weights of a primary, and drop one."""
    message = Compute(
        table="t",
        owner=1,
        request=request,
        slices=[SliceRef(held.index, 7) for held in peer.bench.slices],
        dropped=[dropped] if dropped else [],
        given=None,
        made=[
            Made(number, [Term(c, of, None) for of, c in terms.items()]) for number, terms in made
        ],
        dots=[],
        wanted=None,
    )
    work = ComputeWork(peer.table, peer.bench.slices, message, np.empty(0, np.float32))
    assert peer.bench.run(work) == [None]


def test_a_backup_that_takes_over_has_the_vectors_and_each_travels_once() -> None:
    first, second, both = Peer(FIRST), Peer(SECOND), chains(FIRST, SECOND)
    first.follow(both)
    second.follow(both)
    first.bench.finish(first.bench.push(A, 0, -2.0))
    compute(first, 1, (5, {0: 1.0}), (2, {5: 2.0}))
    parcels = send(first, second)  # the first batch is an image
    assert [len(one.body) for one in parcels] == [4, 4, 4]
    compute(first, 2, (3, {2: 1.5}), dropped=5)
    assert [len(one.body) for one in send(first, second)] == [1, 1, 1]
    compute(first, 3, (0, {3: 1.0}))
    assert [len(one.body) for one in send(first, second)] == [2, 2, 2], (
        "the weights and their state"
    )

    second.follow(both.with_chains(lambda chain: chain._replace(members=(SECOND,))))
    assert (shown(second.bench.slices) == 6).all()
    assert all(
        (held.vectors[3] == 6).all() and 5 not in held.vectors for held in second.bench.slices
    )
    compute(second, 3, (0, {3: 7.0}))  # a repeat, which changes nothing
    compute(second, 4, (4, {2: 1.0, 3: 1.0}))
    assert (shown(second.bench.slices) == 6).all()
    assert all((held.vectors[4] == 10).all() for held in second.bench.slices)
