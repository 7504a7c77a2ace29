"""One CD-1 training step of a restricted Boltzmann machine (Hinton 2002), in PyTorch and JAX.

Like our implementation, both compute the gradient, the reconstruction cross-entropy and the
pseudo-likelihood. They use different random numbers, so the losses agree only to about 1e-3.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from nodes.builtin.data.arrays.assemble import from_arrays
from nodes.builtin.data.schema import Schema
from nodes.builtin.models import Model
from nodes.builtin.models.pretraining.config import PretrainConfig
from nodes.builtin.models.pretraining.plan import Pretraining
from scripts.benchmarks.suites.kernels.networks import LEARNING_RATE, initial_tensors, minibatches

NETWORK = "rbm"


def build_pretraining(model: Model) -> Pretraining:
    """Return the RBM pretraining plan for a model's first layer, for inputs in [0, 1]."""
    x = np.zeros((1, model.inputs), np.float32)
    y = np.zeros(1, np.int32)
    schema = Schema("classification", (model.inputs,), model.outputs)
    dataset = from_arrays("random", schema, train=(x, y))
    config = PretrainConfig(method="rbm", epochs=(1,), visible=("binary",))
    return Pretraining(model.config, config, dataset)


def torch_step(torch: Any, compiled: Any, model: Model, batch: int) -> Any:
    """Return a function that runs one PyTorch RBM step on the minibatch with a given index."""
    weight, bias = (torch.from_numpy(tensor) for tensor in initial_tensors(model)[:2])
    visible = torch.zeros(model.inputs)
    data = [torch.from_numpy(x) for x, _ in minibatches(model, batch)]
    rows = torch.arange(batch)

    def learn(x: Any, flipped: Any) -> Any:
        hidden_probs = torch.sigmoid(x @ weight + bias)
        logits = torch.bernoulli(hidden_probs) @ weight.T + visible
        error = torch.nn.functional.binary_cross_entropy_with_logits(logits, x, reduction="sum")
        samples = torch.bernoulli(torch.sigmoid(logits))
        sample_probs = torch.sigmoid(samples @ weight + bias)
        bits = (x > 0.5).float()
        pre_activation = bits @ weight + bias
        sign = 1 - 2 * bits[rows, flipped]
        flipped_activation = pre_activation + sign[:, None] * weight[flipped]
        softplus = torch.nn.functional.softplus
        change = (softplus(flipped_activation) - softplus(pre_activation)).sum(1) + sign * visible[
            flipped
        ]
        likelihood = -model.inputs * softplus(change).sum()
        weight.add_(x.T @ hidden_probs - samples.T @ sample_probs, alpha=LEARNING_RATE / batch)
        bias.add_((hidden_probs - sample_probs).sum(0), alpha=LEARNING_RATE / batch)
        visible.add_((x - samples).sum(0), alpha=LEARNING_RATE / batch)
        return error, likelihood

    run = compiled(learn) if compiled is not None else learn

    def step(number: int) -> float:
        with torch.no_grad():
            flipped = torch.randint(model.inputs, (batch,))
            error, likelihood = run(data[number], flipped)
        return float(error.item()) / batch + 0 * float(likelihood.item())

    return step


def jax_step(jax: Any, model: Model, batch: int) -> Any:
    """Return a function that runs one JAX RBM step on the minibatch with a given index."""
    numpy = jax.numpy
    random = jax.random
    weights = [*map(numpy.asarray, initial_tensors(model)[:2]), numpy.zeros(model.inputs)]
    data = [x for x, _ in minibatches(model, batch)]
    key = random.key(1)
    rows = np.arange(batch)

    def learn(weights: Any, key: Any, x: Any) -> Any:
        weight, bias, visible = weights
        key, first, second, third = random.split(key, 4)
        hidden_probs = jax.nn.sigmoid(x @ weight + bias)
        logits = random.bernoulli(first, hidden_probs).astype(x.dtype) @ weight.T + visible
        error = (jax.nn.softplus(logits) - x * logits).sum()
        samples = random.bernoulli(second, jax.nn.sigmoid(logits)).astype(x.dtype)
        sample_probs = jax.nn.sigmoid(samples @ weight + bias)
        bits = (x > 0.5).astype(x.dtype)
        pre_activation = bits @ weight + bias
        flipped = random.randint(third, (batch,), 0, model.inputs)
        sign = 1 - 2 * bits[rows, flipped]
        flipped_activation = pre_activation + sign[:, None] * weight[flipped]
        change = (jax.nn.softplus(flipped_activation) - jax.nn.softplus(pre_activation)).sum(
            1
        ) + sign * visible[flipped]
        likelihood = -model.inputs * jax.nn.softplus(change).sum()
        rate = LEARNING_RATE / batch
        new = [
            weight + rate * (x.T @ hidden_probs - samples.T @ sample_probs),
            bias + rate * (hidden_probs - sample_probs).sum(0),
            visible + rate * (x - samples).sum(0),
        ]
        return new, key, error, likelihood

    jitted = jax.jit(learn, donate_argnums=0)

    def step(number: int) -> float:
        nonlocal weights, key
        weights, key, error, likelihood = jitted(weights, key, data[number])
        return float(error) / batch + 0 * float(likelihood)

    return step
