"""When a DiLoCo round is replicated as its pushes, and when as the resulting state."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId
from paramserver.cluster.map import ClusterMap
from paramserver.config.spec.table import CodecName, Compression, Optimizer
from paramserver.errors import BadMessage, NonFinite, Rejected
from paramserver.shard.replication import batching
from paramserver.shard.replication.batching import OutgoingBatch
from paramserver.shard.replication.messages import MAX_ENCODED_PUSHES, SliceBatch
from paramserver.shard.replication.replicated_table import ReplicatedTable
from tests.harness.shard import ADD, SIZE, FakeShard
from tests.unit.paramserver.shard.replication.test_replicated_table import FIRST, SECOND, Peer

NESTEROV = Optimizer(name="nesterov", learning_rate=0.7, momentum=0.9)


class Chain:
    """A primary and a backup that has the initial weights."""

    def __init__(self, codec: CodecName | None, optimizer: Optimizer = NESTEROV) -> None:
        compression = Compression(codec=codec, density=1e-3) if codec else None
        self.primary, backup = Peer(FIRST), Peer(SECOND)
        self.shard = self.primary.shard = FakeShard(0, optimizer, "update", 10, compression)
        self.primary.table = self.shard.table
        placed = ClusterMap().with_table("t", self.shard.table.spec, [FIRST], replicas=2)
        for peer in (self.primary, backup):
            peer.reconfigure(placed.with_chains(lambda c: c._replace(members=(FIRST, SECOND))))
        assert backup.replicas is not None
        assert self.primary.replicas is not None
        self.backup: ReplicatedTable = backup.replicas
        self.primary.replicas.record(self.shard.slices, None)
        self.send()

    def merge(self, workers: int) -> None:
        sequence = self.shard.slices[0].n
        values = np.random.default_rng(sequence).standard_normal((workers, SIZE), np.float32)
        pushes = {PeerId(f"w{at}", 1): (own, 3 + at) for at, own in enumerate(values)}
        assert self.shard.run(self.shard.round(pushes, sequence)) == [None]

    def receive(self, batches: list[SliceBatch], body: Floats) -> None:
        results = {one.index: one.run() for one in self.backup.plan_replays(batches, body)}
        for batch, payload in zip(batches, self.backup.split_body(batches, body), strict=True):
            assert self.backup.receive(batch, *payload, replayed=results.get(batch.slice))()

    def send(self) -> SliceBatch:
        """Deliver all changes, check that the replicas are bit-identical, and return one batch."""
        outgoing = self.primary.pack()
        self.receive(*message_of(outgoing))
        for one in outgoing:
            one.complete(acked=True)
        for slice_ in self.shard.slices:
            backup = self.backup.slices[slice_.index].backup
            assert (
                np.stack(backup.arrays).tobytes()
                == np.stack([slice_.weights.array, *slice_.state]).tobytes()
            )
            assert slice_.is_committed
            assert slice_.last_update is backup.last_update is None
        return outgoing[0].message


def message_of(outgoing: list[OutgoingBatch]) -> tuple[list[SliceBatch], Floats]:
    return [one.message for one in outgoing], np.concatenate([a for o in outgoing for a in o.body])


@pytest.mark.parametrize(
    ("codec", "optimizer", "workers", "sent"),
    [
        ("int4", NESTEROV, 7, "pushes"),
        ("int4", NESTEROV, 8, "sum"),
        ("int8", ADD, 3, "pushes"),
        ("int8", ADD, 4, "state"),
        ("bf16", NESTEROV, 1, "pushes"),
        ("top_k", NESTEROV, MAX_ENCODED_PUSHES, "pushes"),
        ("top_k", NESTEROV, MAX_ENCODED_PUSHES + 2, "sum"),
        (None, NESTEROV, 2, "sum"),
        (None, ADD, 2, "state"),
    ],
)
def test_round_is_sent_in_its_smallest_form(
    codec: CodecName | None, optimizer: Optimizer, workers: int, sent: str
) -> None:
    chain = Chain(codec, optimizer)
    for _ in range(2):
        chain.merge(workers)
        update = chain.send().round
        assert sent == ("state" if update is None else "pushes" if update.encoded else "sum")


def test_several_updates_in_one_batch_are_sent_as_their_result() -> None:
    chain = Chain("int4")
    chain.merge(1)
    chain.merge(1)
    assert chain.send().round is None
    chain.merge(1)
    chain.shard.finish(chain.shard.push(PeerId("other", 1), 0, 1.0))
    assert chain.send().round is None


def test_repeated_batch_applies_its_round_once() -> None:
    chain = Chain("int4")
    chain.merge(2)
    outgoing = chain.primary.pack()
    for _ in range(2):
        chain.receive(*message_of(outgoing))
    for one in outgoing:
        one.complete(acked=False)
    assert chain.send().round is None


@pytest.mark.parametrize(("array", "element"), [(0, 0), (1, -1)], ids=["weight", "unused momentum"])
def test_backup_that_disagrees_changes_nothing_and_gets_the_state(array: int, element: int) -> None:
    chain = Chain("int4")
    chain.merge(2)
    local, outgoing = chain.backup.slices[2], chain.primary.pack()
    local.backup.arrays[array][element] = 1
    with pytest.raises(Rejected, match="needs the result of its round"):
        chain.receive(*message_of(outgoing))
    assert (local.backup.n, local.replica.last_index) == (0, 1)
    for one in outgoing:
        one.complete(acked=False)
    assert chain.send().round is None


def test_message_is_bounded_by_what_it_expands_to(monkeypatch: pytest.MonkeyPatch) -> None:
    chain = Chain("top_k")
    monkeypatch.setattr(batching, "MAX_BODY_BYTES", 1024)
    chain.merge(2)
    assert len(chain.primary.pack()) == 1


@pytest.mark.parametrize(
    ("batch", "update"),
    [
        ({"arrays": 2}, {}),
        ({"slice": 1}, {}),
        ({"prev_index": None, "changes": []}, {}),
        ({}, {"pushes": 3}),
        ({}, {"encoded": [1]}),
        ({}, {"encoded": []}),
    ],
)
def test_inconsistent_round_is_refused(batch: dict[str, Any], update: dict[str, Any]) -> None:
    chain = Chain("top_k")
    chain.merge(2)
    (first, *others), body = message_of(chain.primary.pack())
    assert first.round is not None
    with pytest.raises(BadMessage):
        chain.receive(
            [first._replace(round=first.round._replace(**update), **batch), *others], body
        )


@pytest.mark.parametrize(("word", "error"), [(0xFFFF, BadMessage), (0x7FC0_0000, NonFinite)])
def test_malformed_push_is_refused_before_any_slice_changes(word: int, error: Any) -> None:
    chain = Chain("top_k")
    chain.merge(1)
    batches, body = message_of(chain.primary.pack())
    body.view(np.uint32)[-11] = word  # the last one before the non-trainable state
    with pytest.raises(error):
        chain.receive(batches, body)
    assert not any(local.backup.n for local in chain.backup.slices.values())
