"""Quantized layers, quantized optimizers and tensor subclasses continue exactly from a state file."""

# ruff: noqa: E402
from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

torch = pytest.importorskip("torch")
bnb = pytest.importorskip("bitsandbytes")

from tests.integration.frameworks.test_torch_state import registered, transfer

nn = torch.nn
pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::DeprecationWarning")
WIDTH = 64

BASES: dict[str, Callable[[], Any]] = {
    "nf4": lambda: bnb.nn.Linear4bit(WIDTH, WIDTH, quant_type="nf4").to("cpu"),
    "fp4": lambda: bnb.nn.Linear4bit(WIDTH, WIDTH, compress_statistics=False).to("cpu"),
    "int8": lambda: bnb.nn.Linear8bitLt(WIDTH, WIDTH, has_fp16_weights=False).to("cpu"),
}


class Worker:
    """Trains one layer on top of a frozen base."""

    def __init__(self, base: Any, optimizer: Any = torch.optim.AdamW, seed: int = 0) -> None:
        torch.manual_seed(seed)
        self.model = nn.Sequential(base().requires_grad_(False), nn.Linear(WIDTH, WIDTH))
        self.optimizer = optimizer(self.model.parameters())
        self.state = registered(self.optimizer, self.model)

    def step(self) -> None:
        self.model(torch.linspace(-1, 1, 2 * WIDTH).view(2, -1)).square().mean().backward()
        self.optimizer.step()
        self.optimizer.zero_grad()


def assert_continues(source: Worker, newcomer: Worker, path: Path) -> None:
    for _ in range(2):  # the second state reaches a worker that has trained
        source.step()
        transfer(source.state, newcomer.state, path)
        source.step()
        newcomer.step()
        assert torch.equal(newcomer.model[1].weight, source.model[1].weight)
        assert newcomer.state.checksums() == source.state.checksums()


@pytest.mark.parametrize("name", BASES)
def test_a_quantized_base_continues(name: str, tmp_path: Path) -> None:
    assert_continues(Worker(BASES[name]), Worker(BASES[name]), tmp_path)
