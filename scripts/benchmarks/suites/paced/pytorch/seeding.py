"""Creates a task in the same way for every contender."""

from __future__ import annotations

from pathlib import Path

import torch

from scripts.benchmarks.suites.paced.pytorch.models import TASKS, Task


def create_task(name: str, seed: int, data: Path) -> Task:
    """Return a task with the initial weights of a seed, and make this process use one thread."""
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)
    torch.manual_seed(seed)
    return TASKS[name](data)
