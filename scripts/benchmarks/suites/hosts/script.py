"""A PyTorch script whose gradient has a chosen size, and which waits instead of computing.

Usage: ``script.py WEIGHTS BATCH_SIZE [LOG_DIRECTORY]``. With a directory, it is a rank of DDP, and logs
its progress there. Without one, it is a worker of `paramserver run`. It trains until it is killed.
The environment gives the speed of its host. Neither side can overlap a transfer with the wait.
"""

from __future__ import annotations

import importlib
import os
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

FEATURES = 250
STEPS = 10_000_000


def _loss(model: Any, inputs: Any) -> Any:
    time.sleep(len(inputs) * float(os.environ["BENCH_EXAMPLE_SECONDS"]))
    return model(inputs.mean(0)).mean()


def _update(model: Any) -> None:
    time.sleep(float(os.environ["BENCH_UPDATE_SECONDS"]))
    for parameter in model.parameters():
        parameter.data.add_(parameter.grad, alpha=-1e-3)
    model.zero_grad()


def _ddp_steps(torch: Any, model: Any, batch: Any) -> Iterator[int]:
    torch.distributed.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(
        model, gradient_as_bucket_view=True, static_graph=True
    )
    inputs = batch.chunk(torch.distributed.get_world_size())[torch.distributed.get_rank()]
    for _ in range(STEPS):
        _loss(model, inputs).backward()
        _update(model)
        yield len(batch)


def main() -> None:
    """Train with the same batch per step on any number of hosts."""
    weights, batch_size, *log = sys.argv[1:]
    torch = importlib.import_module("torch")
    torch.set_num_threads(1)
    torch.manual_seed(1)
    model = torch.nn.Linear(FEATURES, int(weights) // FEATURES, bias=False)
    batch = torch.rand(int(batch_size), FEATURES)
    if log:
        progress = importlib.import_module("scripts.benchmarks.suites.local.progress")
        progress.log_progress(_ddp_steps(torch, model, batch), Path(log[0]))
        return
    run = importlib.import_module("paramserver.torch").prepare(model)
    for _ in run.steps(STEPS):
        for inputs in run.split(batch):
            run.backward(_loss(model, inputs))
        _update(model)


if __name__ == "__main__":
    main()
