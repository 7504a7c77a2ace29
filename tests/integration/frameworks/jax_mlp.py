"""A JAX script with dropout, token weights, optax, and stand-ins for the objects of Flax NNX."""

from __future__ import annotations

import sys
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np
import optax

import paramserver.jax
from tests.harness.gate import gate

EPOCHS = 3
EXAMPLES = 316
"""The number of examples, which gives ten steps per epoch, the last one short."""
BATCH_SIZE = 32
MICROBATCHES = 2
OPTIMIZER = optax.chain(
    optax.clip_by_global_norm(0.5), optax.adamw(optax.cosine_decay_schedule(0.02, 30))
)


class Pytree:
    """Has the behavior of ``nnx.Pytree`` on which the adapter relies. Its flags are static."""

    def __init__(self, **attributes: Any) -> None:
        vars(self).update(attributes)

    def __init_subclass__(cls) -> None:
        def flatten(node: Any) -> Any:
            names = sorted(name for name, value in vars(node).items() if type(value) is not bool)
            return [(jax.tree_util.GetAttrKey(name), vars(node)[name]) for name in names], names

        jax.tree_util.register_pytree_with_keys(
            cls, flatten, lambda names, values: cls(**dict(zip(names, values, strict=True)))
        )


class Module(Pytree):
    pass


class Variable(Pytree):
    def __init__(self, value: Any) -> None:
        self.value = value

    def get_raw_value(self) -> Any:
        return self.value

    def set_raw_value(self, value: Any) -> None:
        self.value = value


Param, BatchStat, MetricState, RngState = (
    type(name, (Variable,), {}) for name in ("Param", "BatchStat", "MetricState", "RngState")
)
RngKey = type("RngKey", (RngState,), {})


def initial_params() -> Any:
    random = np.random.default_rng(0)
    layers = [
        {"w": np.float32(random.normal(0, 0.3, shape)), "b": np.zeros(shape[1], np.float32)}
        for shape in [(12, 33), (33, 4)]
    ]
    return jax.device_put({"layers": layers, "scale": np.float32(1)})


def batches(epoch: int) -> list[dict[str, Any]]:
    """Return shuffled examples of 4 learnable classes. Those with the label -1 stand for padding."""
    random = np.random.default_rng(1)
    x = np.float32(random.normal(size=(EXAMPLES, 12)))
    y = np.where(random.random(EXAMPLES) < 0.3, -1, (x @ random.normal(size=(12, 4))).argmax(1))
    order = np.random.default_rng(epoch).permutation(EXAMPLES)
    steps = np.split(order, range(BATCH_SIZE, EXAMPLES, BATCH_SIZE))
    return [{"x": x[rows], "y": y[rows]} for rows in steps]


@jax.jit
@jax.value_and_grad
def loss_and_grads(params: Any, batch: Any, key: Any, keep: float = 0.8) -> Any:
    hidden, last = params["layers"]
    y = batch["y"]
    x = jnp.tanh(batch["x"] @ hidden["w"] + hidden["b"])
    x = x * jax.random.bernoulli(key, keep, x.shape)
    scores = jax.nn.log_softmax(params["scale"] * (x @ last["w"] + last["b"]))
    return -(scores[jnp.arange(len(y)), y] * (y >= 0)).sum() / (y >= 0).sum()


@jax.jit
def update(params: Any, opt_state: Any, grads: Any) -> Any:
    updates, opt_state = OPTIMIZER.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state


def flatten(tree: Any) -> Any:
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(tree)])


def train(microbatches: int = MICROBATCHES, keep: float = 0.8) -> tuple[Any, Any]:
    """Train, and return the run and the module with the statistics of the inputs."""
    statistics: Any = Module(mean=BatchStat(jnp.zeros(12)), count=MetricState(jnp.array(0)))
    params = initial_params()
    run = paramserver.jax.prepare(
        statistics, params=params, opt_state=OPTIMIZER.init(params), microbatches=microbatches
    )
    state = run.state
    for epoch in run.epochs(EPOCHS):
        for batch in run.steps(batches(epoch)):
            for part in batch:
                gate(run.step)
                loss, grads = loss_and_grads(state.params, part, run.key, keep)
                run.accumulate(loss, grads, weight=(part["y"] >= 0).sum())
                statistics.mean.value = 0.9 * statistics.mean.value + 0.1 * part["x"].mean(0)
                statistics.count.value += len(part["y"])
            state.params, state.opt_state = update(state.params, state.opt_state, run.grads)
    return run, statistics


if __name__ == "__main__":
    run, statistics = train()
    if run.is_main:
        np.save(sys.argv[1], flatten((run.state.params, statistics)))
