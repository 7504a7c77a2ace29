"""Each loss against its float64 reference, and the reference against the textbook formula."""

from collections.abc import Callable

import numpy as np
import pytest

from paramserver_kernels.engine.interface import Engine
from paramserver_kernels.errors import KernelError
from paramserver_kernels.ops import losses
from tests.device.arrays import get, normal, put

NAMES = [
    "softmax_cross_entropy",
    "binary_cross_entropy",
    "mean_squared_error",
    "mean_absolute_error",
    "hinge",
]
LABELED = ["softmax_cross_entropy", "hinge"]
SHAPES = [(1, 1), (1, 10), (33, 3), (129, 17), (5, 70)]


def softmax(x: np.ndarray) -> np.ndarray:
    e: np.ndarray = np.exp(x - x.max(axis=1, keepdims=True))
    return e / e.sum(axis=1, keepdims=True)


def example(name: str, shape: tuple[int, int], spread: float) -> tuple[np.ndarray, np.ndarray]:
    """Return outputs and targets of a loss."""
    output = normal(1, *shape) * np.float32(spread)
    random = np.random.default_rng(2)
    if name in LABELED:
        target = random.integers(0, shape[1], shape[0], np.int32)
    elif name in ("mean_squared_error", "mean_absolute_error"):
        target = normal(2, *shape)
    else:
        target = softmax(normal(2, *shape) * 3)
        target[0, 0] = 0
    return output, target


def run_loss(
    engine: Engine, name: str, output: np.ndarray, target: np.ndarray, *weight: float
) -> tuple[np.ndarray, np.ndarray]:
    """Run a loss on an engine; return its gradient and stats."""
    grad_output = engine.empty(output.shape)
    stats = engine.empty((2,))
    rows = losses.workspace(engine, len(output))
    loss: Callable[..., None] = getattr(losses, name)
    loss(engine, put(engine, output), put(engine, target), grad_output, stats, rows, *weight)
    return get(engine, grad_output), get(engine, stats)


def reference_result(
    name: str, output: np.ndarray, target: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    """Return the float64 reference's gradient, and each example's loss and correctness flag."""
    grad_output = np.empty(output.shape)
    rows = np.empty((2, len(output)))
    reference: Callable[..., None] = getattr(losses, f"{name}_reference")
    exact = target if name in LABELED else target.astype(float)
    reference(output.astype(float), exact, grad_output, rows, output.shape[1])
    return grad_output, rows


def formula(name: str, x: np.ndarray, target: np.ndarray) -> float:
    """Return one example's loss by the textbook formula."""
    t = target
    if name == "softmax_cross_entropy":
        return float(-np.log(softmax(x[None])[0, t]))
    if name == "binary_cross_entropy":
        s = 1 / (1 + np.exp(-x))
        return float(-(t * np.log(s) + (1 - t) * np.log(1 - s)).mean())
    if name == "hinge":
        return float(max(0, *(1 + x[c] - x[t] for c in range(len(x)) if c != t)))
    return float(((x - t) ** 2 if name == "mean_squared_error" else np.abs(x - t)).mean())


@pytest.mark.parametrize("shape", SHAPES, ids=str)
@pytest.mark.parametrize("spread", [1.0, 200.0])
@pytest.mark.parametrize("name", NAMES)
def test_loss_and_gradient_match_float64(
    engine: Engine, name: str, shape: tuple[int, int], spread: float
) -> None:
    output, target = example(name, shape, spread)
    grad_output, stats = run_loss(engine, name, output, target)
    expected, rows = reference_result(name, output, target)
    np.testing.assert_allclose(grad_output, expected, rtol=1e-5, atol=1e-6)
    np.testing.assert_allclose(stats, rows.sum(axis=1), rtol=1e-5, atol=1e-5)


@pytest.mark.parametrize("name", NAMES)
def test_reference_matches_formula_and_finite_differences(name: str) -> None:
    output, target = example(name, (9, 5), 1.0)
    grad_output = np.empty(output.shape)
    output = output.astype(float)
    grad_output, rows = reference_result(name, output, target)
    for row in range(9):
        exact = target[row] if name in LABELED else target[row].astype(float)
        assert rows[0, row] == pytest.approx(formula(name, output[row], exact))
        for c in range(5):
            step = np.zeros(5)
            step[c] = 1e-6
            sides = (formula(name, output[row] + by, exact) for by in (step, -step))
            slope = np.subtract(*sides) / 2e-6
            assert grad_output[row, c] == pytest.approx(slope, abs=1e-7)


@pytest.mark.parametrize("name", NAMES)
@pytest.mark.parametrize("index", [0, 1, 16])
def test_nan_propagates_to_loss(engine: Engine, name: str, index: int) -> None:
    output, target = example(name, (3, 17), 1.0)
    output[1, index] = np.nan
    with np.errstate(invalid="ignore"):
        grad_output, stats = run_loss(engine, name, output, target)
    assert np.isnan(stats[0])
    assert np.isfinite(grad_output[[0, 2]]).all()


@pytest.mark.parametrize("name", LABELED)
def test_out_of_range_label_gives_nan(engine: Engine, name: str) -> None:
    for label in (-1, 4, 2**31 - 1):
        labels = np.array([0, label, 1], np.int32)
        grad_output, stats = run_loss(engine, name, normal(1, 3, 4), labels)
        assert np.isnan(stats[0])
        assert np.isnan(grad_output).any(axis=1).tolist() == [False, True, False]


@pytest.mark.parametrize("name", NAMES)
def test_weight_scales_loss_and_gradient_only(engine: Engine, name: str) -> None:
    output, target = example(name, (33, 17), 1.0)
    grad_output, stats = run_loss(engine, name, output, target)
    for weight in (0.25, -3.0, 0.0):
        actual = run_loss(engine, name, output, target, weight)
        np.testing.assert_array_equal(actual[0], grad_output * np.float32(weight))
        np.testing.assert_allclose(actual[1], stats * (weight, 1), rtol=1e-6)


def test_correct_predictions_are_counted_only_for_labels(engine: Engine) -> None:
    output = np.array([[2, -1, -1], [-1, 2, 1], [-3, -2, -1]], np.float32)
    signs = np.array([[1, -1, -1], [-1, 1, -1], [-1, -1, -1]], np.float32)
    for name, target, correct in (
        ("hinge", np.array([0, 2, 2], np.int32), 2),
        ("mean_squared_error", signs, 0),
        ("binary_cross_entropy", (signs + 1) / 2, 0),
    ):
        assert run_loss(engine, name, output, target)[1][1] == correct


def test_argmax_ties_go_to_first_class(engine: Engine) -> None:
    output = np.zeros((6, 70), np.float32)
    for row, largest in enumerate([(0, 16), (17, 33), (20, 35), (15, 69), (66, 68), (3, 67)]):
        output[row, list(largest)] = 1
    labels = np.array([0, 17, 35, 15, 66, 3], np.int32)
    assert run_loss(engine, "softmax_cross_entropy", output, labels)[1][1] == 5


def test_softmax_is_stable(engine: Engine) -> None:
    logits = np.array([[1e4, 0.0], [-1e4, 0.0]], np.float32)
    grad_output, stats = run_loss(
        engine, "softmax_cross_entropy", logits, np.array([0, 1], np.int32)
    )
    assert (grad_output.tolist(), stats.tolist()) == ([[0, 0], [0, 0]], [0, 2])
    expected = np.array([[1], [0]], np.float32)
    grad_output, stats = run_loss(engine, "binary_cross_entropy", logits[:, :1], expected)
    assert (grad_output.tolist(), stats.tolist()) == ([[0], [0]], [0, 0])


@pytest.mark.parametrize("name", LABELED)
def test_class_weights_scale_each_example(engine: Engine, name: str) -> None:
    output, labels = example(name, (129, 17), 2.0)
    expected, rows = reference_result(name, output, labels)
    weights = np.linspace(0.25, 8, 17, dtype=np.float32)
    factors = weights[labels] * 0.5
    grad = engine.empty(output.shape)
    stats = engine.empty((2,))
    arrays = put(engine, output), put(engine, labels), grad, stats
    getattr(losses, name)(engine, *arrays, losses.workspace(engine, 129), 0.5, put(engine, weights))
    np.testing.assert_allclose(get(engine, grad), expected * factors[:, None], atol=1e-5)
    np.testing.assert_allclose(get(engine, stats), [rows[0] @ factors, rows[1].sum()], rtol=1e-5)


@pytest.mark.parametrize("name", ["softmax_cross_entropy", "mean_squared_error"])
def test_sample_weights_scale_each_example(engine: Engine, name: str) -> None:
    output, target = example(name, (129, 17), 2.0)
    expected, rows = reference_result(name, output, target)
    weights = np.linspace(0, 3, 129, dtype=np.float32)
    grad = engine.empty(output.shape)
    stats = engine.empty((2,))
    arrays = put(engine, output), put(engine, target), grad, stats, losses.workspace(engine, 129)
    getattr(losses, name)(engine, *arrays, sample_weights=put(engine, weights))
    np.testing.assert_allclose(get(engine, grad), expected * weights[:, None], atol=1e-5)
    np.testing.assert_allclose(get(engine, stats), rows @ weights, rtol=1e-5)


def test_invalid_shapes_are_rejected(engine: Engine) -> None:
    logits = engine.empty((3, 4))
    stats = engine.empty((2,))
    rows = losses.workspace(engine, 3)
    labels = engine.empty((3,), np.int32)
    labeled = losses.softmax_cross_entropy
    dense = losses.mean_absolute_error
    with pytest.raises(KernelError, match=r"expected shape \[3\]"):
        labeled(engine, logits, engine.empty((4,), np.int32), logits, stats, rows)
    with pytest.raises(KernelError, match="target: expected int32"):
        labeled(engine, logits, engine.empty((3,), np.uint32), logits, stats, rows)
    with pytest.raises(KernelError, match="workspace holds 2 rows"):
        labeled(engine, logits, labels, logits, stats, losses.workspace(engine, 2))
    with pytest.raises(KernelError, match=r"expected shape \[3, 4\]"):
        dense(engine, logits, engine.empty((3, 3)), logits, stats, rows)
    with pytest.raises(KernelError, match="expected float32, got int32"):
        dense(engine, logits, engine.empty((3, 4), np.int32), logits, stats, rows)
    with pytest.raises(KernelError, match="same dtype and size"):
        engine.upload(logits, np.zeros((3, 4)))
