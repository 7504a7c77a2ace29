"""A PyTorch script whose gradient has a chosen size, and which waits instead of computing.

Usage: ``script.py SETTINGS``, with the fields of `Settings` as a JSON object. It trains until it is
killed. The environment gives the speed of its host, and the log to which all workers append. Neither
side can overlap a transfer with the wait. A rank of DDP imports nothing of paramserver, which would
slow down its restarts.
"""

from __future__ import annotations

import hashlib
import importlib
import json
import os
import socket
import sys
import time
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple

from scripts.benchmarks.harness.gradients import SyntheticGradients

BATCH_SIZE = 672
"""A batch that 2, 3, 4, 7, 8, 12, 16 and 32 workers divide."""
STEPS = 10_000_000
LOG_INTERVAL = 0.25
"""The least time between two lines of one worker, in seconds."""
HASHED_STEP = 16
CHECKPOINT_INTERVAL = 60.0
GLOO_TIMEOUT = timedelta(seconds=3)
"""How long elastic DDP waits for a silent rank. PyTorch's default is half an hour."""


class Settings(NamedTuple):
    """What to train, and how.

    Attributes:
        is_ddp: True for a rank of DDP, and False for a worker of `paramserver run`.
        weights: The number of weights.
        dtype: Their type, in which both sides also send the gradient.
        logs_hash: True to log the SHA-256 of the weights after `HASHED_STEP` steps.
        checkpoint: The file from which elastic DDP resumes; empty if DDP is not elastic.
    """

    is_ddp: bool
    weights: int
    dtype: str
    logs_hash: bool = False
    checkpoint: str = ""


def build_model(torch: Any, settings: Settings) -> Any:
    """Return a module that maps a step and the indices of examples to their mean loss."""
    gradients = SyntheticGradients(settings.weights)
    dtype = getattr(torch, settings.dtype)

    class Loss(torch.autograd.Function):  # type: ignore[misc]
        @staticmethod
        def forward(context: Any, _weights: Any, step: int, examples: Any) -> Any:
            time.sleep(len(examples) * float(os.environ["BENCH_EXAMPLE_SECONDS"]))
            context.step = step
            context.examples = examples.numpy()
            return 1 + examples.float().mean() / BATCH_SIZE

        @staticmethod
        def backward(context: Any, scale: Any) -> tuple[Any, None, None]:
            total = torch.from_numpy(gradients.sum(context.step, context.examples))
            return total.mul_(scale / len(context.examples)).to(dtype), None, None

    class Model(torch.nn.Module):  # type: ignore[misc]
        def __init__(self) -> None:
            super().__init__()
            # Larger weights would round away the last bits of the gradients, which the hash must show.
            self.weights = torch.nn.Parameter(torch.zeros(settings.weights, dtype=dtype))

        def forward(self, step: int, examples: Any) -> Any:
            return Loss.apply(self.weights, step, examples)

    return Model()


class Workload:
    """The model, the batch, the update and the log, which both sides share."""

    def __init__(self, settings: Settings) -> None:
        self.torch = importlib.import_module("torch")
        self.torch.set_num_threads(1)
        self.torch.manual_seed(1)
        self.model = build_model(self.torch, settings)
        self.batch = self.torch.arange(BATCH_SIZE)
        self._logs_hash = settings.logs_hash
        self._log = os.open(os.environ["BENCH_LOG"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
        self._logged_at = 0.0

    def update(self, step: int, **fields: Any) -> None:
        """Apply the gradient of ``step``, and log the progress with these further ``fields``."""
        time.sleep(float(os.environ["BENCH_UPDATE_SECONDS"]))
        weights = self.model.weights
        weights.data.sub_(weights.grad)
        weights.grad = None
        if self._logs_hash and step + 1 == HASHED_STEP:
            content = weights.data.view(self.torch.uint8).numpy()
            fields["sha256"] = hashlib.sha256(content).hexdigest()
        elif time.time() < self._logged_at + LOG_INTERVAL:
            return
        self._logged_at = time.time()
        line = {
            "kind": "progress",
            "time": self._logged_at,
            "step": step + 1,
            "examples": (step + 1) * BATCH_SIZE,
            "host": socket.gethostname(),
            "pid": os.getpid(),
            "thread_time": time.thread_time(),
        }
        os.write(self._log, json.dumps(line | fields).encode() + b"\n")


def train_with_paramserver(settings: Settings) -> None:
    """Train as a worker of `paramserver run`."""
    work = Workload(settings)
    run = importlib.import_module("paramserver.torch").prepare(work.model)
    for step in run.steps(STEPS):
        for examples in run.split(work.batch):
            run.backward(work.model(step, examples))
        work.update(step)


def train_with_ddp(settings: Settings) -> None:
    """Train as a rank of DDP, with the same batch per step for any number of ranks."""
    work = Workload(settings)
    torch = work.torch
    torch.distributed.init_process_group("gloo")
    rank = torch.distributed.get_rank()
    ranks = torch.distributed.get_world_size()
    network = torch.nn.parallel.DistributedDataParallel(
        work.model, gradient_as_bucket_view=True, static_graph=True, init_sync=False
    )
    checkpoint = Path(settings.checkpoint)
    saved: dict[str, Any] = {"step": 0, "due": None}
    if settings.checkpoint:
        network.process_group.set_timeout(
            GLOO_TIMEOUT
        )  # only now, because the ranks start unevenly
        if checkpoint.exists():
            saved = torch.load(checkpoint)
            work.model.load_state_dict(saved["model"])
    examples = work.batch.chunk(ranks)[rank]
    for step in range(saved["step"], STEPS):
        network(step, examples).backward()
        work.update(step, workers=ranks)
        # The schedule outlasts a restart, so that no phase of it favors either side.
        due = saved["due"] or time.time()
        if settings.checkpoint and rank == 0 and time.time() >= due:
            state = work.model.state_dict()
            saved = {"model": state, "step": step + 1, "due": due + CHECKPOINT_INTERVAL}
            torch.save(saved, checkpoint.with_suffix(".new"))
            checkpoint.with_suffix(".new").replace(checkpoint)


if __name__ == "__main__":
    arguments = Settings(**json.loads(sys.argv[1]))
    (train_with_ddp if arguments.is_ddp else train_with_paramserver)(arguments)
