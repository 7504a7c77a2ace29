"""Train a PyTorch model with BatchNorm on MNIST, in asynchronous workers that push deltas.

    pip install torch
    paramserver start --embedded --listen 127.0.0.1:7000
    for _ in 1 2 3 4; do python examples/pytorch_deltas.py train 127.0.0.1:7000 & done; wait
    python examples/pytorch_deltas.py score 127.0.0.1:7000

No worker waits for another, so you can kill one or add one at any time. MNIST is read from
$PARAMSERVER_DATA/mnist, or else downloaded.
"""

import argparse
import contextlib
import os

import torch
from torch import nn
from torch.nn.functional import cross_entropy

import paramserver
from nodes.builtin.data import DataConfig, load_dataset
from paramserver.errors import Fenced

LOCAL_STEPS = 10
BATCH_SIZE = 128


def build_model():
    """Return an untrained classifier of images [rows, 784]."""
    return nn.Sequential(nn.Linear(784, 256), nn.BatchNorm1d(256), nn.ReLU(), nn.Linear(256, 10))


def load_mnist(training):
    """Return the images [rows, 784] and the labels [rows] of the training set or of the test set."""
    dataset = load_dataset(DataConfig(source="mnist", root=os.environ.get("PARAMSERVER_DATA")))
    split = dataset.train if training else dataset.test
    return torch.tensor(split.features()) / 255, torch.tensor(split.labels()).long()


def pull(model, weights, statistics):
    """Load both tables into the model, and return the pulled tensors by name."""
    arrays = weights.pull() | statistics.pull_version().weights
    pulled = {name: torch.from_numpy(array) for name, array in arrays.items()}
    model.load_state_dict(pulled)
    return pulled


def train(client, images, labels, rounds=200):
    """In each round, pull the model, train it on a few random minibatches, and push the change."""
    model = build_model()
    parameters = dict(model.named_parameters())
    buffers = dict(model.named_buffers())
    weights = client.create_table("mnist", parameters, exist_ok=True)
    statistics = client.create_table("mnist.statistics", buffers, versioned=True, exist_ok=True)
    optimizer = torch.optim.Adam(model.parameters(), lr=0.005)
    scheduler = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, rounds)
    for _ in range(rounds):
        pulled = pull(model, weights, statistics)
        for batch in torch.randint(len(images), (LOCAL_STEPS, BATCH_SIZE)):
            optimizer.zero_grad()
            cross_entropy(model(images[batch]), labels[batch]).backward()
            optimizer.step()
        scheduler.step()
        weights.push_delta({name: new.detach() - pulled[name] for name, new in parameters.items()})
        # Deltas can overshoot and make a variance negative, so the statistics are replaced as a whole.
        # Only a new handle can take the table over from the last worker that published. If another
        # worker takes it over meanwhile, that worker's statistics are as good as these.
        with contextlib.suppress(Fenced):
            client.open_table(statistics.name).publish(buffers)


def score(client, images, labels):
    """Pull the model, and return its accuracy."""
    model = build_model().eval()
    pull(model, client.open_table("mnist"), client.open_table("mnist.statistics"))
    with torch.no_grad():
        return (model(images).argmax(dim=1) == labels).float().mean().item()


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("action", choices=["train", "score"])
    parser.add_argument("address")
    arguments = parser.parse_args()
    torch.set_num_threads(1)  # the workers may share a machine
    with paramserver.connect_sync(arguments.address) as client:
        if arguments.action == "train":
            train(client, *load_mnist(training=True))
        else:
            print(f"accuracy {score(client, *load_mnist(training=False)):.4f}")
