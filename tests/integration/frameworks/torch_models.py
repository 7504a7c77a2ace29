"""Three PyTorch models, trained by a run or by plain PyTorch. As a script, it takes a model's name."""

from __future__ import annotations

import contextlib
import itertools
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import paramserver.torch
from nodes.frameworks.loop.position import END
from nodes.frameworks.state import Generators
from nodes.frameworks.torch.state.conversion import TORCH
from tests.harness.gate import gate

SEED = 3
PADDING = -100


def classification_loss(model: nn.Module, batch: Any) -> tuple[torch.Tensor, int]:
    """Return the mean loss, and the number of terms in it."""
    x, y = batch
    return cross_entropy(model(x).flatten(0, -2).float(), y.flatten()), int((y != PADDING).sum())


@dataclass
class Problem:
    model: nn.Module
    optimizer: torch.optim.Optimizer
    loader: DataLoader
    scheduler: Any = None
    clip_norm: float | None = None
    loss: Callable[[nn.Module, Any], tuple[torch.Tensor, int]] = classification_loss
    epochs: int = 5
    microbatches: int = 4


def labeled(*shape: int, examples: int = 310, **options: Any) -> DataLoader:
    """Return a loader of 10 batches, the last one short, with 4 learnable classes."""
    x = torch.randn(examples, *shape)
    y = (x.flatten(1) @ torch.randn(x[0].numel(), 4)).argmax(1)
    return DataLoader(TensorDataset(x, y), **{"batch_size": 32, "shuffle": True, **options})


def mlp() -> Problem:
    model = nn.Sequential(nn.Linear(12, 33), nn.Tanh(), nn.Linear(33, 4))
    return Problem(model, torch.optim.Adam(model.parameters(), 0.01), labeled(12))


def cnn() -> Problem:
    model = nn.Sequential(
        *(nn.Conv2d(2, 6, 3, padding=1), nn.BatchNorm2d(6), nn.GELU(), nn.AvgPool2d(2)),
        *(nn.Conv2d(6, 8, 3), nn.BatchNorm2d(8, momentum=0.3), nn.GELU()),
        *(nn.Flatten(), nn.Linear(32, 4)),
    )
    optimizer = torch.optim.SGD(model.parameters(), 0.05, 0.9, weight_decay=1e-3, nesterov=True)
    return Problem(model, optimizer, labeled(2, 8, 8, num_workers=1))


class Transformer(nn.Module):
    def __init__(self, words: int, width: int, length: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(words, width)
        self.positions = nn.Parameter(0.1 * torch.randn(length, width))
        self.block = nn.TransformerEncoderLayer(
            width, 2, 32, 0.0, "gelu", batch_first=True, bias=False
        )
        self.head = nn.Linear(width, words)
        self.head.weight = self.embedding.weight
        self.register_buffer("mask", nn.Transformer.generate_square_subsequent_mask(length))

    def forward(self, tokens: torch.Tensor) -> torch.Tensor:
        return self.head(self.block(self.embedding(tokens) + self.positions, self.mask))


def pad(sequences: list[torch.Tensor]) -> tuple[torch.Tensor, torch.Tensor]:
    tokens = torch.stack([nn.functional.pad(s, (0, 9 - len(s)), value=PADDING) for s in sequences])
    return tokens[:, :-1].clamp(min=0), tokens[:, 1:]


def transformer() -> Problem:
    model = Transformer(words=19, width=16, length=8)
    starts = torch.randint(19, (310,))
    lengths = torch.randint(2, 10, (310,))
    data: Any = [(start + torch.arange(n)) % 19 for start, n in zip(starts, lengths, strict=True)]
    groups = [
        {"params": [p for p in model.parameters() if p.dim() > 1], "weight_decay": 0.1},
        {"params": [p for p in model.parameters() if p.dim() == 1], "weight_decay": 0.0},
    ]
    optimizer = torch.optim.AdamW(groups, betas=(0.9, 0.95))
    scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, [0.01, 0.03], total_steps=50)
    return Problem(model, optimizer, DataLoader(data, 32, True, collate_fn=pad), scheduler, 0.5)


def build(create: Callable[[], Problem]) -> Problem:
    torch.manual_seed(SEED)
    return create()


def draw_seeded(data: Any) -> Iterator[Any]:
    """Iterate over data with the seeds under which a run draws each batch."""
    generators = Generators(TORCH)
    batches = itertools.chain(data)
    seeds = generators.new_seeds()
    for index in itertools.count():
        with generators.seeded(seeds.derive(index)):
            batch = next(batches, None)
        if batch is None:
            return
        yield batch


class PlainBatch:
    """A whole batch, or its consecutive parts, in place of a run's batch."""

    def __init__(self, run: PlainRun, batch: Any) -> None:
        self._run = run
        self._batch = batch
        self.index = run.index
        self.size = len(batch if isinstance(batch, torch.Tensor) else batch[0])

    def __iter__(self) -> Iterator[Any]:
        run = self._run
        batch = self._batch
        self.metrics = dict[str, float]()
        self.outputs = run.outputs = list[Any]()
        parts = min(run.parts, max(self.size // 2, 1))
        for index in range(parts):
            rows = slice(self.size * index // parts, self.size * (index + 1) // parts)
            run.share = (rows.stop - rows.start) / self.size
            run.metrics = self.metrics
            yield batch[rows] if isinstance(batch, torch.Tensor) else [one[rows] for one in batch]
        run.passes += 1
        run.seed(*run.iteration, run.passes)
        self.loss = torch.tensor(self.metrics["loss"], dtype=torch.float64)


class PlainRun:
    """The oracle, which has the interface of a run but only does what a plain script would do.

    It computes each batch as a whole. Only for a model with BatchNorm, whose result depends on the
    parts, does it accumulate the gradients of the microbatches. It seeds the global generators at the
    places at which a run does, so that both shuffle alike.
    """

    is_main = True
    outputs: list[Any]
    iteration: list[int]
    passes: int

    def __init__(self, *objects: Any, microbatches: int = 1, **_: Any) -> None:
        self._models = [one for one in objects if isinstance(one, nn.Module)]
        layers = [layer for model in self._models for layer in model.modules()]
        has_statistics = any(isinstance(layer, nn.modules.batchnorm._NormBase) for layer in layers)
        self.parts = microbatches if has_statistics else 1
        self.state = SimpleNamespace()
        self.step = 0
        self.share = 1.0
        self.metrics = {}
        self._generators = Generators(TORCH)
        self._seeds = self._generators.new_seeds()
        self._next_loop = [1]
        self.index = 0

    @contextlib.contextmanager
    def _loop(self) -> Iterator[list[int]]:
        """Yield the position of a new loop."""
        position = self._next_loop
        try:
            yield position
        finally:
            self._next_loop = [*position[:-1], position[-1] + 1]
            self.seed(*position, END)

    def seed(self, *position: int) -> None:
        self._generators.seed(self._seeds.derive(*position))

    def epochs(self, epochs: int | range) -> Iterator[int]:
        with self._loop() as position:
            for epoch in range(epochs) if isinstance(epochs, int) else epochs:
                self._next_loop = [*position, epoch, 0]
                self.seed(*position, epoch)
                yield epoch

    def steps(self, data: Any) -> Iterator[Any]:
        data = range(data) if isinstance(data, int) else data
        with self._loop() as position:
            self.seed(*position)
            for index, batch in enumerate(draw_seeded(data)):
                self.index = index
                self.iteration = [*position, index]
                self.passes = 0
                self.seed(*position, index)
                try:
                    yield batch if isinstance(data, range) else self.split(batch)
                finally:
                    self.step += 1

    def split(self, batch: Any) -> PlainBatch:
        return PlainBatch(self, batch)

    def backward(
        self, loss: torch.Tensor, *, weight: Any = None, reduction: str = "mean", **options: Any
    ) -> None:
        (loss * self.share).backward(**options)
        self.log(loss=loss.detach())

    def output(self, value: Any) -> None:
        self.outputs.append(value)

    def log(self, **metrics: Any) -> None:
        for name, value in metrics.items():
            self.metrics[name] = self.metrics.get(name, 0.0) + self.share * float(value)

    def evaluate(self, data: Any, function: Callable[[Any], Any]) -> list[Any]:
        for model in self._models:
            model.eval()
        with torch.no_grad():
            outputs = [function(batch) for batch in data]
        for model in self._models:
            model.train()
        return outputs


def train_elastic(problem: Problem, prepare: Any = None, **options: Any) -> list[float]:
    """Train as one worker of a run, and return each step's loss."""
    model = problem.model
    optimizer = problem.optimizer
    losses = []
    schedulers = [problem.scheduler] if problem.scheduler else []
    run = (prepare or paramserver.torch.prepare)(
        model, optimizer, *schedulers, losses, microbatches=problem.microbatches, **options
    )
    for _ in run.epochs(problem.epochs):
        for batch in run.steps(problem.loader):
            gate(run.step)
            optimizer.zero_grad()
            for microbatch in batch:
                loss, terms = problem.loss(model, microbatch)
                run.backward(loss, weight=terms)
            if problem.clip_norm is not None:
                nn.utils.clip_grad_norm_(model.parameters(), problem.clip_norm)
            optimizer.step()
            for scheduler in schedulers:
                scheduler.step()
            losses.append(batch.loss.item())
    return losses


def train_plain(problem: Problem) -> list[float]:
    """Train with plain PyTorch, and return each step's loss."""
    return train_elastic(problem, PlainRun)


def largest_difference(found: dict[str, torch.Tensor], model: nn.Module) -> float:
    """Return the largest absolute difference between a state dict and a model's."""
    expected = model.state_dict()
    assert {k: v.dtype for k, v in found.items()} == {k: v.dtype for k, v in expected.items()}
    differences = [
        (found[k].double() - expected[k].double())[found[k] != expected[k]] for k in found
    ]
    return torch.cat([torch.zeros(1), *differences]).abs().max().item()


MODELS = {"mlp": mlp, "cnn": cnn, "transformer": transformer}

if __name__ == "__main__":
    trained = build(MODELS[sys.argv[1]])
    train_elastic(trained)
    torch.save(trained.model.state_dict(), "final.pt")
