"""Train a handwritten digit classifier in JAX, on workers that may fail, join and leave.

pip install ".[jax]" optax
paramserver run --peers 2 examples/jax_digits.py
"""

from importlib import resources

import jax
import jax.numpy as jnp
import numpy as np
import optax

import paramserver.jax

schedule = optax.warmup_cosine_decay_schedule(0.0, 0.02, warmup_steps=20, decay_steps=330)
optimizer = optax.chain(optax.clip_by_global_norm(1.0), optax.adamw(schedule))


def predict(params, x, key=None):
    """Return the logits of the ten digits for each image; with a key, apply dropout."""
    x = jax.nn.relu(x @ params["hidden"]["w"] + params["hidden"]["b"])
    if key is not None:
        x = x * jax.random.bernoulli(key, 0.9, x.shape) / 0.9
    return x @ params["output"]["w"] + params["output"]["b"]


@jax.jit
@jax.value_and_grad
def loss_and_grads(params, batch, key):
    """Return the mean cross-entropy and its gradient."""
    x, y = batch
    return -jax.nn.log_softmax(predict(params, x, key))[jnp.arange(len(y)), y].mean()


@jax.jit
def update(params, opt_state, grads):
    """Return the parameters and the optimizer's state after one step."""
    updates, opt_state = optimizer.update(grads, opt_state, params)
    return optax.apply_updates(params, updates), opt_state


def dense(key, inputs, units):
    """Return the initial parameters of a dense layer."""
    return {"w": jax.random.normal(key, (inputs, units)) / inputs**0.5, "b": jnp.zeros(units)}


def main():
    """Train on the first 1,437 images, and test on the other 360."""
    rows = np.loadtxt(
        resources.files("nodes.builtin.data") / "bundled/digits.csv.gz", delimiter=","
    )
    x = np.float32(rows[:, :64] / 16)
    y = rows[:, 64].astype(np.int32)
    keys = jax.random.split(jax.random.key(0))
    params = {"hidden": dense(keys[0], 64, 64), "output": dense(keys[1], 64, 10)}

    run = paramserver.jax.prepare(params=params, opt_state=optimizer.init(params))
    state = run.state
    for epoch in run.epochs(15):
        order = np.random.default_rng(epoch).permutation(1437)[: 22 * 64].reshape(22, 64)
        for batch in run.steps([(x[chosen], y[chosen]) for chosen in order]):
            for microbatch in batch:
                run.accumulate(*loss_and_grads(state.params, microbatch, run.key))
            state.params, state.opt_state = update(state.params, state.opt_state, run.grads)

    if run.is_main:
        predictions = predict(state.params, x[1437:]).argmax(axis=1)
        print(f"accuracy {(predictions == y[1437:]).mean():.3f}")


if __name__ == "__main__":
    main()
