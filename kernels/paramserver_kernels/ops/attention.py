"""Multi-head scaled dot-product self-attention.

Source: Vaswani et al. 2017, "Attention is all you need", section 3.2.

The input is one packed QKV array, as produced by a single projection. A query attends to every
unmasked position, or with `causal` only to those up to its own. A fully masked query outputs zeros.
"""

import math
from typing import Any

import numpy as np

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.checks import check_arrays
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.engine.operation import Operation, WorkGroup
from paramserver_kernels.errors import KernelError

TILE = 64
"""The multiple to which a sequence's length is rounded up when work is divided among work-items.

It corresponds to the tiles of attention.cl.
"""
GROUP = WorkGroup(128, 32)
"""The work-group on a GPU, in which 128 work-items compute 32 positions of one head.

`TILE` must be a multiple of the number of positions.
"""
GRAIN = 1 << 16
"""Minimum multiply-adds per work-item on a CPU."""


def attention_saved_size(batch: int, steps: int, heads: int) -> int:
    """Return the number of elements that `attention` saves for the backward pass."""
    return batch * heads * steps


def attention(
    engine: Engine,
    qkv: Array,
    out: Array,
    saved: Array,
    *,
    heads: int,
    causal: bool,
    mask: Array | None = None,
) -> None:
    """Compute `softmax(q k^T / sqrt(head_dim)) v` for each head.

    Args:
        engine: The engine to run on.
        qkv: [B,T,3D]: queries, keys and values concatenated, each split into heads of D / heads.
        out: [B,T,D]; receives the output.
        saved: [`attention_saved_size`]; receives each query's log-sum-exp for the backward pass.
        heads: Number of heads; must divide D.
        causal: Whether to apply a causal mask.
        mask: [B,T] key padding mask, 0 at positions to ignore; `qkv` must be finite there too.
    """
    scalars, items, grain = _check("attention", qkv, out, saved, heads, causal, mask)
    engine.run(ATTENTION, (qkv, mask, out, saved), scalars, items=items, grain=grain)


def attention_gradient(
    engine: Engine,
    grad_output: Array,
    qkv: Array,
    out: Array,
    saved: Array,
    grad_qkv: Array,
    *,
    heads: int,
    causal: bool,
    mask: Array | None = None,
) -> None:
    """Compute the gradient of `attention` with respect to `qkv`.

    Args:
        engine: The engine to run on.
        grad_output: [B,T,D].
        qkv: [B,T,3D], the forward input.
        out: [B,T,D], the forward output.
        saved: As written by `attention`.
        grad_qkv: [B,T,3D]; receives the gradient.
        heads: As in the forward pass.
        causal: As in the forward pass.
        mask: As in the forward pass.
    """
    op_name = "attention_gradient"
    scalars, items, grain = _check(op_name, qkv, out, saved, heads, causal, mask)
    check_arrays(op_name, (grad_output, out.shape), (grad_qkv, qkv.shape))
    arrays = (grad_output, qkv, mask, out, saved, grad_qkv)
    engine.run(ATTENTION_GRADIENT, arrays, scalars, items=items, grain=max(1, grain // 2))


def _check(
    op_name: str, qkv: Array, out: Array, saved: Array, heads: int, causal: bool, mask: Array | None
) -> tuple[tuple[float, ...], int, int]:
    """Validate the array shapes of an attention operation, and return its launch arguments.

    These are the kernel's scalar arguments, and the `items` and `grain` for `Engine.run`.
    """
    if len(out.shape) != 3 or 0 in out.shape:
        raise KernelError(f"{op_name}: expected shape [B,T,D], got {list(out.shape)}")
    batch, steps, features = out.shape
    if heads < 1 or features % heads:
        raise KernelError(f"{op_name}: {features} features are not divisible by {heads} heads")
    check_arrays(op_name, (qkv, (batch, steps, 3 * features)), (out, out.shape))
    check_arrays(op_name, (saved, (attention_saved_size(batch, steps, heads),)))
    check_arrays(op_name, (mask, (batch, steps)))
    width = features // heads
    scalars = (steps, heads, width, int(causal), int(mask is not None), 1 / math.sqrt(width))
    items = batch * heads * -(-steps // TILE) * TILE
    return scalars, items, max(1, GRAIN // (steps * width))


def _split_heads(array: np.ndarray, heads: int, parts: int) -> list[np.ndarray]:
    """Split array[B,T,parts * D] into `parts` views of shape [B,heads,T,head_dim]."""
    split = array.reshape(*array.shape[:2], parts, heads, -1)
    return [split[:, :, part].transpose(0, 2, 1, 3) for part in range(parts)]


def _scores(
    q: np.ndarray, k: np.ndarray, mask: np.ndarray | None, causal: int, scale: float
) -> np.ndarray:
    """Return the attention scores [B,heads,T,T], with -infinity at masked positions."""
    scores: np.ndarray = q @ k.swapaxes(2, 3) * q.dtype.type(scale)
    steps = scores.shape[-1]
    if causal:
        scores[..., ~np.tri(steps, dtype=bool)] = -np.inf
    if mask is not None:
        scores[np.broadcast_to(mask[:, None, None] == 0, scores.shape)] = -np.inf
    return scores


def attention_reference(
    qkv: np.ndarray, mask: np.ndarray | None, out: np.ndarray, saved: np.ndarray, *scalars: Any
) -> None:
    """Compute attention, materializing the full score matrix."""
    _steps, heads, _width, causal, _masked, scale = scalars
    q, k, v = _split_heads(qkv, heads, 3)
    scores = _scores(q, k, mask, causal, scale)
    row_max = np.maximum(scores.max(axis=3, keepdims=True), np.finfo(scores.dtype).min)
    probabilities = np.exp(scores - row_max)
    totals = probabilities.sum(axis=3, keepdims=True)
    fully_masked = totals == 0
    probabilities /= np.where(fully_masked, 1, totals)
    _split_heads(out, heads, 1)[0][...] = probabilities @ v
    logsumexp = np.where(fully_masked, np.inf, row_max + np.log(np.where(fully_masked, 1, totals)))
    saved[...] = logsumexp.reshape(-1)


def attention_gradient_reference(
    grad_output: np.ndarray,
    qkv: np.ndarray,
    mask: np.ndarray | None,
    out: np.ndarray,
    saved: np.ndarray,
    grad_qkv: np.ndarray,
    *scalars: Any,
) -> None:
    """Compute the attention gradient, materializing the full probability matrix."""
    _steps, heads, _width, causal, _masked, scale = scalars
    q, k, v = _split_heads(qkv, heads, 3)
    grad_q, grad_k, grad_v = _split_heads(grad_qkv, heads, 3)
    (grad_out,) = _split_heads(grad_output, heads, 1)
    (output,) = _split_heads(out, heads, 1)
    probabilities = np.exp(_scores(q, k, mask, causal, scale) - saved.reshape(*q.shape[:3], 1))
    row_dot = (grad_out * output).sum(axis=3, keepdims=True)
    grad_scores = probabilities * (grad_out @ v.swapaxes(2, 3) - row_dot) * q.dtype.type(scale)
    np.matmul(grad_scores, k, out=grad_q)
    np.matmul(grad_scores.swapaxes(2, 3), q, out=grad_k)
    np.matmul(probabilities.swapaxes(2, 3), grad_out, out=grad_v)


_SCALARS = (np.int32, np.int32, np.int32, np.int32, np.int32, np.float32)
ATTENTION = Operation.of(attention_reference, "attention.cl", *_SCALARS, group=GROUP)
ATTENTION_GRADIENT = Operation.of(
    attention_gradient_reference, "attention.cl", *_SCALARS, group=GROUP
)
