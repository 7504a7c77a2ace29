"""Implement a custom solver whose vectors are stored on the shards, next to the weights.

Start a cluster, then run this script:

    paramserver start --embedded --listen 127.0.0.1:7000
    python examples/custom_solver.py 127.0.0.1:7000

The method is that of Barzilai and Borwein (1988), whose step size follows from two dot products. The
script computes gradients with numpy; the shards compute the dot products and update the weights.
"""

import asyncio
import sys
from importlib import resources

import numpy as np

import paramserver

STEPS = 60


def gradients(weights, x, y):
    """Return the gradients of the mean cross-entropy of softmax(x w + b)."""
    logits = x @ weights["w"] + weights["b"]
    error = np.exp(logits - logits.max(axis=1, keepdims=True))
    error /= error.sum(axis=1, keepdims=True)
    error[np.arange(len(y)), y] -= 1
    return {"w": x.T @ error / len(y), "b": error.mean(axis=0)}


async def main(address):
    """Train on the first 1,437 images, and test on the other 360."""
    rows = np.loadtxt(
        resources.files("nodes.builtin.data") / "bundled/digits.csv.gz", delimiter=","
    )
    x = rows[:, :64] / 16
    y = rows[:, 64].astype(int)
    async with paramserver.connect(address) as client:
        zeros = {"w": np.zeros((64, 10)), "b": np.zeros(10)}
        table = await client.create_table("digits", zeros, exist_ok=True)
        async with table.vectors() as vectors:
            await vectors.put("g0", gradients(await table.pull(), x[:1437], y[:1437]))
            step = 1.0
            for number in range(STEPS):
                previous = f"g{number}"
                current = f"g{number + 1}"
                await vectors.compute({"weights": {"weights": 1.0, previous: -step}})
                await vectors.put(current, gradients(await table.pull(), x[:1437], y[:1437]))
                dots = [(previous, previous), (previous, current)]
                square, product = await vectors.compute(dots=dots, drop=[previous])
                step *= square / (square - product)
        weights = await table.pull()
        await client.drop_table("digits")
    predictions = (x[1437:] @ weights["w"] + weights["b"]).argmax(axis=1)
    print(f"accuracy {(predictions == y[1437:]).mean():.3f}")


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1] if len(sys.argv) > 1 else "127.0.0.1:7000"))
