"""Train a PyTorch model with BatchNorm on MNIST, in asynchronous workers that push deltas.

    pip install torch
    paramserver start --embedded --listen 127.0.0.1:7000
    for _ in 1 2 3 4; do python examples/pytorch_deltas.py train 127.0.0.1:7000 & done; wait
    python examples/pytorch_deltas.py score 127.0.0.1:7000

No worker waits for another, so you can kill one or add one at any time. MNIST is read from
$PARAMSERVER_DATA/mnist, or else downloaded.
"""

import argparse
import os

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.optim.lr_scheduler import LambdaLR

import paramserver
from nodes.builtin.data import DataConfig, load_dataset

BATCH_SIZE = 128


def build_model():
    """Return an untrained classifier of images [rows, 784]."""
    return nn.Sequential(nn.Linear(784, 256), nn.BatchNorm1d(256), nn.ReLU(), nn.Linear(256, 10))


def load_mnist(training):
    """Return the images [rows, 784] and the labels [rows] of the training set or of the test set."""
    dataset = load_dataset(DataConfig(source="mnist", root=os.environ.get("PARAMSERVER_DATA")))
    split = dataset.train if training else dataset.test
    return torch.tensor(split.features()) / 255, torch.tensor(split.labels()).long()


def tensors_of(model):
    """Return a model's parameters and its running statistics, each by name."""
    statistics = {name: one for name, one in model.named_buffers() if one.is_floating_point()}
    return dict(model.named_parameters()), statistics


def train(client, images, labels, steps=2000, learning_rate=0.02):
    """Train on random minibatches, while the stream exchanges deltas with the other workers."""
    model = build_model()
    parameters, statistics = tensors_of(model)
    table = client.create_table("mnist", parameters, statistics=statistics, exist_ok=True)
    optimizer = torch.optim.Adam(model.parameters(), lr=learning_rate)
    scheduler = LambdaLR(optimizer, lambda step: (1 - step / steps) * table.rate_factor)
    with table.stream_deltas((parameters, statistics)) as stream:
        for batch in torch.randint(len(images), (steps, BATCH_SIZE)):
            optimizer.zero_grad()
            cross_entropy(model(images[batch]), labels[batch]).backward()
            optimizer.step()
            scheduler.step()
            stream.step()


def pull_model(client):
    """Return the model that the workers have trained so far."""
    parameters, statistics = client.open_table("mnist").pull()
    model = build_model().eval()
    model.load_state_dict(
        {name: torch.tensor(one) for name, one in (parameters | statistics).items()}
    )
    return model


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
            images, labels = load_mnist(training=False)
            is_right = pull_model(client)(images).argmax(dim=1) == labels
            print(f"accuracy {is_right.float().mean():.4f}")
