"""Train a handwritten digit classifier in JAX, on workers that may fail, join and leave.

pip install "paramserver[jax]"
paramserver run --peers 2 examples/jax_digits.py
"""

from importlib import resources

import jax
import jax.numpy as jnp
import numpy as np

import paramserver.jax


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


def dense(key, inputs, units):
    """Return the initial parameters of a dense layer."""
    return {"w": jax.random.normal(key, (inputs, units)) / inputs**0.5, "b": jnp.zeros(units)}


def main():
    """Train on the first 1,437 images, and test on the other 360."""
    rows = np.loadtxt(
        resources.files("nodes.builtin.data") / "bundled/digits.csv.gz", delimiter=","
    )
    x, y = np.float32(rows[:, :64] / 16), rows[:, 64].astype(np.int32)
    keys = jax.random.split(jax.random.key(0))
    params = {"hidden": dense(keys[0], 64, 64), "output": dense(keys[1], 64, 10)}
    optimizer = paramserver.Optimizer(name="adamw", learning_rate=0.01, warmup=20, clip_norm=1.0)

    run = paramserver.jax.prepare(params, (x[:1437], y[:1437]), optimizer=optimizer, batch_size=64)
    for batch in run.batches(epochs=15):
        loss, grads = loss_and_grads(run.params, batch, run.key)
        run.push(loss, grads)

    # Only one worker gets here, with the final parameters.
    predictions = predict(run.params, x[1437:]).argmax(axis=1)
    print(f"accuracy {(predictions == y[1437:]).mean():.3f}")


if __name__ == "__main__":
    main()
