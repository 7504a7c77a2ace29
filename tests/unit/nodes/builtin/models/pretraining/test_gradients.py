"""Pretraining gradients in float64, compared with their formulas in plain NumPy."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest

from nodes.builtin.data import load_dataset
from nodes.builtin.data.config import DataConfig
from nodes.builtin.learning.learner import Learner
from nodes.builtin.learning.options import BatchPosition
from nodes.builtin.models import ModelConfig
from nodes.builtin.models.pretraining.config import PretrainConfig
from nodes.builtin.models.pretraining.plan import Pretraining, PretrainingStage
from nodes.builtin.models.pretraining.step import FIRST_STREAM_ID
from paramserver.training.task import MicrobatchInfo, StepResult
from paramserver_kernels.ops.random import rng_state, uniforms
from paramserver_kernels.reference.float64 import Float64Engine

Doubles = npt.NDArray[np.float64]
ROWS = 6
PLACE = BatchPosition(3, 1, 12, MicrobatchInfo(step=5, microbatch=1, microbatches=2, examples=10))


def plan(**pretrain: Any) -> Pretraining:
    """Return the pretraining plan of a small network on digits."""
    layers = [{"units": 7, "activation": "sigmoid"}, {"units": 5, "activation": "sigmoid"}, {}]
    values = {"method": "rbm", "epochs": 1, **pretrain}
    return Pretraining(
        ModelConfig.model_validate({"layers": layers}),
        PretrainConfig.model_validate(values),
        load_dataset(DataConfig(source="digits")),
    )


def sigmoid(x: Doubles) -> Doubles:
    actual: Doubles = 1 / (1 + np.exp(-x))
    return actual


class StageStep:
    """One step of the second pretraining stage, with its tensors."""

    def __init__(self, pretraining: Pretraining, rng: np.random.Generator) -> None:
        self.pretraining = pretraining
        self.stage = pretraining.stages[1]
        self.weights = rng.standard_normal(pretraining.model.size) * 0.5
        if self.stage.chains is not None:
            self._view(self.weights, self.stage.chains)[:] = rng.random((8, 5)).round()
        self.x = rng.random((ROWS, 64)).astype(np.float32)
        self.learner = Learner(Float64Engine(), pretraining.model, ROWS, pretraining=pretraining)
        self.gradient = np.full(pretraining.model.size, np.nan)
        self.result = self.step(self.weights, self.gradient)
        first = pretraining.stages[0]
        self.v = sigmoid(self.x.astype(float) @ self.get(first.weight) + self.get(first.bias))
        tensors = self.stage.weight, self.stage.bias, self.stage.visible_bias
        self.w, self.b, self.c = map(self.get, tensors)

    @staticmethod
    def _view(flat: Doubles, tensor: Any) -> Doubles:
        return flat[tensor.offset : tensor.offset + tensor.size].reshape(tensor.shape)

    def get(self, tensor: Any) -> Doubles:
        return self._view(self.weights, tensor)

    def grad(self, tensor: Any) -> Doubles:
        return self._view(self.gradient, tensor)

    def step(self, weights: Doubles, gradient: Doubles) -> StepResult:
        labels = np.zeros(ROWS, np.int32)
        return self.learner.gradient(weights.copy(), self.x, labels, gradient, PLACE)

    def assert_gradient(self, w: Doubles, b: Doubles, c: Doubles) -> None:
        stage = self.stage
        for tensor, expected in ((stage.weight, w), (stage.bias, b), (stage.visible_bias, c)):
            np.testing.assert_allclose(self.grad(tensor), expected, rtol=1e-9, atol=1e-11)
            self.grad(tensor)[:] = 0
        if stage.chains is not None:
            self.grad(stage.chains)[:] = 0
        assert not self.gradient.any(), "all other gradients must be zero"


def bits(place: npt.NDArray[np.int32], purpose: int) -> Callable[[Doubles], Doubles]:
    """Return a Bernoulli sampler that uses the same random numbers as the step."""
    return lambda p: (uniforms(place, *p.shape, FIRST_STREAM_ID + purpose) < p).astype(np.float64)


@pytest.mark.parametrize("k", [1, 3])
@pytest.mark.parametrize("persistent", [False, True])
def test_rbm_gradient_is_contrastive_divergence(
    k: int, persistent: bool, rng: np.random.Generator
) -> None:
    """Hinton 2002, equation 5, and Tieleman 2008: the negative phase minus the positive phase."""
    extra = {"persistent": True, "chains": 8} if persistent else {}
    case = StageStep(plan(k=k, **extra), rng)
    w = case.w
    b = case.b
    c = case.c
    v0 = case.v
    rows = rng_state(3, 1, 12)
    h0 = sigmoid(v0 @ w + b)
    state = bits(rows, 0)(h0)
    chain_rng = rows
    if persistent:
        assert case.stage.chains is not None
        stored = case.get(case.stage.chains)
        # the second microbatch's half of the chains
        state = stored[4:]
        chain_rng = rng_state(3, 5, 4)
    for i in range(k):
        vk = bits(chain_rng, 1 + 2 * i)(sigmoid(state @ w.T + c))
        hk = sigmoid(vk @ w + b)
        state = bits(chain_rng, 2 + 2 * i)(hk)
    factor = ROWS / len(vk)
    if persistent:
        assert case.stage.chains is not None
        pushed = case.grad(case.stage.chains)
        assert not pushed[:4].any()
        np.testing.assert_array_equal(pushed[4:], 10 * (stored[4:] - state))
    case.assert_gradient(
        factor * vk.T @ hk - v0.T @ h0,
        factor * hk.sum(axis=0) - h0.sum(axis=0),
        factor * vk.sum(axis=0) - v0.sum(axis=0),
    )
    reconstruction = sigmoid(bits(rows, 0)(h0) @ w.T + c)
    error = -(v0 * np.log(reconstruction) + (1 - v0) * np.log(1 - reconstruction)).sum()
    assert case.result.sums["loss"] == pytest.approx(error)


def test_sparsity_penalty_gradient(rng: np.random.Generator) -> None:
    """Hinton 2010, section 11: proportional to the mean activation minus the target."""
    seed = int(rng.integers(1 << 30))
    sparse, plain = (
        StageStep(plan(**keys), np.random.default_rng(seed))
        for keys in ({"sparsity": 0.1, "sparsity_cost": 0.5}, {})
    )
    h0 = sigmoid(plain.v @ plain.w + plain.b)
    factor = 0.5 * (h0.mean(axis=0) - 0.1)
    stage: PretrainingStage = plain.stage
    sparse.assert_gradient(
        plain.grad(stage.weight) + np.outer(plain.v.sum(axis=0), factor),
        plain.grad(stage.bias) + ROWS * factor,
        plain.grad(stage.visible_bias),
    )


@pytest.mark.parametrize("visible", ["binary", "gaussian"])
def test_autoencoder_gradient_matches_finite_differences(
    visible: str, rng: np.random.Generator
) -> None:
    """Vincent et al. 2008: the loss compares the corrupted input's reconstruction to the clean
    input.
    """
    case = StageStep(plan(method="autoencoder", visible=visible, corruption=0.4), rng)
    w = case.w
    b = case.b
    c = case.c
    v = case.v
    corrupted = np.where(
        uniforms(rng_state(3, 1, 12), ROWS, 7, FIRST_STREAM_ID) < np.float32(0.4), 0, v
    )
    actual = sigmoid(corrupted @ w + b) @ w.T + c
    if visible == "binary":
        loss = (np.logaddexp(0, actual) - v * actual).sum()
    else:
        loss = np.square(actual - v).sum()
    assert case.result.sums["loss"] == pytest.approx(loss)

    stage = case.stage
    other = np.empty_like(case.gradient)
    for tensor in (stage.weight, stage.bias, stage.visible_bias):
        for index in range(tensor.offset, tensor.offset + tensor.size):
            losses = []
            for step in (1e-6, -1e-6):
                perturbed = case.weights.copy()
                perturbed[index] += step
                losses.append(case.step(perturbed, other).sums["loss"])
            numeric = (losses[0] - losses[1]) / 2e-6
            assert case.gradient[index] == pytest.approx(numeric, rel=1e-6, abs=1e-6)


@pytest.mark.parametrize("units", ["gaussian", "softmax", "rectified", "continuous"])
def test_gibbs_samples_match_unit_type(units: str, rng: np.random.Generator) -> None:
    """The visible bias gradient is the sum of the visible samples minus the sum of the data."""
    hidden = "binary" if units == "continuous" else units
    pretraining = plan(visible=units, hidden=hidden)
    case = StageStep(pretraining, rng)
    assert case.result.finite
    v_model = case.grad(case.stage.visible_bias) + case.v.sum(axis=0)
    if units == "softmax":
        assert v_model.sum() == pytest.approx(ROWS)
    elif units == "continuous":
        assert ((v_model > 0) & (v_model < ROWS)).all()
    elif units == "rectified":
        assert (v_model > -1e-9).all()
    assert list(case.result.sums) == ["loss"]
