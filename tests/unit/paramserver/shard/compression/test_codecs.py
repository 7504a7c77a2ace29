"""The codecs, error feedback, and the shadows behind compressed pulls."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.config.spec.table import RESERVED_COPIES, Compression, TableSpec
from paramserver.errors import BadMessage, NonFinite, ShadowLost
from paramserver.shard.compression import shadows as shadows
from paramserver.shard.compression.shadows import NO_SHADOW, SliceShadows, shadow_name
from paramserver.shard.compression.slices import ErrorFeedback, SliceCodec

CODECS = ["bf16", "int8", "int4", "int2", "top_k"]


def codec_of(name: Any, size: int, **table: Any) -> SliceCodec:
    return SliceCodec(
        TableSpec(size=size, compression=Compression(codec=name, density=0.05), **table)
    )


def round_trip(codec: SliceCodec, values: Any) -> Any:
    return codec.decode([0], codec.encode(0, values))


@pytest.mark.parametrize(
    ("name", "ratio", "error"),
    [("bf16", 2, 1 / 256), ("int8", 3.95, 1 / 128), ("int4", 7.5, 1 / 8), ("int2", 14, 1 / 2)],
)
def test_size_and_rounding_error(
    name: str, ratio: float, error: float, rng: np.random.Generator
) -> None:
    assert codec_of(name, 100_000).sizes[0] <= 400_000 / ratio
    mean = 0.33 if name == "int2" else 0.3  # int2 clips a quarter of uniform values
    for size in 1, 63, 257, 5001:
        for scale in 0, 1e-20, 1, 1.6e38 if name == "int2" else 3e38:
            values = (rng.uniform(-1, 1, size) * scale).astype(np.float32)
            errors = np.abs(round_trip(codec_of(name, size), values) - values.astype(float))
            assert errors.max() <= 1.001 * error * np.abs(values).max()
            assert errors.mean() <= mean * error * np.abs(values).max() or size < 5000


def test_int2_clips_the_largest_values() -> None:
    decoded = round_trip(codec_of("int2", 3), np.array([3e38, -2e38, 0], np.float32))
    assert decoded == pytest.approx([1.7e38, -0.85e38, 0], rel=0.01)


def test_bfloat16_rounds_ties_to_even() -> None:
    values = np.array([1 + 2**-8, 1 + 3 * 2**-8, -1 - 2**-8 - 2**-20], np.float32)
    assert round_trip(codec_of("bf16", 3), values).tolist() == [1, 1 + 2**-6, -1 - 2**-7]


def test_top_k_keeps_the_largest_of_each_chunk(rng: np.random.Generator) -> None:
    values = rng.permutation(np.arange(-100, 100)).astype(np.float32) + np.float32(0.5)
    assert (
        round_trip(codec_of("top_k", 200), values) == np.where(abs(values) > 95, values, 0)
    ).all()
    ties = round_trip(codec_of("top_k", 200), np.tile(np.array([0, -1, 1, 0], np.float32), 50))
    assert np.flatnonzero(ties).tolist() == [1, 2, 5, 6, 9, 10, 13, 14, 17, 18]
    assert codec_of("top_k", 9001).sizes == [4 * 3 * 151]


@pytest.mark.parametrize("name", CODECS)
def test_state_is_exact_and_feedback_loses_nothing(name: str, rng: np.random.Generator) -> None:
    codec = codec_of(name, 5000, state=1100, min_slice_bytes=4096)
    feedback = ErrorFeedback(codec)
    indices = range(len(codec.sizes))
    gradient = rng.uniform(0.5, 1, 5000).astype(np.float32)
    total = np.zeros(5000)
    for _ in range(400):
        sent = codec.decode(indices, np.asarray(feedback.encode(gradient).of(indices)))
        assert (sent[-1100:] == gradient[-1100:]).all()
        total += sent
    assert np.abs(total - 400 * gradient).max() < {"top_k": 20, "int2": 0.5}.get(name, 0.2)


def test_feedback_keeps_its_residual_through_a_push_without_feedback() -> None:
    codec = codec_of("top_k", 200)
    feedback = ErrorFeedback(codec)
    values = np.arange(200, dtype=np.float32)

    def send(values: Any, **options: Any) -> Any:
        return codec.decode([0], np.asarray(feedback.encode(values, **options).of([0])))

    total = send(values)
    assert not send(0 * values, feedback=False).any()
    assert (total + sum(send(0 * values) for _ in range(200)) == values).all()


@pytest.mark.parametrize("name", CODECS)
def test_malformed_payloads_are_refused(name: str, rng: np.random.Generator) -> None:
    codec = codec_of(name, 300)
    with pytest.raises(BadMessage, match="bytes, expected"):
        codec.decode([0], np.zeros(codec.sizes[0] + 4, np.uint8))
    with pytest.raises((BadMessage, NonFinite)):
        codec.decode([0], np.full(codec.sizes[0], 255, np.uint8))
    feedback = ErrorFeedback(codec)
    with pytest.raises(NonFinite):
        feedback.encode(np.full(300, np.inf, np.float32))
    feedback.encode(np.ones(300, np.float32))
    with_state = codec_of(name, 300, state=1)
    payload = with_state.encode(0, np.ones(300, np.float32))
    payload[-4:] = 255
    with pytest.raises(NonFinite):
        with_state.decode([0], payload)


@pytest.mark.parametrize("indices", [(3, 3), (4, 3), (3, 40)])
def test_top_k_indices_must_ascend_within_their_block(indices: tuple[int, int]) -> None:
    with pytest.raises(BadMessage, match="indices"):
        codec_of("top_k", 40).decode([0], np.array(indices, np.uint32).view(np.uint8))


class Holder:
    """A worker's side of its shadow."""

    def __init__(self, name: str, codec: SliceCodec, shard: SliceShadows) -> None:
        self.name = name
        self.codec = codec
        self.shard = shard
        self.shadow = NO_SHADOW
        self.weights = np.zeros(300, np.float32)

    def pull(self, weights: Any, n: int, *, lost: bool = False, extra: float = 99) -> None:
        shadow, payload = self.shard.pull(self.name, self.shadow, weights, n, extra=extra)
        if not lost and self.shadow == NO_SHADOW:
            self.shadow = shadow
            self.weights = np.frombuffer(payload, np.float32)
        elif not lost:
            self.shadow = shadow
            self.weights = self.codec.advance(0, self.weights, np.asarray(payload))


@pytest.mark.parametrize("name", CODECS)
def test_shadows_do_not_drift_when_replies_are_lost(name: str, rng: np.random.Generator) -> None:
    codec = codec_of(name, 300)
    shard = SliceShadows(codec, 0)
    holders = [Holder(name, codec, shard) for name in "abc"]
    weights = np.ones(300, np.float32)
    for n in range(400):
        weights = weights + rng.standard_normal(300, np.float32) * np.float32(n < 200)
        holders[rng.integers(3)].pull(weights, n, lost=rng.random() < 0.1)
    for holder in holders * 40:
        holder.pull(weights, 400)
    for holder in holders:
        np.testing.assert_allclose(holder.weights, weights, rtol=0, atol=1e-5)


@pytest.mark.parametrize("name", CODECS)
def test_a_worker_that_has_the_initial_weights_gets_only_a_difference(name, rng) -> None:
    codec = codec_of(name, 300)
    shard = SliceShadows(codec, 0)
    initial = rng.standard_normal(300, np.float32)
    right, wrong = (Holder(worker, codec, shard) for worker in "ab")
    for holder, guess in (right, initial.copy()), (wrong, np.nextafter(initial, np.float32(9))):
        holder.weights = guess
        holder.shadow = shadow_name(guess.data, 0)
    with pytest.raises(ShadowLost):
        wrong.pull(initial, 0)
    right.pull(initial, 0)
    np.testing.assert_array_equal(right.weights, initial)


def test_workers_in_step_share_a_shadow_and_others_are_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    codec = codec_of("int4", 300)
    shard = SliceShadows(codec, 0)
    holders = [Holder(str(at), codec, shard) for at in range(9)]
    weights = np.arange(300, dtype="f4")
    for n in range(9):
        for holder in holders[: n + 1]:
            holder.pull(weights * n, n)
    assert len({holder.shadow for holder in holders}) == 1
    monkeypatch.setattr(shadows, "MAX_HOLDERS", 2)
    for n, holder in enumerate(holders[:5], 9):
        holder.pull(weights * n, n)
    assert [shard.knows(holder.shadow) for holder in holders[:5]] == [False] * 3 + [True] * 2


@pytest.mark.parametrize("name", CODECS)
def test_reserved_memory_suffices_for_workers_in_step(name: str, rng: np.random.Generator) -> None:
    codec = codec_of(name, 300)
    shard = SliceShadows(codec, 0)
    holders = [Holder(str(at), codec, shard) for at in range(5)]
    for n in range(6):
        weights = rng.standard_normal(300, np.float32)
        for holder in holders:
            holder.pull(weights, n, extra=0)
            assert all(shard.knows(other.shadow) for other in holders)


@pytest.mark.parametrize(("extra", "kept"), [(0, 2), (4, 5)])
def test_shadows_stay_within_their_memory(extra: int, kept: int, rng: np.random.Generator) -> None:
    codec = codec_of("int8", 1024)
    shard = SliceShadows(codec, 0)
    holders = [Holder(str(at), codec, shard) for at in range(9)]
    for n in range(18):
        holders[n // 2].pull(rng.standard_normal(1024, np.float32), n, extra=extra)
        assert shard.nbytes <= (RESERVED_COPIES + extra) * 4096
    assert [shard.knows(holder.shadow) for holder in holders] == [False] * (9 - kept) + [
        True
    ] * kept
    shard.release("7")
    holders[8].pull(np.zeros(1024, np.float32), 18, extra=99)
    assert not shard.knows(holders[7].shadow)


def test_shadow_has_the_exact_state_and_is_lost_if_a_difference_overflows() -> None:
    codec = codec_of("int4", 300, state=2)
    holder = Holder("a", codec, SliceShadows(codec, 0))
    for n, value in enumerate([3e38, 1e-3]):
        holder.pull(np.full(300, value, np.float32), n)
    assert (holder.weights[-2:] == np.float32(1e-3)).all()
    holder.pull(np.full(300, 3e38, np.float32), 2)
    with pytest.raises(ShadowLost):
        holder.pull(np.full(300, -3e38, np.float32), 3)


@pytest.mark.parametrize("name", CODECS)
@pytest.mark.parametrize("bad", [np.nan, np.inf])
def test_rejected_gradient_leaves_the_error_feedback_unchanged(
    name: str, bad: float, rng: np.random.Generator
) -> None:
    codec = codec_of(name, 4096, min_slice_bytes=4096)
    gradient = rng.standard_normal(4096, np.float32)
    disturbed = ErrorFeedback(codec)
    reference = ErrorFeedback(codec)
    disturbed.encode(gradient)
    reference.encode(gradient)
    with pytest.raises(NonFinite):
        disturbed.encode(np.append(gradient[1:], np.float32(bad)))
    assert (disturbed.encode(gradient).payloads == reference.encode(gradient).payloads).all()
