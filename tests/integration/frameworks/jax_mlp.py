"""A JAX MLP with dropout and token weights, trained by a run or by optax. It is also a script."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import jax
import jax.numpy as jnp
import numpy as np

import paramserver.jax
from nodes.frameworks.description import DataInfo
from nodes.frameworks.jax.run import random_key
from nodes.frameworks.worker.sampling import Sampler
from paramserver.base.spans import Span
from paramserver.training.task import MicrobatchInfo
from tests.harness.gate import gate

SEED, EXAMPLES, BATCH_SIZE, MICROBATCHES = 3, 316, 32, 4
"""Ten steps per epoch, the last one short."""
OPTIMIZER = paramserver.Optimizer(
    name="adamw",
    learning_rate={"kind": "cosine", "start": 0.02, "steps": 50},
    warmup=5,
    weight_decay=0.1,
    clip_norm=0.5,
)


def initial_params() -> Any:
    random = np.random.default_rng(0)
    return {
        "layers": [
            {"w": np.float32(random.normal(0, 0.3, shape)), "b": np.zeros(shape[1], np.float32)}
            for shape in [(12, 33), (33, 4)]
        ],
        "scale": np.float32(1),
    }


def dataset() -> dict[str, Any]:
    """Return examples of 4 learnable classes. Those with the label -1 stand for padding."""
    random = np.random.default_rng(1)
    x = np.float32(random.normal(size=(EXAMPLES, 12)))
    y = (x @ random.normal(size=(12, 4))).argmax(1)
    return {"x": x, "y": np.where(random.random(EXAMPLES) < 0.3, -1, y)}


def mean_loss(params: Any, batch: Any, key: Any) -> Any:
    (hidden, last), y = params["layers"], batch["y"]
    x = jnp.tanh(batch["x"] @ hidden["w"] + hidden["b"])
    x = x * jax.random.bernoulli(key, 0.8, x.shape)
    scores = jax.nn.log_softmax(params["scale"] * (x @ last["w"] + last["b"]))
    return -(scores[jnp.arange(len(y)), y] * (y >= 0)).sum() / (y >= 0).sum()


loss_and_grads = jax.jit(jax.value_and_grad(mean_loss))


def prepare(**changes: Any) -> paramserver.jax.JaxRun:
    arguments = {"params": initial_params(), "dataset": dataset(), "optimizer": OPTIMIZER}
    arguments |= {"batch_size": BATCH_SIZE, "microbatches": MICROBATCHES, "seed": SEED}
    return paramserver.jax.prepare(**arguments | changes)


def train_elastic(run: paramserver.jax.JaxRun, epochs: int = 5) -> Any:
    """Train as one worker of a run, and return the final parameters."""
    for batch in run.batches(epochs):
        gate(run.step)
        loss, grads = loss_and_grads(run.params, batch, run.key)
        run.push(loss, grads, weight=(batch["y"] >= 0).sum())
    return run.params


def steps(epochs: int, size: int = BATCH_SIZE) -> Iterator[list[tuple[Any, Any]]]:
    """Yield each step's microbatches with their keys, as a run assigns them."""
    data = dataset()
    sampler = Sampler(DataInfo(length=EXAMPLES, batch_size=size, shuffle=True), SEED)
    starts = [(epoch, start) for epoch in range(epochs) for start in range(0, EXAMPLES, size)]
    for step, (epoch, start) in enumerate(starts):
        spans = Span(start, min(start + size, EXAMPLES)).split(MICROBATCHES)
        batches = [
            sampler.microbatch(epoch, span.start, span.stop, MicrobatchInfo(step, index))
            for index, span in enumerate(spans)
            if span
        ]
        yield [
            ({name: array[sampler.indices(one)] for name, array in data.items()}, random_key(one))
            for one in batches
        ]


def train_optax(optimizer: Any, epochs: int = 5, size: int = BATCH_SIZE) -> Any:
    """Train in this process on each step's mean loss over all its labels; return the parameters."""
    import optax

    @jax.jit
    def update(params: Any, state: Any, total: Any, labels: Any) -> Any:
        updates, state = optimizer.update(jax.tree.map(lambda g: g / labels, total), state, params)
        return optax.apply_updates(params, updates), state

    params = initial_params()
    state = optimizer.init(params)
    for microbatches in steps(epochs, size):
        total, labels = jax.tree.map(np.zeros_like, params), 0
        for batch, key in microbatches:
            if count := int((batch["y"] >= 0).sum()):
                grads = jax.device_get(loss_and_grads(params, batch, key)[1])
                total = jax.tree.map(lambda t, g, count=count: t + count * g, total, grads)
                labels += count
        params, state = update(params, state, total, labels)
    return params


def flatten(params: Any) -> Any:
    return np.concatenate([np.ravel(leaf) for leaf in jax.tree.leaves(params)])


if __name__ == "__main__":
    np.save("final.npy", flatten(train_elastic(prepare())))
