"""Trains a language model over bytes with bfloat16 weights, under `paramserver run` or torchrun.

Usage: ``bfloat16_script.py SETTINGS DIRECTORY``, with the fields of `Training` as a JSON object. For
one seed, both systems have the same initial weights and the same batches. The script appends its
events to ``events.jsonl`` in the directory.
"""

from __future__ import annotations

import importlib
import json
import sys
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import psutil

CONTEXT = 8
"""The model predicts a byte from so many preceding bytes."""
VALIDATION_BATCHES = 16


class Training(NamedTuple):
    """What to train, and how.

    Attributes:
        width: The size of each hidden layer.
        layers: The number of hidden layers.
        batch: Examples per step, over all workers.
        steps: The number of steps for each seed.
        seeds: The script trains so many models, one after the other.
        validates: True to log each model's loss on the last tenth of the text.
        text: The file with the text.
        uses_ddp: True under torchrun.
    """

    width: int
    layers: int
    batch: int
    steps: int
    seeds: int = 1
    validates: bool = False
    text: str = ""
    uses_ddp: bool = False


class _Workload:
    """The model, the optimizer and the data for one seed."""

    def __init__(self, training: Training, seed: int, directory: Path) -> None:
        self.torch = importlib.import_module("torch")
        self.torch.set_num_threads(1)
        self.torch.manual_seed(seed)
        self.training = training
        self.model = self._build_model()
        self.optimizer = self.torch.optim.AdamW(self.model.parameters(), lr=2e-3, fused=True)
        self._seed = seed
        self._directory = directory
        text = np.fromfile(training.text, np.uint8)
        windows = np.lib.stride_tricks.sliding_window_view(text, CONTEXT + 1)
        self._examples, self._held_out = np.split(windows, [len(windows) * 9 // 10])

    def _build_model(self) -> Any:
        nn = self.torch.nn
        dtype = self.torch.bfloat16
        width = self.training.width
        layers = [nn.Embedding(256, width // CONTEXT, dtype=dtype), nn.Flatten()]
        for _ in range(self.training.layers):
            layers += [nn.Linear(width, width, dtype=dtype), nn.Tanh()]
        return nn.Sequential(*layers, nn.Linear(width, 256, dtype=dtype))

    def begin_step(self, step: int) -> Any:
        """Log the bytes that this host has exchanged with others, and return the step's batch."""
        counters = psutil.net_io_counters(pernic=True)
        interfaces = [one for name, one in counters.items() if name != "lo"]
        self._log(step=step, bytes=sum(one.bytes_sent + one.bytes_recv for one in interfaces))
        self.optimizer.zero_grad()
        generator = np.random.default_rng([self._seed, step])
        rows = generator.integers(len(self._examples), size=self.training.batch)
        return self.torch.from_numpy(self._examples[rows]).long()

    def loss(self, network: Any, examples: Any) -> Any:
        logits = network(examples[:, :-1]).float()
        return self.torch.nn.functional.cross_entropy(logits, examples[:, -1])

    def validate(self) -> None:
        size = VALIDATION_BATCHES * self.training.batch
        rows = np.random.default_rng(0).integers(len(self._held_out), size=size)
        with self.torch.no_grad():
            loss = self.loss(self.model, self.torch.from_numpy(self._held_out[rows]).long())
        self._log(seed=self._seed, loss=float(loss))

    def _log(self, **event: float) -> None:
        self._directory.mkdir(exist_ok=True)
        with (self._directory / "events.jsonl").open("a") as file:
            file.write(json.dumps(event) + "\n")


def _train_with_paramserver(work: _Workload) -> None:
    run = importlib.import_module("paramserver.torch").prepare(work.model, work.optimizer)
    for step in run.steps(work.training.steps):
        for examples in run.split(work.begin_step(step)):
            run.backward(work.loss(work.model, examples))
        work.optimizer.step()


def _train_with_ddp(work: _Workload) -> None:
    distributed = work.torch.distributed
    if not distributed.is_initialized():
        distributed.init_process_group("gloo")
    network = work.torch.nn.parallel.DistributedDataParallel(
        work.model, gradient_as_bucket_view=True, init_sync=False
    )
    for step in range(work.training.steps):
        shares = work.begin_step(step).chunk(distributed.get_world_size())
        work.loss(network, shares[distributed.get_rank()]).backward()
        work.optimizer.step()


def main() -> None:
    """Train one model for each seed."""
    training = Training(**json.loads(sys.argv[1]))
    for seed in range(training.seeds):
        work = _Workload(training, seed, Path(sys.argv[2]))
        if training.uses_ddp:
            _train_with_ddp(work)
        else:
            _train_with_paramserver(work)
        if training.validates:
            work.validate()
    if training.uses_ddp:
        importlib.import_module("torch").distributed.destroy_process_group()


if __name__ == "__main__":
    main()
