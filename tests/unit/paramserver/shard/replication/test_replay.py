"""When a step or a delta is replicated as its input, and when as the resulting state."""

from __future__ import annotations

import tracemalloc
from collections.abc import Sequence
from typing import Any, get_args

import numpy as np
import pytest

from paramserver.base.arrays import Floats
from paramserver.base.identity import PeerId
from paramserver.base.spans import Span
from paramserver.client.steps import PartialSum
from paramserver.cluster.map import ClusterMap
from paramserver.config.spec.table import CodecName, Compression, Optimizer, OptimizerPhase
from paramserver.errors import BadMessage, NonFinite, Rejected
from paramserver.rpc.wire.registry import decode, encode
from paramserver.shard.dense.steps import StepWork, unblocked_slices
from paramserver.shard.dense.sums import Staging
from paramserver.shard.replication import batching
from paramserver.shard.replication.batching import OutgoingBatch
from paramserver.shard.replication.messages import (
    MAX_ENCODED_PUSHES,
    AppliedDelta,
    DeltaUpdates,
    EncodedSum,
    ReplicateSlices,
    SliceBatch,
    StepUpdate,
)
from paramserver.shard.replication.replicated_table import ReplicatedTable
from paramserver.shard.slice import SliceState
from paramserver_kernels.codec import REFERENCE
from paramserver_kernels.optimizer import OptimizerName
from tests.harness.shard import ADD, SIZE, FakeShard
from tests.unit.paramserver.shard.replication.test_replicated_table import FIRST, SECOND, Peer

NESTEROV = Optimizer(name="nesterov", learning_rate=0.7, momentum=0.9)
ADAM = Optimizer(name="adam")
DELTA = AppliedDelta(3)
STATE = 10
MICROBATCHES = 7
PUSHES = [Span(6, 7)], [Span(0, 2), Span(2, 3)], [Span(3, 4), Span(4, 6)]
"""The subtrees in each push of a step."""


class Chain:
    """A primary and a backup that has the initial weights, and is on another host.

    Attributes:
        runners: The backup's optimizers.
    """

    def __init__(
        self, codec: CodecName | None, optimizer: Optimizer = ADD, microbatches: int = 0
    ) -> None:
        compression = Compression(codec=codec, density=1e-3) if codec else None
        self.primary = Peer(FIRST)
        backup = Peer(SECOND)
        self.shard = self.primary.shard = FakeShard(
            microbatches, optimizer, "update", STATE, compression
        )
        self.primary.table = self.shard.table
        placed = ClusterMap().with_table("t", self.shard.table.spec, [FIRST], replicas=2)
        for peer in (self.primary, backup):
            peer.reconfigure(placed.with_chains(lambda c: c._replace(members=(FIRST, SECOND))))
        assert backup.replicas is not None
        assert self.primary.replicas is not None
        self.backup: ReplicatedTable = backup.replicas
        self.staging = Staging(placed.tables["t"])
        self.runners = self.shard.runners
        self.primary.replicas.remote = {SECOND.id}
        self.primary.replicas.record(self.shard.slices, None)
        self.send()

    def push_deltas(self, count: int, **fields: Any) -> None:
        """Apply deltas of three workers in turn, whose divisors differ."""
        shard = self.shard
        fields = {"is_delta": True, "encoded": shard.table.codec is not None, **fields}
        for _ in range(count):
            n = shard.slices[0].n
            values = np.random.default_rng(n).standard_normal(SIZE, np.float32)
            worker = PeerId("abcab"[n % 5], 1)
            shard.finish(shard.push(worker, n, values, workers=3, **fields))

    def step(self, handed: Sequence[int] = (), weight: float | None = None, **fields: Any) -> None:
        """Apply a step, one slice at a time. The pushes ``handed`` are also staged at the backup.

        Each partial sum has the given ``weight``.
        """
        shard = self.shard
        step = self.shard.slices[0].step
        codec = self.shard.table.codec
        rng = np.random.default_rng(step)
        for slice_ in shard.slices:
            for number, spans in enumerate(PUSHES):
                values = [*rng.standard_normal((len(spans), slice_.size), "f4")]
                token = 0
                body = None
                if codec is not None:
                    payloads = [codec.encode(slice_.index, own) for own in values]
                    values = [codec.decode([slice_.index], payload) for payload in payloads]
                    body = np.concatenate(payloads).data
                    token = 1 + number
                if body is not None and number in handed:
                    worker = PeerId("a", number)
                    words = np.frombuffer(body, np.float32)
                    assert self.staging.put(slice_.index, worker, step, token, words)
                sums = [PartialSum(s, 3, own, weight) for s, own in zip(spans, values, strict=True)]
                fields |= {"handed": token * (number in handed), "worker": PeerId("a", number)}
                shard.finish(shard.push_sums(step, sums, slices=[slice_], encoded=body, **fields))
        shard.finish(StepWork(shard.table, unblocked_slices(shard.table), shard.bodies))
        assert all(slice_.step == step + 1 for slice_ in shard.slices)

    def receive(self, batches: list[SliceBatch], body: Floats) -> None:
        batches = decode(*encode(ReplicateSlices("t", batches))).batches
        replays = self.backup.plan_replays(batches, [body], self.staging)
        results = {one.index: one for one in replays if one.run(self.runners, REFERENCE)}
        for batch, payload in zip(batches, self.backup.split_body(batches, [body]), strict=True):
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
                np.stack(arrays_of(backup)).tobytes()
                == np.stack([slice_.weights.array, *slice_.state]).tobytes()
            )
            assert slice_.is_committed
            assert slice_.last_update is backup.last_update is None
        return outgoing[0].message


def form_of(update: Any) -> str:
    return "state" if update is None else "pushes" if update.encoded else "sum"


def arrays_of(replica: SliceState) -> list[Floats]:
    return [replica.weights.array, *replica.state]


def message_of(outgoing: list[OutgoingBatch]) -> tuple[list[SliceBatch], Floats]:
    return [one.message for one in outgoing], np.concatenate(
        [np.empty(0, np.float32), *(a for o in outgoing for a in o.body)]
    )


@pytest.mark.parametrize(
    ("codec", "count", "sent"),
    [
        ("int4", 1, "pushes"),
        ("int4", 6, "pushes"),
        ("int4", 8, "state"),
        ("int8", 3, "pushes"),
        ("int8", 4, "state"),
        ("bf16", 1, "pushes"),
        ("top_k", MAX_ENCODED_PUSHES + 1, "state"),
        ("top_k", 20, "pushes"),
        (None, 1, "state"),
    ],
)
def test_deltas_are_sent_in_their_smallest_form(
    codec: CodecName | None, count: int, sent: str
) -> None:
    """The very first delta replaces the non-trainable state, and the others average it."""
    chain = Chain(codec)
    for _ in range(2):
        chain.push_deltas(count)
        update = chain.send().update
        assert form_of(update) == sent
        assert update is None or len(update.encoded) == count


def test_deltas_are_replayed_with_their_own_rates_and_skip_frozen_weights() -> None:
    chain = Chain(
        "int4", Optimizer(name="sgd", learning_rate=((0, 0.5), (1, 0.1)), phases=(PHASE,))
    )
    chain.push_deltas(4)
    assert form_of(chain.send().update) == "pushes"


def test_only_the_deltas_that_the_backup_lacks_are_sent() -> None:
    chain = Chain("int4")
    chain.push_deltas(2)
    outgoing = chain.primary.pack()
    chain.push_deltas(1)
    chain.receive(*message_of(outgoing))
    for one in outgoing:
        one.complete(acked=True)
    update = chain.send().update
    assert update is not None
    assert len(update.encoded) == 1


@pytest.mark.parametrize("other", [{"encoded": False}, {"is_delta": False}], ids=str)
@pytest.mark.parametrize(("before", "after"), [(1, 0), (0, 1), (1, 1)])
def test_deltas_beside_another_push_are_sent_as_their_result(
    other: dict[str, bool], before: int, after: int
) -> None:
    chain = Chain("int4")
    chain.push_deltas(before)
    chain.push_deltas(1, **other)
    chain.push_deltas(after)
    assert chain.send().update is None


def test_repeated_batch_applies_its_deltas_once() -> None:
    chain = Chain("int4")
    chain.push_deltas(2)
    outgoing = chain.primary.pack()
    for _ in range(2):
        chain.receive(*message_of(outgoing))
    for one in outgoing:
        one.complete(acked=False)
    assert chain.send().update is None


@pytest.mark.parametrize("element", [0, -1], ids=["weight", "non-trainable state"])
def test_backup_that_disagrees_changes_nothing_and_gets_the_state(element: int) -> None:
    chain = Chain("int4")
    chain.push_deltas(1)
    chain.send()
    chain.push_deltas(2)
    local = chain.backup.slices[2]
    outgoing = chain.primary.pack()
    arrays_of(local.backup)[0][element] = 100
    with pytest.raises(Rejected, match="needs the result of its update"):
        chain.receive(*message_of(outgoing))
    assert (local.backup.n, local.replica.last_index) == (1, 2)
    for one in outgoing:
        one.complete(acked=False)
    assert chain.send().update is None


def test_message_is_bounded_by_what_it_expands_to(monkeypatch: pytest.MonkeyPatch) -> None:
    chain = Chain("top_k")
    monkeypatch.setattr(batching, "MAX_BODY_BYTES", 1024)
    chain.push_deltas(2)
    assert len(chain.primary.pack()) == 1


@pytest.mark.parametrize(
    ("batch", "update"),
    [
        ({"arrays": 2}, {}),
        ({"slice": 1}, {}),
        ({"prev_index": None, "changes": []}, {}),
        ({}, {"encoded": [DELTA]}),
        ({}, {"encoded": [DELTA] * 3}),
        ({}, {"encoded": [DELTA, DELTA._replace(divisor=0)]}),
        ({}, {"encoded": []}),
    ],
)
def test_inconsistent_deltas_are_refused(batch: dict[str, Any], update: dict[str, Any]) -> None:
    chain = Chain("top_k")
    chain.push_deltas(2)
    (first, *others), body = message_of(chain.primary.pack())
    assert isinstance(first.update, DeltaUpdates)
    with pytest.raises(BadMessage):
        chain.receive(
            [first._replace(update=first.update._replace(**update), **batch), *others], body
        )


@pytest.mark.parametrize(("word", "error"), [(0xFFFF, BadMessage), (0x7FC0_0000, NonFinite)])
def test_malformed_push_is_refused_before_any_slice_changes(word: int, error: Any) -> None:
    chain = Chain("top_k")
    chain.push_deltas(1)
    batches, body = message_of(chain.primary.pack())
    body.view(np.uint32)[-11] = word  # the last one before the non-trainable state
    with pytest.raises(error):
        chain.receive(batches, body)
    assert not any(local.backup.n for local in chain.backup.slices.values())


PHASE = OptimizerPhase(first=2, learning_rate=0.3, trainable=((5, 800), (1500, 1600)))
SETTINGS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "schedule": ({"learning_rate": ((0, 0.1), (2, 0.03)), "warmup": 2, "reset_every": 3}, {}),
    "penalties": ({"weight_decay": 0.1, "l1": 0.01}, {"learning_rate": 0.25}),
    "phases": ({"phases": (PHASE,)}, {}),
    "weights": ({}, {"weight": 0.7}),
    "clip_norm": ({"clip_norm": 0.01}, {}),
    "clip_value": ({"clip_value": 0.05}, {}),
    "both clips": ({"clip_value": 0.05, "clip_norm": 0.01}, {"weight": 0.7}),
}
"""The settings of the optimizer, and the arguments of `Chain.step`."""


@pytest.mark.parametrize("name", get_args(OptimizerName))
@pytest.mark.parametrize("setting", SETTINGS)
def test_replayed_step_is_bit_identical(name: OptimizerName, setting: str) -> None:
    settings, arguments = SETTINGS[setting]
    for codec in (None, "int4"):
        chain = Chain(codec, Optimizer(name=name, **settings), MICROBATCHES)
        as_pushes = codec and "clip_value" not in settings
        for step in range(4):
            chain.step(handed=range(step), **arguments)
            sent = "pushes" if as_pushes else "state" if name == "sgd" else "sum"
            assert form_of(chain.send().update) == sent


@pytest.mark.parametrize(("handed", "included"), [((), None), ((1,), 3), ((0, 1, 2), 0)])
def test_step_omits_the_pushes_that_the_backup_has(handed: Any, included: int | None) -> None:
    chain = Chain("int8", ADAM, MICROBATCHES)
    chain.step(handed)
    batches, body = message_of(chain.primary.pack()[:1])
    assert chain.shard.table.codec is not None
    push = chain.shard.table.codec.sizes[0]
    whole = 4 * chain.shard.slices[0].size
    assert body.nbytes == (whole if included is None else included * push)
    chain.receive(batches, body)


@pytest.mark.parametrize("fault", ["weight", "moment", "lost push"])
def test_step_that_cannot_be_replayed_changes_nothing(fault: str) -> None:
    chain = Chain("int8", ADAM, MICROBATCHES)
    chain.step()  # the first step ignores the moments
    chain.send()
    chain.step(handed=[1])
    outgoing = chain.primary.pack()
    local = chain.backup.slices[0]
    if fault == "lost push":
        assert chain.staging.take(0, PeerId("a", 1), 1, 2) is not None
    else:
        arrays_of(local.backup)[fault == "moment"][0] = 1
    before = np.stack(arrays_of(local.backup))
    with pytest.raises(Rejected, match="needs the result of its update"):
        chain.receive(*message_of(outgoing))
    assert (local.backup.n, local.replica.last_index) == (1, 2)
    assert np.array_equal(arrays_of(local.backup), before)
    for one in outgoing:
        one.complete(acked=False)
    assert chain.send().update is None


@pytest.mark.parametrize("peers", ["remote", "mismatched"])
def test_successor_on_this_host_or_after_a_mismatch_gets_the_state(peers: str) -> None:
    chain = Chain(None, ADAM, MICROBATCHES)
    getattr(chain.primary.replicas, peers).symmetric_difference_update({SECOND.id})
    for _ in range(2):
        chain.step()
        assert chain.send().update is None


HUGE = 1 << 52


@pytest.mark.parametrize(
    "update",
    [
        {"scale": float("inf")},
        {"scale": float("nan")},
        {"clip": 1e200},
        {"encoded": []},
        {"encoded": [EncodedSum(0, 1)] * 5},
        {"encoded": [EncodedSum(i, HUGE) for i in range(5)]},
        {"encoded": [EncodedSum(5, 0)] * 5},
        {"encoded": [EncodedSum(0, 7)] * 5 + [EncodedSum(0, 7, "a", 1, 2, HUGE)]},
        {"encoded": [EncodedSum(0, 7, "a", 1, 2)] * (MAX_ENCODED_PUSHES + 1)},
        {"checksum": ""},
    ],
)
def test_malformed_step_is_refused_cheaply(update: dict[str, Any]) -> None:
    chain = Chain("int4", ADAM, MICROBATCHES)
    chain.step()
    first = chain.primary.pack()[0]
    assert isinstance(first.message.update, StepUpdate)
    batch = first.message._replace(update=first.message.update._replace(**update))
    tracemalloc.start()
    try:
        with pytest.raises((BadMessage, Rejected)):
            chain.receive([batch], message_of([first])[1])
        assert tracemalloc.get_traced_memory()[1] < 1 << 23
    finally:
        tracemalloc.stop()
    assert not chain.backup.slices[0].backup.n


def test_steps_and_deltas_are_refused_by_the_other_kind_of_table() -> None:
    steps = Chain("int4", NESTEROV, MICROBATCHES)
    deltas = Chain("int4")
    steps.step()
    deltas.push_deltas(1)
    for sender, receiver in ((steps, deltas), (deltas, steps)):
        with pytest.raises(BadMessage, match="does not match"):
            receiver.receive(*message_of(sender.primary.pack()))
