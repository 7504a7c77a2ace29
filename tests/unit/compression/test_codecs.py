"""The codecs, error feedback, and the views behind compressed pulls."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest

from paramserver.compression import views
from paramserver.compression.slices import ErrorFeedback, SliceCodec
from paramserver.compression.views import NO_VIEW, SliceViews
from paramserver.errors import BadMessage, NonFinite
from paramserver.spec.table import Compression, TableSpec

CODECS = ["bf16", "int8", "int4", "top_k"]


def codec_of(name: Any, size: int, **table: Any) -> SliceCodec:
    return SliceCodec(
        TableSpec(size=size, compression=Compression(codec=name, density=0.05), **table)
    )


def round_trip(codec: SliceCodec, values: Any) -> Any:
    return codec.decode([0], codec.encode(0, values))


@pytest.mark.parametrize(
    ("name", "ratio", "error"), [("bf16", 2, 1 / 256), ("int8", 3.9, 1 / 254), ("int4", 7, 1 / 14)]
)
def test_size_and_rounding_error(
    name: str, ratio: float, error: float, rng: np.random.Generator
) -> None:
    assert codec_of(name, 100_000).sizes[0] <= 400_000 / ratio
    for size in 1, 63, 257, 5001:
        for scale in 0, 1e-30, 1, 3e38:
            values = (rng.uniform(-1, 1, size) * scale).astype(np.float32)
            errors = np.abs(round_trip(codec_of(name, size), values) - values.astype(float))
            assert errors.max() <= 1.001 * error * np.abs(values).max()


def test_bfloat16_rounds_ties_to_even() -> None:
    values = np.array([1 + 2**-8, 1 + 3 * 2**-8, -1 - 2**-8 - 2**-20], np.float32)
    assert round_trip(codec_of("bf16", 3), values).tolist() == [1, 1 + 2**-6, -1 - 2**-7]


def test_top_k_keeps_the_largest_of_each_chunk(rng: np.random.Generator) -> None:
    values = rng.permutation(np.arange(-100, 100)).astype(np.float32) + np.float32(0.5)
    assert (
        round_trip(codec_of("top_k", 200), values) == np.where(abs(values) > 95, values, 0)
    ).all()
    assert codec_of("top_k", 9001).sizes == [4 * 3 * 151]


@pytest.mark.parametrize("name", CODECS)
def test_state_is_exact_and_feedback_loses_nothing(name: str, rng: np.random.Generator) -> None:
    codec = codec_of(name, 5000, state=1100, min_slice_bytes=4096)
    feedback, indices = ErrorFeedback(codec), range(len(codec.sizes))
    gradient, total = rng.uniform(0.5, 1, 5000).astype(np.float32), np.zeros(5000)
    for _ in range(400):
        sent = codec.decode(indices, np.asarray(feedback.encode(gradient).of(indices)))
        assert (sent[-1100:] == gradient[-1100:]).all()
        total += sent
    assert np.abs(total - 400 * gradient).max() < (20 if name == "top_k" else 0.2)


def test_feedback_keeps_the_residual_of_unused_elements_until_they_are_used() -> None:
    codec = codec_of("top_k", 200)
    feedback, values = ErrorFeedback(codec), np.arange(200, dtype=np.float32)

    def send(values: Any) -> Any:
        return codec.decode([0], np.asarray(feedback.encode(values).of([0])))

    total = send(values)
    with feedback.withholding([(0, 200)]):
        assert not send(0 * values).any()
    assert (total + sum(send(0 * values) for _ in range(200)) == values).all()


@pytest.mark.parametrize("name", CODECS)
def test_malformed_payloads_are_refused(name: str, rng: np.random.Generator) -> None:
    codec = codec_of(name, 300)
    with pytest.raises(BadMessage, match="bytes, expected"):
        codec.decode([0], np.zeros(codec.sizes[0] + 4, np.uint8))
    with pytest.raises((BadMessage, NonFinite)):
        codec.decode([0], np.full(codec.sizes[0], 255, np.uint8))
    with pytest.raises(NonFinite):
        ErrorFeedback(codec).encode(np.full(300, np.inf, np.float32))


class Holder:
    """A worker's side of its view."""

    def __init__(self, name: str, codec: SliceCodec, shard: SliceViews) -> None:
        self.name, self.codec, self.shard = name, codec, shard
        self.view, self.weights = NO_VIEW, np.zeros(300, np.float32)

    def pull(self, weights: Any, n: int, *, lost: bool = False) -> None:
        view, payload = self.shard.pull(self.name, self.view, weights, n)
        if not lost and self.view == NO_VIEW:
            self.view, self.weights = view, np.frombuffer(payload, np.float32)
        elif not lost:
            self.view, self.weights = (
                view,
                self.weights + self.codec.decode([0], np.asarray(payload)),
            )


@pytest.mark.parametrize("name", CODECS)
def test_views_do_not_drift_when_replies_are_lost(name: str, rng: np.random.Generator) -> None:
    codec = codec_of(name, 300)
    shard = SliceViews(codec, 0)
    holders, weights = [Holder(name, codec, shard) for name in "abc"], np.ones(300, np.float32)
    for n in range(400):
        weights = weights + rng.standard_normal(300, np.float32) * np.float32(n < 200)
        holders[rng.integers(3)].pull(weights, n, lost=rng.random() < 0.1)
    for holder in holders * 40:
        holder.pull(weights, 400)
    for holder in holders:
        np.testing.assert_allclose(holder.weights, weights, rtol=0, atol=1e-5)


def test_workers_in_step_share_a_view_and_others_are_bounded(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(views, "MAX_VIEWS", 2)
    codec = codec_of("int4", 300)
    shard = SliceViews(codec, 0)
    holders, weights = (
        [Holder(str(at), codec, shard) for at in range(9)],
        np.arange(300, dtype="f4"),
    )
    for n in range(9):
        for holder in holders[: n + 1]:
            holder.pull(weights * n, n)
    assert len({holder.view for holder in holders}) == 1
    for n, holder in enumerate(holders[:5], 9):
        holder.pull(weights * n, n)
    assert [shard.knows(holder.view) for holder in holders[:5]] == [False, False, True, True, True]
