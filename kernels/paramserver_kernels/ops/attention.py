"""Scaled dot-product self-attention with several heads.

Source: Vaswani et al. 2017, "Attention is all you need", section 3.2.

It works on one array of queries, keys and values, as one product makes them. A position may look at
every position, or with `causal` at itself and those before, and never at one whose mask is 0. Where it
may look at none, its output is zeros.
"""

from __future__ import annotations

import math

import numpy as np

from paramserver_kernels.engine.checks import check_floats, check_same
from paramserver_kernels.engine.interface import Array, Engine
from paramserver_kernels.engine.operation import Operation
from paramserver_kernels.errors import KernelError

TILE = 64
"""Positions of a head are counted up to a multiple of this, as in attention.cl."""
GRAIN = 1 << 16
"""Products of two numbers that are worth a work-item."""


def attention_saved_size(batch: int, steps: int, heads: int) -> int:
    """Return the number of elements that `attention` keeps for its gradient."""
    return batch * heads * steps


def attention(
    engine: Engine,
    qkv: Array,
    out: Array,
    kept: Array,
    *,
    heads: int,
    causal: bool,
    mask: Array | None = None,
) -> None:
    """Compute `softmax(q k^T / sqrt(width)) v` of each head into out[B,T,D].

    Args:
        engine: where to compute.
        qkv: [B,T,3D], queries, keys and values side by side; each has its heads side by side, of
            D / heads elements.
        out: [B,T,D], written.
        kept: float32[`attention_saved_size`], written.
        heads: a divisor of D.
        causal: if a position looks at none after itself.
        mask: float32[B,T], 0 where no position may look; what lies there must be finite.
    """
    numbers, items, grain = _check("attention", qkv, out, kept, heads, causal, mask)
    engine.run(ATTENTION, (qkv, mask, out, kept), numbers, items=items, grain=grain)


def attention_gradient(
    engine: Engine,
    delta: Array,
    qkv: Array,
    out: Array,
    kept: Array,
    by_qkv: Array,
    *,
    heads: int,
    causal: bool,
    mask: Array | None = None,
) -> None:
    """Compute the gradient by qkv[B,T,3D] from delta[B,T,D], the gradient by `out`.

    `out` and `kept` are as `attention` left them.
    """
    what = "attention_gradient"
    numbers, items, grain = _check(what, qkv, out, kept, heads, causal, mask)
    check_same(what, (delta, out.shape), (by_qkv, qkv.shape))
    check_floats(what, delta, by_qkv)
    arrays = (delta, qkv, mask, out, kept, by_qkv)
    engine.run(ATTENTION_GRADIENT, arrays, numbers, items=items, grain=max(1, grain // 2))


def _check(
    what: str, qkv: Array, out: Array, kept: Array, heads: int, causal: bool, mask: Array | None
) -> tuple[tuple[float, ...], int, int]:
    """Return the kernels' numbers, the items and the grain."""
    if len(out.shape) != 3 or 0 in out.shape:
        raise KernelError(f"{what} takes sequences [B,T,D], got {list(out.shape)}")
    batch, steps, features = out.shape
    if heads < 1 or features % heads:
        raise KernelError(f"{what}: {heads} heads cannot share {features} features equally")
    check_same(what, (qkv, (batch, steps, 3 * features)))
    check_same(what, (kept, (attention_saved_size(batch, steps, heads),)))
    check_floats(what, qkv, out, kept)
    if mask is not None:
        check_same(what, (mask, (batch, steps)))
        check_floats(what, mask)
    width = features // heads
    numbers = (steps, heads, width, int(causal), int(mask is not None), 1 / math.sqrt(width))
    items = batch * heads * -(-steps // TILE) * TILE
    return numbers, items, max(1, GRAIN // (steps * width))


def _heads(array: np.ndarray, heads: int, parts: int) -> list[np.ndarray]:
    """Return the parts of array[B,T,parts * D] as views [B,heads,T,width]."""
    split = array.reshape(*array.shape[:2], parts, heads, -1)
    return [split[:, :, part].transpose(0, 2, 1, 3) for part in range(parts)]


def _scores(
    q: np.ndarray, k: np.ndarray, mask: np.ndarray | None, causal: int, scale: float
) -> np.ndarray:
    """Return the scores [B,heads,T,T], -infinity where a query does not look."""
    scores: np.ndarray = q @ k.swapaxes(2, 3) * q.dtype.type(scale)
    steps = scores.shape[-1]
    if causal:
        scores[..., ~np.tri(steps, dtype=bool)] = -np.inf
    if mask is not None:
        scores[np.broadcast_to(mask[:, None, None] == 0, scores.shape)] = -np.inf
    return scores


def attention_reference(
    qkv: np.ndarray,
    mask: np.ndarray | None,
    out: np.ndarray,
    kept: np.ndarray,
    steps: int,
    heads: int,
    width: int,
    causal: int,
    masked: int,
    scale: float,
) -> None:
    """Compute attention with all scores at once."""
    q, k, v = _heads(qkv, heads, 3)
    scores = _scores(q, k, mask, causal, scale)
    highest = np.maximum(scores.max(axis=3, keepdims=True), np.finfo(scores.dtype).min)
    chances = np.exp(scores - highest)
    totals = chances.sum(axis=3, keepdims=True)
    blind = totals == 0
    chances /= np.where(blind, 1, totals)
    _heads(out, heads, 1)[0][...] = chances @ v
    sums = np.where(blind, np.inf, highest + np.log(np.where(blind, 1, totals)))
    kept[...] = sums.reshape(-1)


def attention_gradient_reference(
    delta: np.ndarray,
    qkv: np.ndarray,
    mask: np.ndarray | None,
    out: np.ndarray,
    kept: np.ndarray,
    by_qkv: np.ndarray,
    steps: int,
    heads: int,
    width: int,
    causal: int,
    masked: int,
    scale: float,
) -> None:
    """Compute the gradient with all probabilities at once."""
    q, k, v = _heads(qkv, heads, 3)
    by_q, by_k, by_v = _heads(by_qkv, heads, 3)
    (given,), (found,) = _heads(delta, heads, 1), _heads(out, heads, 1)
    chances = np.exp(_scores(q, k, mask, causal, scale) - kept.reshape(*q.shape[:3], 1))
    drift = (given * found).sum(axis=3, keepdims=True)
    slopes = chances * (given @ v.swapaxes(2, 3) - drift) * q.dtype.type(scale)
    np.matmul(slopes, k, out=by_q)
    np.matmul(slopes.swapaxes(2, 3), q, out=by_k)
    np.matmul(chances.swapaxes(2, 3), given, out=by_v)


_NUMBERS = (np.int32, np.int32, np.int32, np.int32, np.int32, np.float32)
ATTENTION = Operation("attention", "attention.cl", 4, _NUMBERS, attention_reference)
ATTENTION_GRADIENT = Operation(
    "attention_gradient", "attention.cl", 6, _NUMBERS, attention_gradient_reference
)
