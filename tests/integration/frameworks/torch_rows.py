"""A model with embeddings, on sparse tables or on ``torch.nn``'s modules. As a script, it trains."""

from __future__ import annotations

import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paramserver.torch
from paramserver import SparseOptimizer
from tests.harness.gate import gate

WORDS = 400
IDS = torch.randint(-(1 << 63), (1 << 63) - 1, (WORDS,), generator=torch.Generator().manual_seed(1))
"""The id of each word. Word 0 is the padding, and the last one is never trained."""
IDS[:4] = torch.tensor([-1, 0, -(1 << 63), (1 << 63) - 1])


class Clicks(nn.Module):
    """Calls one module twice, and has a weighted bag with offsets and a two-dimensional one.

    Args:
        create: Takes the name of a class, a width and options, and returns such a module.
        ids: What those modules call each word.
    """

    def __init__(self, create: Callable[..., nn.Module], ids: torch.Tensor) -> None:
        super().__init__()
        self.head = nn.Linear(9, 4)
        self.ids = ids
        padding = int(ids[0])
        self.pair = create("Embedding", 4, padding_idx=padding)
        self.bags = nn.ModuleDict(
            {
                "sum": create("EmbeddingBag", 3, mode="sum", include_last_offset=True),
                "mean": create("EmbeddingBag", 2, padding_idx=padding),
            }
        )

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        ids = self.ids[words]
        kept = words % 3 > 0
        offsets = nn.functional.pad(kept.sum(1).cumsum(0), (1, 0))
        pair = (1 + self.pair(ids[:, 0])) * self.pair(ids[:, 1:3]).sum(1)
        bags = self.bags["sum"](ids[kept], offsets, words[kept].cos()), self.bags["mean"](ids)
        return self.head(torch.cat([pair, *bags], 1))


def words() -> DataLoader:
    """Return 10 batches of examples with 5 words, of which some are frequent and most are rare."""
    x = ((WORDS - 1) * torch.rand(310, 5) ** 3).long()
    return DataLoader(TensorDataset(x, x[:, 1] % 4), batch_size=32, shuffle=True)


def on_rows(optimizer: SparseOptimizer, **settings: Any) -> Clicks:
    def create(kind: str, *arguments: Any, **options: Any) -> nn.Module:
        module = getattr(paramserver.torch, kind)
        return module(*arguments, optimizer=optimizer, init_scale=0.5, **options, **settings)

    return Clicks(create, IDS)


def bounded() -> Clicks:
    return on_rows(SparseOptimizer(name="adam", learning_rate=0.02), admit_after=2, expire_after=6)


def train(before_step: Callable[[Any], None] = lambda run: None) -> tuple[Clicks, list[float]]:
    """Train for 30 steps, with a checkpoint after 20. Return the model and its validation losses."""
    torch.manual_seed(0)
    loader = words()
    model = bounded()
    optimizer = torch.optim.Adam(model.parameters(), 0.01)
    run = paramserver.torch.prepare(model, optimizer, microbatches=4)
    run.state.losses = []
    for epochs in (2, 1):
        for _ in run.epochs(epochs):
            for batch in run.steps(loader):
                optimizer.zero_grad()
                for x, y in batch:
                    run.backward(nn.functional.cross_entropy(model(x), y))
                before_step(run)
                optimizer.step()
            with torch.no_grad():
                x, y = loader.dataset[:40]
                run.state.losses.append(nn.functional.cross_entropy(model(x), y).item())
    if run.is_main:
        torch.save([model.state_dict(), run.state.losses], os.environ["RESULT"])
    return model, run.state.losses


def _disturb(run: Any) -> None:
    gate(run.step)
    if run.step == 4 and run.is_main and not Path("killed").exists():
        Path("killed").touch()
        os.kill(os.getpid(), signal.SIGKILL)
    if run.step == 24 and "GATE" in os.environ:
        raise RuntimeError("resume me")


if __name__ == "__main__":
    train(_disturb)
