"""Three PyTorch models, trained by a run or by plain PyTorch. As a script, it takes a model's name."""

from __future__ import annotations

import sys
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset

import paramserver.torch
from nodes.frameworks.description import DataInfo
from nodes.frameworks.torch.loading import seed_globally
from nodes.frameworks.worker.sampling import Sampler
from paramserver.base.spans import Span
from paramserver.training.task import MicrobatchInfo
from tests.harness.gate import gate

SEED, PADDING = 3, -100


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
    clip_value: float | None = None
    per_epoch: bool = False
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
        *(nn.Flatten(), nn.Dropout(0.3), nn.Linear(32, 4)),
    )
    optimizer = torch.optim.SGD(model.parameters(), 0.05, 0.9, weight_decay=1e-3, nesterov=True)
    return Problem(model, optimizer, labeled(2, 8, 8, num_workers=1))


class Transformer(nn.Module):
    def __init__(self, words: int, width: int, length: int) -> None:
        super().__init__()
        self.embedding = nn.Embedding(words, width)
        self.positions = nn.Parameter(0.1 * torch.randn(length, width))
        self.block = nn.TransformerEncoderLayer(
            width, 2, 32, 0.1, "gelu", batch_first=True, bias=False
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
    starts, lengths = torch.randint(19, (310,)), torch.randint(2, 10, (310,))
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


def train_elastic(problem: Problem, **options: Any) -> None:
    """Train as one worker of a run."""
    model, optimizer, scheduler = problem.model, problem.optimizer, problem.scheduler
    run = paramserver.torch.prepare(
        model,
        optimizer,
        problem.loader,
        scheduler,
        scheduler_interval="epoch" if problem.per_epoch else "step",
        clip_norm=problem.clip_norm,
        clip_value=problem.clip_value,
        microbatches=problem.microbatches,
        **options,
    )
    for batch in run.batches(problem.epochs):
        gate(run.step)
        optimizer.zero_grad()
        loss, terms = problem.loss(model, batch)
        run.backward(loss, weight=terms)
        optimizer.step()
        if scheduler is not None and not problem.per_epoch:
            scheduler.step()


def train_plain(problem: Problem) -> list[float]:
    """Train with gradient accumulation over a run's microbatches; return each epoch's mean loss."""
    model, optimizer, loader = problem.model, problem.optimizer, problem.loader
    size, length = loader.batch_size, len(loader.dataset)
    sampler = Sampler(DataInfo(length=length, batch_size=size, shuffle=True), SEED)
    step, losses = 0, []
    for epoch in range(problem.epochs):
        epoch_loss = epoch_terms = 0.0
        for start in range(0, len(loader) * size, size):
            optimizer.zero_grad()
            results = []
            spans = Span(start, min(start + size, length)).split(problem.microbatches)
            for index, span in enumerate(spans):
                if span:
                    own = sampler.microbatch(
                        epoch, span.start, span.stop, MicrobatchInfo(step, index)
                    )
                    seed_globally(own.seed)
                    batch = loader.collate_fn([loader.dataset[i] for i in sampler.indices(own)])
                    seed_globally(own.compute_seed)
                    results.append(problem.loss(model, batch))
            total = sum(terms for _, terms in results)
            mean = sum(loss * terms for loss, terms in results if terms) / total
            mean.backward()
            if problem.clip_value is not None:
                nn.utils.clip_grad_value_(model.parameters(), problem.clip_value)
            if problem.clip_norm is not None:
                nn.utils.clip_grad_norm_(model.parameters(), problem.clip_norm)
            optimizer.step()
            if problem.scheduler is not None and not problem.per_epoch:
                problem.scheduler.step()
            step, epoch_terms = step + 1, epoch_terms + total
            epoch_loss += mean.item() * total
        if problem.per_epoch:
            problem.scheduler.step()
        losses.append(epoch_loss / epoch_terms)
    return losses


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
