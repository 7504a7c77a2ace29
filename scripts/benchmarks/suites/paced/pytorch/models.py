"""The PyTorch models that paced hosts train, each with its data and its optimizer.

A step's batch is a tensor of random numbers, one for each example, from which `Task.loss` makes the
examples. Every contender thus trains on the same examples, and a worker prepares only its own.
"""

from __future__ import annotations

import functools
import gzip
import math
from abc import ABC, abstractmethod
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
from torch import nn
from torch.nn import functional

from scripts.benchmarks.suites.paced.workloads import MNIST

WARM_UP_STEPS = 50


class Task(ABC):
    """A model with its data. Seed PyTorch before creating one.

    Attributes:
        batch_size: The examples of a step, over all workers.
        model: The model.
        optimizer: Its optimizer, whose rate was tuned for one host.
    """

    batch_size: int
    model: nn.Module
    optimizer: torch.optim.Optimizer

    def batch(self, step: int, seed: int) -> torch.Tensor:
        """Return the numbers of a step's examples, int64 [batch_size]."""
        return torch.from_numpy(
            np.random.default_rng([seed, step]).integers(1 << 62, size=self.batch_size)
        )

    def schedule(self, steps: int) -> torch.optim.lr_scheduler.LRScheduler:
        """Return a linear warm-up, with a cosine decay that ends after ``steps``."""

        def factor(step: int) -> float:
            warm_up = min((step + 1) / WARM_UP_STEPS, 1.0)
            return warm_up * (1 + math.cos(math.pi * step / steps)) / 2

        return torch.optim.lr_scheduler.LambdaLR(self.optimizer, factor)

    @abstractmethod
    def loss(self, numbers: torch.Tensor) -> torch.Tensor:
        """Return the mean loss of the training examples with these numbers."""

    @abstractmethod
    def held_out_loss(self) -> float:
        """Return the mean loss of the held-out examples, in evaluation mode."""


class Cnn(Task):
    """A CNN with BatchNorm and SGD, on MNIST's digits, each shifted at random."""

    batch_size = 128
    SHIFTS = 5

    def __init__(self, data: Path, rate: float = 0.1) -> None:
        images, self._labels = _read_mnist(data, "train")
        self._images = self._shrink(images)
        images, labels = _read_mnist(data, "t10k")
        self._test = self._shrink(images), labels
        layers: list[nn.Module] = []
        for inputs, outputs in (1, 16), (16, 32):
            convolution = nn.Conv2d(inputs, outputs, 3, stride=2, padding=1, bias=False)
            layers += convolution, nn.BatchNorm2d(outputs), nn.ReLU()
        head = nn.Flatten(), nn.Linear(512, 96), nn.ReLU(), nn.Linear(96, 10)
        self.model = nn.Sequential(*layers, *head)
        self.optimizer = torch.optim.SGD(
            self.model.parameters(), rate, momentum=0.9, weight_decay=1e-4, fused=True
        )

    def _shrink(self, images: torch.Tensor) -> torch.Tensor:
        """Return the images at half size with a margin, float32 [n, 18, 18]."""
        return functional.pad(functional.avg_pool2d(images, 2), [self.SHIFTS // 2] * 4)

    def _loss(
        self, images: torch.Tensor, labels: torch.Tensor, numbers: torch.Tensor
    ) -> torch.Tensor:
        rows = numbers % len(images)
        shifts = numbers // len(images)
        crops = images.unfold(1, 14, 1).unfold(2, 14, 1)
        inputs = crops[rows, shifts % self.SHIFTS, shifts // self.SHIFTS % self.SHIFTS]
        return functional.cross_entropy(self.model(inputs[:, None]), labels[rows])

    def loss(self, numbers: torch.Tensor) -> torch.Tensor:
        """See `Task.loss`."""
        return self._loss(self._images, self._labels, numbers)

    @torch.no_grad()
    def held_out_loss(self) -> float:
        """See `Task.held_out_loss`. Each test image is scored at two places."""
        self.model.eval()
        count = len(self._test[1])
        shifts = np.random.default_rng(0).integers(self.SHIFTS**2, size=(2, count))
        numbers = torch.from_numpy(shifts * count + np.arange(count)).view(-1, 1000)
        return float(torch.stack([self._loss(*self._test, part) for part in numbers]).mean())


class Mlp(Task):
    """The bundled recipe ``mnist``, with its initialization, optimizer, untuned schedule and epochs."""

    batch_size = MNIST.batch_size

    def __init__(self, data: Path) -> None:
        self._images, self._labels = _read_mnist(data, "train")
        self._test = _read_mnist(data, "t10k")
        first = nn.Linear(784, 512)
        second = nn.Linear(512, 512)
        last = nn.Linear(512, 10)
        for layer in first, second, last:
            nn.init.kaiming_uniform_(layer.weight, nonlinearity="relu")
            nn.init.zeros_(layer.bias)
        self.model = nn.Sequential(nn.Flatten(), first, nn.ReLU(), second, nn.ReLU(), last)
        recipe = MNIST.train
        _, rate = recipe["learning_rate"][0]
        betas = recipe["beta1"], 0.999
        self.optimizer = torch.optim.Adam(self.model.parameters(), rate, betas, fused=True)

    def batch(self, step: int, seed: int) -> torch.Tensor:
        """See `Task.batch`. The numbers are rows, and each epoch has its own order."""
        epoch, index = divmod(step, len(self._labels) // self.batch_size)
        rows = _shuffled(len(self._labels), seed, epoch)
        return rows[index * self.batch_size : (index + 1) * self.batch_size]

    def schedule(self, steps: int) -> torch.optim.lr_scheduler.LRScheduler:
        """Return the recipe's schedule, scaled to ``steps``."""
        rates = MNIST.schedule(steps)["train.learning_rate"]
        _, initial = rates[0]

        def factor(step: int) -> float:
            return float([rate for start, rate in rates if start <= step][-1] / initial)

        return torch.optim.lr_scheduler.LambdaLR(self.optimizer, factor)

    def loss(self, numbers: torch.Tensor) -> torch.Tensor:
        """See `Task.loss`."""
        return functional.cross_entropy(self.model(self._images[numbers]), self._labels[numbers])

    @torch.no_grad()
    def held_out_loss(self) -> float:
        """See `Task.held_out_loss`."""
        images, labels = self._test
        return float(functional.cross_entropy(self.model(images), labels))


@functools.lru_cache(maxsize=1)
def _shuffled(rows: int, seed: int, epoch: int) -> torch.Tensor:
    """Return the order of the rows in an epoch, int64 [rows]."""
    return torch.from_numpy(np.random.default_rng([seed, epoch]).permutation(rows))


def _read_mnist(data: Path, part: str) -> tuple[torch.Tensor, torch.Tensor]:
    """Return a part of MNIST's images, float32 [n, 28, 28] from 0 to 1, and their labels."""

    def read(name: str, header: int) -> torch.Tensor:
        with gzip.open(data / f"mnist/{part}-{name}-ubyte.gz") as file:
            return torch.tensor(np.frombuffer(file.read(), np.uint8, offset=header))

    return read("images-idx3", 16).view(-1, 28, 28) / 255, read("labels-idx1", 8).long()


class _CharacterModel(nn.Module):
    """A GPT with one block."""

    def __init__(self, symbols: int, context: int, width: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(symbols, width)
        self.positions = nn.Parameter(torch.randn(context, width))
        self.norms = nn.ModuleList(nn.LayerNorm(width) for _ in range(3))
        self.attention_inputs = nn.Linear(width, 3 * width)
        self.attention_output = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.Linear(width, 4 * width), nn.ReLU(), nn.Linear(4 * width, width)
        )
        self.head = nn.Linear(width, symbols)

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        x = self.embedding(tokens) + self.positions
        heads = self.attention_inputs(self.norms[0](x)).view(*tokens.shape, 3, 4, -1)
        attended = functional.scaled_dot_product_attention(
            *heads.permute(2, 0, 3, 1, 4), is_causal=True
        )
        x = x + self.attention_output(attended.transpose(1, 2).flatten(2))
        x = x + self.mlp(self.norms[1](x))
        logits: torch.Tensor = self.head(self.norms[2](x))
        return logits


class Transformer(Task):
    """A transformer with AdamW, which predicts the next character of Tiny Shakespeare."""

    batch_size = 32
    CONTEXT = 16

    def __init__(self, data: Path, rate: float = 0.012) -> None:
        text = np.frombuffer((data / "tinyshakespeare/input.txt").read_bytes(), np.uint8)
        symbols, numbers = np.unique(text, return_inverse=True)
        tokens = torch.from_numpy(numbers)
        cut = len(tokens) * 9 // 10
        self._windows = tokens[:cut].unfold(0, self.CONTEXT + 1, 1)
        self._test = tokens[cut:].unfold(0, self.CONTEXT + 1, self.CONTEXT)
        self.model = _CharacterModel(len(symbols), self.CONTEXT, width=64)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), rate, fused=True)

    def _loss(self, windows: torch.Tensor) -> torch.Tensor:
        logits = self.model(windows[:, :-1])
        return functional.cross_entropy(logits.flatten(0, 1), windows[:, 1:].flatten())

    def loss(self, numbers: torch.Tensor) -> torch.Tensor:
        """See `Task.loss`."""
        return self._loss(self._windows[numbers % len(self._windows)])

    @torch.no_grad()
    def held_out_loss(self) -> float:
        """See `Task.held_out_loss`."""
        self.model.eval()
        return sum(float(self._loss(part)) * len(part) for part in self._test.split(500)) / len(
            self._test
        )


class Large(Task):
    """A residual MLP with 25M weights in 150 tensors, which learns noise. Only its time counts."""

    batch_size = 8
    WIDTH = 577

    def __init__(self, data: Path) -> None:
        self.model = self._layers = nn.ModuleList(
            nn.Linear(self.WIDTH, self.WIDTH) for _ in range(75)
        )
        self._inputs = torch.randn(256, self.WIDTH)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.01, fused=True)

    def loss(self, numbers: torch.Tensor) -> torch.Tensor:
        """See `Task.loss`."""
        x = self._inputs[numbers % len(self._inputs)]
        for layer in self._layers:
            x = x + 0.1 * layer(x).tanh()
        return x.square().mean()

    @torch.no_grad()
    def held_out_loss(self) -> float:
        """See `Task.held_out_loss`."""
        return float(self.loss(torch.arange(self.batch_size)))


TASKS: dict[str, Callable[[Path], Task]] = {
    "cnn": Cnn,
    "mlp": Mlp,
    "transformer": Transformer,
    "large": Large,
    "high-rate-cnn": functools.partial(Cnn, rate=0.3),
    "low-rate-cnn": functools.partial(Cnn, rate=0.01),
    "low-rate-transformer": functools.partial(Transformer, rate=0.0012),
}
