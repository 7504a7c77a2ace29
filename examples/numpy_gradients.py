"""Train a handwritten digit classifier with numpy gradients, in any number of processes.

Start a shard, then run this script in as many terminals as you like; workers can join at any time:

    paramserver start --embedded --listen 127.0.0.1:7000
    python examples/numpy_gradients.py 127.0.0.1:7000

All workers share one table of weights, which persists until you drop it:

    paramserver tables drop digits-numpy --join 127.0.0.1:7000
"""

import sys
from importlib import resources

import numpy as np

import paramserver

STEPS = 400
BATCH = 64


def gradients(weights, x, y):
    """Return the gradients of the mean cross-entropy of softmax(x w + b)."""
    logits = x @ weights["w"] + weights["b"]
    error = np.exp(logits - logits.max(axis=1, keepdims=True))
    error /= error.sum(axis=1, keepdims=True)
    error[np.arange(len(y)), y] -= 1
    return {"w": x.T @ error / len(y), "b": error.mean(axis=0)}


def main(address):
    """Train on the first 1,437 images, and test on the other 360."""
    rows = np.loadtxt(
        resources.files("nodes.builtin.data") / "bundled/digits.csv.gz", delimiter=","
    )
    x = rows[:, :64] / 16
    y = rows[:, 64].astype(int)
    random = np.random.default_rng()  # each process samples its own minibatches
    with paramserver.connect_sync(address) as client:
        table = client.create_table(
            "digits-numpy",
            {"w": np.zeros((64, 10)), "b": np.zeros(10)},
            optimizer=paramserver.Optimizer(name="adam", learning_rate=0.01),
            exist_ok=True,
        )
        for _ in range(STEPS):
            batch = random.integers(1437, size=BATCH)
            table.push(gradients(table.pull(), x[batch], y[batch]))
        weights = table.pull()
    predictions = (x[1437:] @ weights["w"] + weights["b"]).argmax(axis=1)
    print(f"accuracy {(predictions == y[1437:]).mean():.3f}")


if __name__ == "__main__":
    main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7000")
