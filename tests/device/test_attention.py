from typing import NamedTuple

import numpy as np
import pytest

from paramserver_kernels.errors import KernelError
from paramserver_kernels.factory import Array, Engine
from paramserver_kernels.ops.attention import attention, attention_gradient, attention_saved_size
from paramserver_kernels.reference.float64 import Float64Engine, plain
from tests.device.exchange import get, normal, put
from tests.device.gradients import assert_gradient

SHAPES = [
    (1, 1, 1, 1),
    (2, 5, 6, 2),
    (3, 17, 48, 3),
    (2, 70, 20, 1),
    pytest.param((2, 130, 144, 2), marks=pytest.mark.heavy),
]


class Case(NamedTuple):
    """Arrays of one attention on an engine: B, T, D and heads."""

    engine: Engine
    heads: int
    causal: bool
    mask: Array | None
    qkv: Array
    delta: Array
    out: Array
    kept: Array
    by_qkv: Array

    def forward(self) -> None:
        attention(
            self.engine,
            self.qkv,
            self.out,
            self.kept,
            heads=self.heads,
            causal=self.causal,
            mask=self.mask,
        )

    def back(self) -> None:
        attention_gradient(
            self.engine,
            self.delta,
            self.qkv,
            self.out,
            self.kept,
            self.by_qkv,
            heads=self.heads,
            causal=self.causal,
            mask=self.mask,
        )


def case(
    engine: Engine, shape: tuple[int, int, int, int], causal: bool, mask: np.ndarray | None = None
) -> Case:
    batch, steps, features, heads = shape
    qkv, delta = normal(1, batch, steps, 3 * features), normal(2, batch, steps, features)
    return Case(
        engine,
        heads,
        causal,
        None if mask is None else put(engine, mask),
        put(engine, qkv * np.float32(1.5)),
        put(engine, delta),
        engine.empty(delta.shape),
        engine.empty((attention_saved_size(batch, steps, heads),)),
        engine.empty(qkv.shape),
    )


def some_seen(batch: int, steps: int) -> np.ndarray:
    """Return a mask that hides a third of the positions, and the first two of the last sequence."""
    mask = (np.random.default_rng(3).random((batch, steps)) > 0.3).astype(np.float32)
    mask[-1, :2] = 0
    return mask


@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize("causal", [False, True])
@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_it_is_what_float64_computes(
    engine: Engine, shape: tuple[int, int, int, int], causal: bool, masked: bool
) -> None:
    mask = some_seen(*shape[:2]) if masked else None
    found, exact = (case(on, shape, causal, mask) for on in (engine, Float64Engine()))
    for one in (found, exact):
        one.forward()
        one.back()
    for name in ("out", "by_qkv"):
        wanted = plain(getattr(exact, name))
        np.testing.assert_allclose(
            get(engine, getattr(found, name)), wanted, atol=2e-5, rtol=1e-4, err_msg=name
        )


@pytest.mark.parametrize("causal", [False, True])
def test_gradients_match_finite_differences(causal: bool) -> None:
    one = case(Float64Engine(), (2, 4, 6, 2), causal, some_seen(2, 4))

    def objective() -> float:
        one.forward()
        return float((plain(one.out) * plain(one.delta)).sum())

    one.forward()
    one.back()
    assert_gradient(objective, plain(one.qkv), plain(one.by_qkv))


def test_a_position_that_sees_none_gives_zeros_and_moves_nothing(engine: Engine) -> None:
    mask = np.array([[0, 0, 1, 1], [0, 0, 0, 0]], np.float32)
    one = case(engine, (2, 4, 20, 1), True, mask)
    one.forward()
    one.back()
    out, by = get(engine, one.out), get(engine, one.by_qkv)
    assert (out[0, :2] == 0).all()
    assert (out[1] == 0).all()
    assert (by[0, :2] == 0).all()
    assert (by[1] == 0).all()
    assert (out[0, 2:] != 0).all()


def test_large_scores_do_not_overflow_and_a_nan_stays_in_its_sequence(engine: Engine) -> None:
    one = case(engine, (3, 66, 18, 2), False)
    qkv = normal(1, 3, 66, 54) * np.float32(1e3)
    qkv[1, 3, 0] = np.nan
    engine.upload(one.qkv, qkv)
    engine.wait()
    one.forward()
    one.back()
    for array in (one.out, one.by_qkv):
        finite = np.isfinite(get(engine, array))
        assert finite[[0, 2]].all()
        assert not finite[1].all()


@pytest.mark.parametrize("causal", [False, True])
@pytest.mark.integration
def test_it_is_what_pytorch_computes(engine: Engine, causal: bool) -> None:
    torch = pytest.importorskip("torch")
    batch, steps, features, heads = shape = (2, 33, 32, 4)
    one = case(engine, shape, causal)
    one.forward()
    one.back()
    qkv = torch.from_numpy(get(engine, one.qkv)).requires_grad_()
    q, k, v = (
        part.view(batch, steps, heads, -1).transpose(1, 2) for part in qkv.split(features, dim=2)
    )
    out = torch.nn.functional.scaled_dot_product_attention(q, k, v, is_causal=causal)
    out = out.transpose(1, 2).reshape(batch, steps, features)
    out.backward(torch.from_numpy(get(engine, one.delta)))
    np.testing.assert_allclose(get(engine, one.out), out.detach().numpy(), atol=1e-5)
    np.testing.assert_allclose(get(engine, one.by_qkv), qkv.grad.numpy(), atol=2e-5)


def test_shapes_that_do_not_fit_are_refused(engine: Engine) -> None:
    def make(*shape: int) -> Array:
        return engine.empty(shape)

    qkv, out, kept = make(2, 3, 12), make(2, 3, 4), make(12)
    with pytest.raises(KernelError, match="3 heads cannot share 4 features equally"):
        attention(engine, qkv, out, kept, heads=3, causal=True)
    with pytest.raises(KernelError, match=r"expected shape \[12\], got \[6\]"):
        attention(engine, qkv, out, make(6), heads=2, causal=True)
    with pytest.raises(KernelError, match=r"expected shape \[2, 3, 12\]"):
        attention(engine, make(2, 3, 4), out, kept, heads=2, causal=True)
    with pytest.raises(KernelError, match=r"takes sequences \[B,T,D\], got \[6, 4\]"):
        attention(engine, qkv, make(6, 4), kept, heads=2, causal=True)
    with pytest.raises(KernelError, match=r"expected shape \[2, 3\], got \[3\]"):
        attention(engine, qkv, out, kept, heads=2, causal=True, mask=make(3))
    with pytest.raises(KernelError, match=r"expected shape \[2, 3, 4\]"):
        attention_gradient(engine, qkv, qkv, out, kept, qkv, heads=2, causal=True)
