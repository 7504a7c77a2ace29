"""Trains a digit classifier by pushing PyTorch tensors through the client library."""

import sys
from importlib import resources

import numpy as np
import torch
from torch.nn.functional import cross_entropy

import paramserver

STEPS = 300
BATCH = 64


def main(address):
    """Train on the first 1,437 images, and test on the other 360."""
    torch.set_num_threads(1)  # several processes share this machine's cores
    rows = np.loadtxt(
        resources.files("nodes.builtin.data") / "bundled/digits.csv.gz", delimiter=","
    )
    x = torch.tensor(rows[:, :64] / 16, dtype=torch.float32)
    y = torch.tensor(rows[:, 64], dtype=torch.long)
    model = torch.nn.Sequential(torch.nn.Linear(64, 32), torch.nn.ReLU(), torch.nn.Linear(32, 10))
    parameters = dict(model.named_parameters())

    def load(weights):
        model.load_state_dict({name: torch.from_numpy(w) for name, w in weights.items()})

    with paramserver.connect_sync(address) as client:
        table = client.create_table(
            "digits-pytorch",
            parameters,
            optimizer=paramserver.Optimizer(name="adam", learning_rate=0.01),
            exist_ok=True,
        )
        for _ in range(STEPS):
            load(table.pull())
            batch = torch.randint(1437, (BATCH,))  # each process samples its own minibatches
            model.zero_grad()
            cross_entropy(model(x[batch]), y[batch]).backward()
            table.push({name: p.grad for name, p in parameters.items()})
        load(table.pull())
    with torch.no_grad():
        predictions = model(x[1437:]).argmax(dim=1)
    print(f"accuracy {(predictions == y[1437:]).float().mean():.3f}")


if __name__ == "__main__":
    main(sys.argv[1])
