"""A script whose gradients pass through a window. With a width as its argument, it is really large."""

import sys
from typing import Any

import torch

import paramserver.torch
from nodes.frameworks.member import layout, totals
from tests.harness.gate import gate


def train() -> Any:
    """Train parameters of all types, with uneven weights and clipping. Microbatches skip some."""
    torch.manual_seed(0)
    types = [torch.bfloat16, torch.float32, torch.float16] * 3
    model = torch.nn.ParameterList(torch.randn(700).to(dtype) for dtype in types)
    optimizer = torch.optim.SGD(model.parameters(), 1.0)
    data = list(torch.randn(50, 8, 700))
    run = paramserver.torch.prepare(model, optimizer, microbatches=4)
    for batch in run.steps(data):
        gate(run.step)
        optimizer.zero_grad()
        for x in batch:
            used = [one for index, one in enumerate(model) if index < 3 or x[0, index] > 0]
            run.backward(sum((one * x).sin().mean() for one in used), weight=(x > 0).sum())
        torch.nn.utils.clip_grad_norm_(model.parameters(), 0.01)
        optimizer.step()
    return model.state_dict()


def train_tables(width: int) -> None:
    """Train 20,000 times ``width`` bfloat16 parameters, with next to no activations."""
    model = torch.nn.ParameterList(torch.ones(2000, width, dtype=torch.bfloat16) for _ in range(10))
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    run = paramserver.torch.prepare(model, optimizer, microbatches=2)
    for batch in run.steps(list(torch.arange(64).view(4, 16))):
        optimizer.zero_grad()
        for ids in batch:
            run.backward(sum(table[ids].float().square().mean() for table in model))
        optimizer.step()


if __name__ == "__main__":
    if sys.argv[1:]:
        train_tables(int(sys.argv[1]))
    else:
        layout.CHUNK_OVERHEAD = 100
        totals.WINDOW_SIZE = 2000
        train()
