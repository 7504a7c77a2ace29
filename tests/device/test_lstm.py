import numpy as np
import pytest

from paramserver_kernels.engine.arrays import Array
from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops.lstm import (
    LstmWeights,
    lstm,
    lstm_gradient,
    lstm_saved_size,
    lstm_workspace_size,
)
from paramserver_kernels.reference.float64 import Float64Engine
from tests.device.arrays import as_numpy, get, normal, put
from tests.device.gradients import assert_gradient

SHAPES = [(1, 1, 1, 1), (3, 3, 5, 7), (4, 2, 20, 16), (33, 4, 10, 35), (11, 3, 5, 32)]


class Case:
    """The inputs and outputs of one LSTM call; `shape` is (batch, steps, inputs, units)."""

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
        self.grad_output = put(engine, normal(5, batch, steps, units))
        self.out = engine.empty(self.grad_output.shape)
        self.grad_input = engine.empty(self.x.shape)
        self.saved = engine.empty((lstm_saved_size(batch, steps, units),))
        self.scratch = engine.empty((lstm_workspace_size(batch, units),))
        self.gradients = LstmWeights(
            *(engine.empty(array.shape) for array in vars(self.weights).values())
        )

    def forward(self) -> None:
        arrays = (self.x, self.out, self.saved, self.scratch)
        lstm(self.engine, self.weights, *arrays, mask=self.mask)

    def backward(self) -> None:
        # Other layers may overwrite the workspace between the passes.
        self.engine.upload(self.scratch, np.full(self.scratch.shape, np.nan, np.float32))
        self.engine.wait()
        arrays = (self.grad_output, self.x, self.saved, self.scratch, self.gradients)
        lstm_gradient(
            self.engine, self.weights, *arrays, grad_input=self.grad_input, mask=self.mask
        )

    def results(self) -> dict[str, Array]:
        return {"out": self.out, "grad_input": self.grad_input, **vars(self.gradients)}


def step_mask(batch: int, steps: int) -> np.ndarray:
    """Return a mask that hides the first step of one sequence and all but the first of another."""
    mask = np.ones((batch, steps), np.float32)
    mask[0, 0] = mask[-1, 1:] = 0
    return mask


@pytest.mark.parametrize("masked", [False, True])
@pytest.mark.parametrize("shape", SHAPES, ids=str)
def test_matches_float64(engine: Engine, shape: tuple[int, int, int, int], masked: bool) -> None:
    mask = step_mask(*shape[:2]) if masked else None
    actual = Case(engine, shape, mask)
    exact = Case(Float64Engine(), shape, mask)
    for case in (actual, exact):
        case.forward()
        case.backward()
    expected = exact.results()
    for name, array in actual.results().items():
        scale = max(1.0, float(np.abs(as_numpy(expected[name])).max()))
        np.testing.assert_allclose(
            get(engine, array) / scale, as_numpy(expected[name]) / scale, atol=2e-5, err_msg=name
        )


@pytest.mark.parametrize(
    "shape",
    [(1, 1, 3, 32), (7, 2, 3, 32), pytest.param((75, 4, 5, 96), marks=pytest.mark.heavy)],
    ids=str,
)
def test_whole_sequences_equal_single_steps(
    engine: Engine, shape: tuple[int, int, int, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    def compute() -> dict[str, np.ndarray]:
        case = Case(engine, shape, step_mask(*shape[:2]))
        case.forward()
        case.backward()
        return {name: get(engine, array) for name, array in case.results().items()}

    whole = compute()
    monkeypatch.setattr("paramserver_kernels.ops.lstm.SEQUENCE_UNITS", ())
    for name, expected in compute().items():
        np.testing.assert_array_equal(whole[name], expected, err_msg=name)


@pytest.mark.parametrize("masked", [False, True])
def test_gradients_match_finite_differences(masked: bool) -> None:
    case = Case(Float64Engine(), (2, 3, 3, 4), step_mask(2, 3) if masked else None)

    def objective() -> float:
        case.forward()
        return float((as_numpy(case.out) * as_numpy(case.grad_output)).sum())

    case.forward()
    case.backward()
    pairs = zip(vars(case.weights).values(), vars(case.gradients).values(), strict=True)
    for given, actual in (*pairs, (case.x, case.grad_input)):
        assert_gradient(objective, as_numpy(given), as_numpy(actual))


def test_masked_steps_carry_state_over(engine: Engine) -> None:
    """The unmasked steps give the same output as a sequence without the masked ones."""
    mask = np.array([[0, 1, 0, 0, 1, 1, 0]], np.float32)
    counted = np.flatnonzero(mask[0])
    case = Case(engine, (1, 7, 3, 18), mask)
    alone = Case(engine, (1, 3, 3, 18))
    engine.upload(alone.x, get(engine, case.x)[:, counted].copy())
    engine.wait()
    for one in (case, alone):
        one.forward()
    out = get(engine, case.out)[0]
    expected = get(engine, alone.out)[0]
    assert (out[0] == 0).all()
    np.testing.assert_allclose(out[counted], expected, atol=1e-6)
    np.testing.assert_array_equal(out[[2, 3, 6]], out[[1, 1, 5]])


def test_weight_gradients_can_be_skipped(engine: Engine) -> None:
    case = Case(engine, (3, 3, 5, 7))
    case.forward()
    case.backward()
    expected = get(engine, case.grad_input)
    grad_input = engine.empty(case.x.shape)
    case.forward()
    arrays = (case.grad_output, case.x, case.saved, case.scratch, None)
    lstm_gradient(engine, case.weights, *arrays, grad_input=grad_input)
    np.testing.assert_array_equal(get(engine, grad_input), expected)


@pytest.mark.integration
def test_matches_pytorch(engine: Engine) -> None:
    torch = pytest.importorskip("torch")
    case = Case(engine, (3, 5, 4, 6))
    case.forward()
    case.backward()
    network = torch.nn.LSTM(4, 6, batch_first=True)
    weight_ih, weight_hh, bias = (get(engine, array) for array in vars(case.weights).values())
    with torch.no_grad():
        network.weight_ih_l0.copy_(torch.from_numpy(weight_ih.T))
        network.weight_hh_l0.copy_(torch.from_numpy(weight_hh.T))
        network.bias_ih_l0.copy_(torch.from_numpy(bias))
        network.bias_hh_l0.zero_()
    x = torch.from_numpy(get(engine, case.x)).requires_grad_()
    out, _ = network(x)
    out.backward(torch.from_numpy(get(engine, case.grad_output)))
    expected = {
        "out": out.detach(),
        "grad_input": x.grad,
        "weight_ih": network.weight_ih_l0.grad.T,
        "weight_hh": network.weight_hh_l0.grad.T,
        "bias": network.bias_ih_l0.grad,
    }
    for name, array in case.results().items():
        np.testing.assert_allclose(
            get(engine, array), expected[name].numpy(), atol=5e-5, rtol=1e-4, err_msg=name
        )


def test_saturated_gates_do_not_overflow(engine: Engine) -> None:
    case = Case(engine, (3, 3, 5, 18), spread=1e6)
    case.forward()
    case.backward()
    for array in case.results().values():
        assert np.isfinite(get(engine, array)).all()


def test_nan_propagates(engine: Engine) -> None:
    case = Case(engine, (3, 3, 5, 18))
    x = get(engine, case.x)
    x[1, 0, 0] = np.nan
    engine.upload(case.x, x)
    engine.wait()
    case.forward()
    case.backward()
    is_nan = np.isnan(get(engine, case.out))
    assert is_nan[1].all()
    assert not is_nan[[0, 2]].any()
    assert np.isnan(get(engine, case.gradients.bias)).all()


def test_invalid_shapes_are_rejected(engine: Engine) -> None:
    def make(*shape: int) -> Array:
        return engine.empty(shape)

    weights = LstmWeights(make(3, 8), make(2, 8), make(8))
    x = make(5, 4, 3)
    out = make(5, 4, 2)
    saved = make(240)
    scratch = make(lstm_workspace_size(5, 2))
    with pytest.raises(KernelError, match=r"expected shape \[240\], got \[200\]"):
        lstm(engine, weights, x, out, make(200), scratch)
    with pytest.raises(KernelError, match=r"expected shape \[5, 4, 3\]"):
        lstm(engine, weights, make(5, 3, 3), out, saved, scratch)
    with pytest.raises(KernelError, match="lstm: expected 3-D arrays"):
        lstm(engine, weights, make(20, 3), out, saved, scratch)
    with pytest.raises(KernelError, match="invalid shapes for layout nn"):
        lstm(engine, weights, make(5, 4, 7), out, saved, scratch)
    with pytest.raises(KernelError, match=r"expected shape \[5, 4\]"):
        lstm_gradient(engine, weights, out, x, saved, scratch, weights, mask=make(5))
