from typing import NamedTuple

import numpy as np
import pytest

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops.attention import attention, attention_gradient, attention_saved_size
from paramserver_kernels.reference.float64 import Float64Engine
from tests.device.arrays import as_numpy, get, normal, put
from tests.device.gradients import assert_gradient

SHAPES = [
    (1, 1, 1, 1),
    (2, 5, 6, 2),
    (3, 17, 48, 3),
    (2, 70, 20, 1),
    (1, 33, 34, 1),
    pytest.param((2, 130, 144, 2), marks=pytest.mark.heavy),
]


class Case(NamedTuple):
    """The inputs and outputs of one attention call."""

    engine: Engine
    heads: int
    causal: bool
    mask: Array | None
    qkv: Array
    grad_output: Array
    out: Array
    saved: Array
    grad_qkv: Array

    def forward(self) -> None:
        attention(
            self.engine,
            self.qkv,
            self.out,
            self.saved,
            heads=self.heads,
            causal=self.causal,
            mask=self.mask,
        )

    def backward(self) -> None:
        attention_gradient(
            self.engine,
            self.grad_output,
            self.qkv,
            self.out,
            self.saved,
            self.grad_qkv,
            heads=self.heads,
            causal=self.causal,
            mask=self.mask,
        )


def case(
    engine: Engine, shape: tuple[int, int, int, int], causal: bool, mask: np.ndarray | None = None
) -> Case:
    batch, steps, features, heads = shape
    qkv = normal(1, batch, steps, 3 * features)
    grad_output = normal(2, batch, steps, features)
    return Case(
        engine,
        heads,
        causal,
        None if mask is None else put(engine, mask),
        put(engine, qkv * np.float32(1.5)),
        put(engine, grad_output),
        engine.empty(grad_output.shape),
        engine.empty((attention_saved_size(batch, steps, heads),)),
        engine.empty(qkv.shape),
    )


def random_mask(batch: int, steps: int) -> np.ndarray:
    """Return a mask that hides 30% of the positions and the first two of the last sequence."""
    mask = (np.random.default_rng(3).random((batch, steps)) > 0.3).astype(np.float32)
    mask[-1, :2] = 0
    return mask


@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize("causal", [False, True])
@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_matches_float64(
    engine: Engine, shape: tuple[int, int, int, int], causal: bool, masked: bool
) -> None:
    mask = random_mask(*shape[:2]) if masked else None
    actual, exact = (case(on, shape, causal, mask) for on in (engine, Float64Engine()))
    for attn in (actual, exact):
        attn.forward()
        attn.backward()
    for name in ("out", "grad_qkv"):
        expected = as_numpy(getattr(exact, name))
        np.testing.assert_allclose(
            get(engine, getattr(actual, name)), expected, atol=2e-5, rtol=1e-4, err_msg=name
        )


@pytest.mark.parametrize("causal", [False, True])
def test_gradients_match_finite_differences(causal: bool) -> None:
    attn = case(Float64Engine(), (2, 4, 6, 2), causal, random_mask(2, 4))

    def objective() -> float:
        attn.forward()
        return float((as_numpy(attn.out) * as_numpy(attn.grad_output)).sum())

    attn.forward()
    attn.backward()
    assert_gradient(objective, as_numpy(attn.qkv), as_numpy(attn.grad_qkv))


def test_fully_masked_query_has_zero_output_and_gradient(engine: Engine) -> None:
    mask = np.array([[0, 0, 1, 1], [0, 0, 0, 0]], np.float32)
    attn = case(engine, (2, 4, 20, 1), True, mask)
    attn.forward()
    attn.backward()
    out = get(engine, attn.out)
    grad = get(engine, attn.grad_qkv)
    assert (out[0, :2] == 0).all()
    assert (out[1] == 0).all()
    assert (grad[0, :2] == 0).all()
    assert (grad[1] == 0).all()
    assert (out[0, 2:] != 0).all()


def test_large_scores_stay_finite_and_nan_stays_in_its_sequence(engine: Engine) -> None:
    attn = case(engine, (3, 66, 18, 2), False)
    qkv = normal(1, 3, 66, 54) * np.float32(1e3)
    qkv[1, 3, 0] = np.nan
    engine.upload(attn.qkv, qkv)
    engine.wait()
    attn.forward()
    attn.backward()
    for array in (attn.out, attn.grad_qkv):
        finite = np.isfinite(get(engine, array))
        assert finite[[0, 2]].all()
        assert not finite[1].all()


@pytest.mark.parametrize("causal", [False, True])
@pytest.mark.integration
def test_matches_pytorch(engine: Engine, causal: bool) -> None:
    torch = pytest.importorskip("torch")
    shape = (2, 33, 32, 4)
    batch, steps, features, heads = shape
    attn = case(engine, shape, causal)
    attn.forward()
    attn.backward()
    qkv = torch.from_numpy(get(engine, attn.qkv)).requires_grad_()
    q, k, v = (
        part.view(batch, steps, heads, -1).transpose(1, 2) for part in qkv.split(features, dim=2)
    )
    out = torch.nn.functional.scaled_dot_product_attention(q, k, v, is_causal=causal)
    out = out.transpose(1, 2).reshape(batch, steps, features)
    out.backward(torch.from_numpy(get(engine, attn.grad_output)))
    np.testing.assert_allclose(get(engine, attn.out), out.detach().numpy(), atol=1e-5)
    np.testing.assert_allclose(get(engine, attn.grad_qkv), qkv.grad.numpy(), atol=2e-5)


def test_invalid_shapes_are_rejected(engine: Engine) -> None:
    def make(*shape: int) -> Array:
        return engine.empty(shape)

    qkv = make(2, 3, 12)
    out = make(2, 3, 4)
    saved = make(12)
    with pytest.raises(KernelError, match="not divisible by 3"):
        attention(engine, qkv, out, saved, heads=3, causal=True)
    with pytest.raises(KernelError, match=r"expected shape \[12\], got \[6\]"):
        attention(engine, qkv, out, make(6), heads=2, causal=True)
    with pytest.raises(KernelError, match=r"expected shape \[2, 3, 12\]"):
        attention(engine, make(2, 3, 4), out, saved, heads=2, causal=True)
    with pytest.raises(KernelError, match=r"expected shape \[B,T,D\], got \[6, 4\]"):
        attention(engine, qkv, make(6, 4), saved, heads=2, causal=True)
    with pytest.raises(KernelError, match=r"expected shape \[2, 3\], got \[3\]"):
        attention(engine, qkv, out, saved, heads=2, causal=True, mask=make(3))
    with pytest.raises(KernelError, match=r"expected shape \[2, 3, 4\]"):
        attention_gradient(engine, qkv, qkv, out, saved, qkv, heads=2, causal=True)
