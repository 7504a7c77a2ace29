"""The steps of pretraining in float64 against their formulas, written out in plain numpy."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np
import numpy.typing as npt
import pytest

from nodes.data import load_dataset
from nodes.data.config import DataConfig
from nodes.models import ModelConfig
from nodes.pretraining.config import PretrainConfig
from nodes.pretraining.plan import Pretraining, Stage
from nodes.pretraining.step import PURPOSE
from nodes.worker.learner import Learner
from nodes.worker.step import Place
from paramserver.training.task import MicrobatchInfo, StepResult
from paramserver_kernels.ops.random import rng_state, uniforms
from paramserver_kernels.reference.float64 import Float64Engine

Doubles = npt.NDArray[np.float64]
ROWS = 6
PLACE = Place(3, 1, 12, MicrobatchInfo(step=5, microbatch=1, microbatches=2, examples=10))


def plan(**pretrain: Any) -> Pretraining:
    """Return the pretraining of the second layer of a small network on digits."""
    layers = [{"units": 7, "activation": "sigmoid"}, {"units": 5, "activation": "sigmoid"}, {}]
    values = {"method": "rbm", "epochs": 1, **pretrain}
    return Pretraining(
        ModelConfig.model_validate({"layers": layers}),
        PretrainConfig.model_validate(values),
        load_dataset(DataConfig(source="digits")),
    )


def sigmoid(x: Doubles) -> Doubles:
    found: Doubles = 1 / (1 + np.exp(-x))
    return found


class Trial:
    """One step of the second layer's machine, and its tensors."""

    def __init__(self, which: Pretraining, rng: np.random.Generator) -> None:
        self.which, self.stage = which, which.stages[1]
        self.weights = rng.standard_normal(which.model.size) * 0.5
        if self.stage.chains is not None:
            self._of(self.weights, self.stage.chains)[:] = rng.random((8, 5)).round()
        self.x = rng.random((ROWS, 64)).astype(np.float32)
        self.learner = Learner(Float64Engine(), which.model, ROWS, pretraining=which)
        self.gradient = np.full(which.model.size, np.nan)
        self.result = self.step(self.weights, self.gradient)
        first = which.stages[0]
        self.v = sigmoid(self.x.astype(float) @ self.get(first.weight) + self.get(first.bias))
        tensors = self.stage.weight, self.stage.bias, self.stage.visible_bias
        self.w, self.b, self.c = map(self.get, tensors)

    @staticmethod
    def _of(flat: Doubles, tensor: Any) -> Doubles:
        return flat[tensor.offset : tensor.offset + tensor.size].reshape(tensor.shape)

    def get(self, tensor: Any) -> Doubles:
        return self._of(self.weights, tensor)

    def by(self, tensor: Any) -> Doubles:
        return self._of(self.gradient, tensor)

    def step(self, weights: Doubles, gradient: Doubles) -> StepResult:
        labels = np.zeros(ROWS, np.int32)
        return self.learner.gradient(weights.copy(), self.x, labels, gradient, PLACE)

    def assert_gradient(self, w: Doubles, b: Doubles, c: Doubles) -> None:
        stage = self.stage
        for tensor, wanted in ((stage.weight, w), (stage.bias, b), (stage.visible_bias, c)):
            np.testing.assert_allclose(self.by(tensor), wanted, rtol=1e-9, atol=1e-11)
            self.by(tensor)[:] = 0
        if stage.chains is not None:
            self.by(stage.chains)[:] = 0
        assert not self.gradient.any(), "nothing else learns"


def bits(place: npt.NDArray[np.int32], purpose: int) -> Callable[[Doubles], Doubles]:
    """Return what samples bits by the step's own random numbers."""
    return lambda p: (uniforms(place, *p.shape, PURPOSE + purpose) < p).astype(np.float64)


@pytest.mark.parametrize("k", [1, 3])
@pytest.mark.parametrize("persistent", [False, True])
def test_the_gradient_is_contrastive_divergence(
    k: int, persistent: bool, rng: np.random.Generator
) -> None:
    """Hinton 2002, equation 5, and Tieleman 2008: the data's statistics less the chains'."""
    own = {"persistent": True, "chains": 8} if persistent else {}
    trial = Trial(plan(k=k, **own), rng)
    w, b, c, v0 = trial.w, trial.b, trial.c, trial.v
    rows = rng_state(3, 1, 12)
    h0 = sigmoid(v0 @ w + b)
    state, drawn = bits(rows, 0)(h0), rows
    if persistent:
        assert trial.stage.chains is not None
        held = trial.get(trial.stage.chains)
        state, drawn = held[4:], rng_state(3, 5, 4)  # the second microbatch's half of the chains
    for turn in range(k):
        vk = bits(drawn, 1 + 2 * turn)(sigmoid(state @ w.T + c))
        hk = sigmoid(vk @ w + b)
        state = bits(drawn, 2 + 2 * turn)(hk)
    more = ROWS / len(vk)
    if persistent:
        assert trial.stage.chains is not None
        pushed = trial.by(trial.stage.chains)
        assert not pushed[:4].any()
        np.testing.assert_array_equal(pushed[4:], 10 * (held[4:] - state))
    trial.assert_gradient(
        more * vk.T @ hk - v0.T @ h0,
        more * hk.sum(axis=0) - h0.sum(axis=0),
        more * vk.sum(axis=0) - v0.sum(axis=0),
    )
    back = sigmoid(bits(rows, 0)(h0) @ w.T + c)
    error = -(v0 * np.log(back) + (1 - v0) * np.log(1 - back)).sum()
    assert trial.result.sums["loss"] == pytest.approx(error)


def test_a_sparsity_target_moves_what_hidden_units_are_given(rng: np.random.Generator) -> None:
    """Hinton 2010, section 11: by the difference of the mean activation and the target."""
    seed = int(rng.integers(1 << 30))
    sparse, plain = (
        Trial(plan(**keys), np.random.default_rng(seed))
        for keys in ({"sparsity": 0.1, "sparsity_cost": 0.5}, {})
    )
    h0 = sigmoid(plain.v @ plain.w + plain.b)
    more = 0.5 * (h0.mean(axis=0) - 0.1)
    stage: Stage = plain.stage
    sparse.assert_gradient(
        plain.by(stage.weight) + np.outer(plain.v.sum(axis=0), more),
        plain.by(stage.bias) + ROWS * more,
        plain.by(stage.visible_bias),
    )


@pytest.mark.parametrize("visible", ["binary", "gaussian"])
def test_an_autoencoder_s_gradient_is_its_loss_s_derivative(
    visible: str, rng: np.random.Generator
) -> None:
    """Vincent et al. 2008: the loss of what the spoiled input gives, by the clean one."""
    trial = Trial(plan(method="autoencoder", visible=visible, corruption=0.4), rng)
    w, b, c, v = trial.w, trial.b, trial.c, trial.v
    spoiled = np.where(uniforms(rng_state(3, 1, 12), ROWS, 7, PURPOSE) < np.float32(0.4), 0, v)
    found = sigmoid(spoiled @ w + b) @ w.T + c
    if visible == "binary":
        loss = (np.logaddexp(0, found) - v * found).sum()
    else:
        loss = np.square(found - v).sum()
    assert trial.result.sums["loss"] == pytest.approx(loss)

    stage, other = trial.stage, np.empty_like(trial.gradient)
    for tensor in (stage.weight, stage.bias, stage.visible_bias):
        for index in range(tensor.offset, tensor.offset + tensor.size):
            losses = []
            for step in (1e-6, -1e-6):
                moved = trial.weights.copy()
                moved[index] += step
                losses.append(trial.step(moved, other).sums["loss"])
            numeric = (losses[0] - losses[1]) / 2e-6
            assert trial.gradient[index] == pytest.approx(numeric, rel=1e-6, abs=1e-6)


@pytest.mark.parametrize("units", ["gaussian", "softmax", "rectified", "continuous"])
def test_chains_have_the_moments_of_their_units(units: str, rng: np.random.Generator) -> None:
    """The visible biases' gradient is the sum of the chains' visible units less the data's."""
    hidden = "binary" if units == "continuous" else units
    which = plan(visible=units, hidden=hidden)
    trial = Trial(which, rng)
    assert trial.result.finite
    ends = trial.by(trial.stage.visible_bias) + trial.v.sum(axis=0)
    if units == "softmax":
        assert ends.sum() == pytest.approx(ROWS)
    elif units == "continuous":
        assert ((ends > 0) & (ends < ROWS)).all()
    elif units == "rectified":
        assert (ends > -1e-9).all()
    assert list(trial.result.sums) == ["loss"]
