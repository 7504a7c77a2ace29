import numpy as np
import pytest

from paramserver_kernels.errors import KernelError
from paramserver_kernels.factory import Array, Engine
from paramserver_kernels.ops.lstm import (
    LstmWeights,
    lstm,
    lstm_gradient,
    lstm_saved_size,
    lstm_workspace_size,
)
from paramserver_kernels.reference.float64 import Float64Engine, plain
from tests.device.exchange import get, normal, put
from tests.device.gradients import assert_gradient

SHAPES = [(1, 1, 1, 1), (3, 3, 5, 7), (4, 2, 20, 16), (33, 4, 10, 35)]


class Case:
    """Sequences of batch B, steps T, inputs I, units H, and a gradient by their output."""

    def __init__(
        self,
        engine: Engine,
        shape: tuple[int, int, int, int],
        mask: np.ndarray | None = None,
        spread: float = 1.0,
    ) -> None:
        batch, steps, inputs, units = shape
        self.engine = engine
        self.weights = LstmWeights(
            put(engine, normal(1, inputs, 4 * units)),
            put(engine, normal(2, units, 4 * units)),
            put(engine, normal(3, 4 * units)),
        )
        self.mask = None if mask is None else put(engine, mask)
        self.x = put(engine, normal(4, batch, steps, inputs) * np.float32(spread))
        self.delta = put(engine, normal(5, batch, steps, units))
        self.out, self.grad_input = engine.empty(self.delta.shape), engine.empty(self.x.shape)
        self.kept = engine.empty((lstm_saved_size(batch, steps, units),))
        self.scratch = engine.empty((lstm_workspace_size(batch, units),))
        self.gradients = LstmWeights(
            *(engine.empty(array.shape) for array in vars(self.weights).values())
        )

    def forward(self) -> None:
        arrays = (self.x, self.out, self.kept, self.scratch)
        lstm(self.engine, self.weights, *arrays, mask=self.mask)

    def back(self) -> None:
        # Others may have used the scratch in between.
        self.engine.upload(self.scratch, np.full(self.scratch.shape, np.nan, np.float32))
        self.engine.wait()
        arrays = (self.delta, self.x, self.kept, self.scratch, self.gradients)
        lstm_gradient(
            self.engine, self.weights, *arrays, grad_input=self.grad_input, mask=self.mask
        )

    def results(self) -> dict[str, Array]:
        return {"out": self.out, "grad_input": self.grad_input, **vars(self.gradients)}


def moving(batch: int, steps: int) -> np.ndarray:
    """Return a mask that stops the first step of one sequence, and all after the first of another."""
    mask = np.ones((batch, steps), np.float32)
    mask[0, 0] = mask[-1, 1:] = 0
    return mask


@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_it_is_what_float64_computes(
    engine: Engine, shape: tuple[int, int, int, int], masked: bool
) -> None:
    mask = moving(*shape[:2]) if masked else None
    found, exact = Case(engine, shape, mask), Case(Float64Engine(), shape, mask)
    for case in (found, exact):
        case.forward()
        case.back()
    wanted = exact.results()
    for name, array in found.results().items():
        scale = max(1.0, float(np.abs(plain(wanted[name])).max()))
        np.testing.assert_allclose(
            get(engine, array) / scale, plain(wanted[name]) / scale, atol=2e-5, err_msg=name
        )


@pytest.mark.parametrize("masked", [False, True])
def test_gradients_match_finite_differences(masked: bool) -> None:
    case = Case(Float64Engine(), (2, 3, 3, 4), moving(2, 3) if masked else None)

    def objective() -> float:
        case.forward()
        return float((plain(case.out) * plain(case.delta)).sum())

    case.forward()
    case.back()
    pairs = zip(vars(case.weights).values(), vars(case.gradients).values(), strict=True)
    for given, found in (*pairs, (case.x, case.grad_input)):
        assert_gradient(objective, plain(given), plain(found))


def test_a_mask_carries_the_state_on(engine: Engine) -> None:
    """The steps that count give what they would give alone."""
    mask = np.array([[0, 1, 0, 0, 1, 1, 0]], np.float32)
    counted = np.flatnonzero(mask[0])
    case, alone = Case(engine, (1, 7, 3, 18), mask), Case(engine, (1, 3, 3, 18))
    engine.upload(alone.x, get(engine, case.x)[:, counted].copy())
    engine.wait()
    for one in (case, alone):
        one.forward()
    out, wanted = get(engine, case.out)[0], get(engine, alone.out)[0]
    assert (out[0] == 0).all()
    np.testing.assert_allclose(out[counted], wanted, atol=1e-6)
    np.testing.assert_array_equal(out[[2, 3, 6]], out[[1, 1, 5]])


def test_weights_that_do_not_learn_need_no_gradient(engine: Engine) -> None:
    case = Case(engine, (3, 3, 5, 7))
    case.forward()
    case.back()
    wanted, grad_input = get(engine, case.grad_input), engine.empty(case.x.shape)
    case.forward()
    arrays = (case.delta, case.x, case.kept, case.scratch, None)
    lstm_gradient(engine, case.weights, *arrays, grad_input=grad_input)
    np.testing.assert_array_equal(get(engine, grad_input), wanted)


@pytest.mark.integration
def test_it_is_what_pytorch_computes(engine: Engine) -> None:
    torch = pytest.importorskip("torch")
    case = Case(engine, (3, 5, 4, 6))
    case.forward()
    case.back()
    network = torch.nn.LSTM(4, 6, batch_first=True)
    by_input, by_hidden, bias = (get(engine, array) for array in vars(case.weights).values())
    with torch.no_grad():
        network.weight_ih_l0.copy_(torch.from_numpy(by_input.T))
        network.weight_hh_l0.copy_(torch.from_numpy(by_hidden.T))
        network.bias_ih_l0.copy_(torch.from_numpy(bias))
        network.bias_hh_l0.zero_()
    x = torch.from_numpy(get(engine, case.x)).requires_grad_()
    out, _ = network(x)
    out.backward(torch.from_numpy(get(engine, case.delta)))
    wanted = {
        "out": out.detach(),
        "grad_input": x.grad,
        "by_input": network.weight_ih_l0.grad.T,
        "by_hidden": network.weight_hh_l0.grad.T,
        "bias": network.bias_ih_l0.grad,
    }
    for name, array in case.results().items():
        np.testing.assert_allclose(
            get(engine, array), wanted[name].numpy(), atol=5e-5, rtol=1e-4, err_msg=name
        )


def test_gates_that_are_wide_open_or_shut_do_not_overflow(engine: Engine) -> None:
    case = Case(engine, (3, 3, 5, 18), spread=1e6)
    case.forward()
    case.back()
    for array in case.results().values():
        assert np.isfinite(get(engine, array)).all()


def test_a_nan_stays(engine: Engine) -> None:
    case = Case(engine, (3, 3, 5, 18))
    x = get(engine, case.x)
    x[1, 0, 0] = np.nan
    engine.upload(case.x, x)
    engine.wait()
    case.forward()
    case.back()
    spoiled = np.isnan(get(engine, case.out))
    assert spoiled[1].all()
    assert not spoiled[[0, 2]].any()
    assert np.isnan(get(engine, case.gradients.bias)).all()


def test_shapes_that_do_not_fit_are_refused(engine: Engine) -> None:
    def make(*shape: int) -> Array:
        return engine.empty(shape)

    weights = LstmWeights(make(3, 8), make(2, 8), make(8))
    x, out, kept, scratch = make(5, 4, 3), make(5, 4, 2), make(240), make(lstm_workspace_size(5, 2))
    with pytest.raises(KernelError, match=r"expected shape \[240\], got \[200\]"):
        lstm(engine, weights, x, out, make(200), scratch)
    with pytest.raises(KernelError, match=r"expected shape \[5, 4, 3\]"):
        lstm(engine, weights, make(5, 3, 3), out, kept, scratch)
    with pytest.raises(KernelError, match="lstm takes sequences"):
        lstm(engine, weights, make(20, 3), out, kept, scratch)
    with pytest.raises(KernelError, match="shapes do not fit the form nn"):
        lstm(engine, weights, make(5, 4, 7), out, kept, scratch)
    with pytest.raises(KernelError, match=r"expected shape \[5, 4\]"):
        lstm_gradient(engine, weights, out, x, kept, scratch, weights, mask=make(5))
