"""Trains a digit classifier by pushing JAX pytrees through the client library."""

import sys
from importlib import resources

import jax
import jax.numpy as jnp
import numpy as np

import paramserver

STEPS = 300
BATCH = 64


def predict(weights, x):
    """Return the logits of the ten digits for each image."""
    *hidden, last = weights
    for layer in hidden:
        x = jax.nn.relu(x @ layer["w"] + layer["b"])
    return x @ last["w"] + last["b"]


@jax.jit
@jax.grad
def gradients(weights, x, y):
    """Return the gradients of the mean cross-entropy."""
    return -jax.nn.log_softmax(predict(weights, x))[jnp.arange(len(y)), y].mean()


def main(address):
    """Train on the first 1,437 images, and test on the other 360."""
    rows = np.loadtxt(
        resources.files("nodes.builtin.data") / "bundled/digits.csv.gz", delimiter=","
    )
    x = np.float32(rows[:, :64] / 16)
    y = rows[:, 64].astype(np.int32)
    random = np.random.default_rng()  # each process samples its own minibatches
    initial = [
        {"w": random.normal(scale=inputs**-0.5, size=(inputs, units)), "b": np.zeros(units)}
        for inputs, units in [(64, 32), (32, 10)]
    ]
    with paramserver.connect_sync(address) as client:
        table = client.create_table(
            "digits-jax",
            initial,
            optimizer=paramserver.Optimizer(name="adam", learning_rate=0.01),
            exist_ok=True,
        )
        for _ in range(STEPS):
            batch = random.integers(1437, size=BATCH)
            table.push(gradients(table.pull(), x[batch], y[batch]))
        weights = table.pull()
    predictions = predict(weights, x[1437:]).argmax(axis=1)
    print(f"accuracy {(predictions == y[1437:]).mean():.3f}")


if __name__ == "__main__":
    main(sys.argv[1])
