"""A model with embeddings, on sparse tables or on ``torch.nn``'s modules. As a script, it trains."""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any

import torch
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import paramserver.torch
from paramserver import SparseOptimizer
from tests.integration.frameworks.torch_models import Problem, build, train_elastic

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
        self.head, self.ids, padding = nn.Linear(9, 4), ids, int(ids[0])
        self.pair = create("Embedding", 4, padding_idx=padding)
        self.bags = nn.ModuleDict(
            {
                "sum": create("EmbeddingBag", 3, mode="sum", include_last_offset=True),
                "mean": create("EmbeddingBag", 2, padding_idx=padding),
            }
        )

    def forward(self, words: torch.Tensor) -> torch.Tensor:
        ids, kept = self.ids[words], words % 3 > 0
        offsets = nn.functional.pad(kept.sum(1).cumsum(0), (1, 0))
        pair = (1 + self.pair(ids[:, 0])) * self.pair(ids[:, 1:3]).sum(1)
        bags = self.bags["sum"](ids[kept], offsets, words[kept].cos()), self.bags["mean"](ids)
        return self.head(torch.cat([pair, *bags], 1))


def words() -> DataLoader:
    """Return 10 batches of examples with 5 words, of which some are frequent and most are rare."""
    x = ((WORDS - 1) * torch.rand(310, 5) ** 3).long()
    return DataLoader(TensorDataset(x, x[:, 1] % 4), batch_size=32, shuffle=True)


def on_rows(optimizer: SparseOptimizer, **settings: Any) -> Problem:
    def create(kind: str, *arguments: Any, **options: Any) -> nn.Module:
        module = getattr(paramserver.torch, kind)
        return module(*arguments, optimizer=optimizer, init_scale=0.5, **options, **settings)

    loader, model = words(), Clicks(create, IDS)
    return Problem(model, torch.optim.Adam(model.parameters(), 0.01), loader)


def bounded() -> Problem:
    return on_rows(SparseOptimizer(name="adam", learning_rate=0.02), admit_after=2, expire_after=6)


if __name__ == "__main__":
    trained = build(bounded)
    train_elastic(trained)
    torch.save(trained.model.state_dict(), sys.argv[1])
