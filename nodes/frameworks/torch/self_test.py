"""The script that ``paramserver doctor --report`` runs; see `nodes.frameworks.check.report`.

Each worker first trains a small model by itself, with plain PyTorch, which shows a fault of its device.
The workers then train it together, and one of them is killed. Both results are compared with plain
PyTorch in float64 on the CPU, because a faulty device would agree with itself.

Healthy devices round differently, and not always in the same way twice. So nothing in the training
amplifies rounding, as the kink of ReLU and the division in Adam would. It has no dropout either, since
each kind of device has its own random numbers.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import statistics
import time
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import torch
from torch import nn

from nodes.frameworks.check.report import MEASUREMENTS_FILE, TOLERANCES, describe_errors
from nodes.frameworks.torch.backend import device_name
from nodes.frameworks.torch.run import TorchRun, prepare
from nodes.frameworks.worker import setup

STEPS = 12
POLL_INTERVAL = 0.5
MAX_POLLS = 600
"""How often the workers look for the killed one's replacement."""


class SmallTraining:
    """Trains a model with attention and a convolution, always from the same weights and examples."""

    def __init__(self, device: Any, precision: str) -> None:
        torch.manual_seed(0)
        self._device = device
        self._dtype = getattr(torch, precision)
        # Unlike random floats, random integers are bit-identical on every processor.
        self.batches = [(x, x[:, 0]) for x in torch.randint(32, (STEPS, 64, 16))]
        self.model = nn.Sequential(
            nn.Embedding(32, 32),
            nn.TransformerEncoderLayer(32, 2, 64, dropout=0.0, activation="gelu", batch_first=True),
            nn.Conv1d(16, 8, 3, bias=False),
            nn.Flatten(),
            nn.Linear(8 * 30, 32),
        ).to(device, torch.promote_types(self._dtype, torch.float32))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.02, momentum=0.9)
        # The default scale may overflow, and the scaler would then skip a step.
        self.scaler = torch.amp.GradScaler(device.type, 256.0, enabled=precision == "float16")
        self.initial = self.weights()
        self._seconds: list[float] = []

    def weights(self) -> list[Any]:
        """Return copies of the parameters, in float64 on the CPU."""
        return [one.detach().cpu().double().clone() for one in self.model.parameters()]

    def loss(self, x: Any, y: Any) -> Any:
        """Return the scaled loss, or raise `NotImplementedError` if autocast has turned itself off."""
        is_mixed = self._dtype.itemsize == 2
        with (
            torch.autocast(self._device.type, self._dtype) if is_mixed else contextlib.nullcontext()
        ):
            logits = self.model(x.to(self._device))
        if logits.dtype != self._dtype:
            raise NotImplementedError("autocast does not support it")
        return self.scaler.scale(nn.functional.cross_entropy(logits.float(), y.to(self._device)))

    def train(self, batches: Iterable[Any], backward: Callable[[Any], None]) -> None:
        """Take and time one step for each batch, which is an iterable of microbatches."""
        started = time.perf_counter()
        for batch in batches:
            self.optimizer.zero_grad()
            for x, y in batch:
                backward(self.loss(x, y))
            self.scaler.step(self.optimizer)
            self.scaler.update()
            torch.get_device_module(self._device).synchronize()
            self._seconds.append(time.perf_counter() - started)
            started = time.perf_counter()

    def measure(self, reference: SmallTraining) -> dict[str, float]:
        """Return the fields of this training's `TrainingMeasurement`."""
        tensors = zip(self.weights(), reference.weights(), reference.initial, strict=True)
        errors = [(own - right).norm() / (right - first).norm() for own, right, first in tensors]
        error = torch.stack(errors).max().item()  # Python's max would overlook NaN
        return {"error": error, "step_seconds": statistics.median(self._seconds)}


def train_alone(device: Any, precision: str) -> SmallTraining:
    """Train with plain PyTorch."""
    training = SmallTraining(device, precision)
    training.train([[batch] for batch in training.batches], torch.Tensor.backward)
    return training


def check_device(device: Any, reference: SmallTraining) -> dict[str, Any]:
    """Return a device's part of a `WorkerRecord`, or fail if it computes wrongly."""
    plain = {}
    unsupported = {}
    for precision in TOLERANCES:
        try:
            plain[precision] = train_alone(device, precision).measure(reference)
        except Exception as error:  # each backend refuses a type in its own way
            if precision == "float32":
                raise
            unsupported[precision] = str(error).partition("\n")[0][:200]
    name = device_name(device)
    if wrong := describe_errors({key: one["error"] for key, one in plain.items()}):
        raise ArithmeticError(f"{name} computes wrongly even without paramserver: {wrong}")
    return {"device": name, "plain": plain, "unsupported": unsupported}


def gather(run: TorchRun, training: SmallTraining, value: Any) -> list[Any]:
    """Return each microbatch's ``value``, in a step that leaves the weights as they are."""
    training.optimizer.zero_grad()
    batch = run.split(training.batches[0])
    for x, y in batch:
        run.backward(training.loss(x, y))
        run.output(value)
    return batch.outputs


def train_through_a_kill(run: TorchRun, training: SmallTraining, record: dict[str, Any]) -> Any:
    """Kill a worker halfway, train on with its replacement, and return all workers' records."""
    group = setup.current_group()
    assert group is not None, "only `paramserver run` starts this script"
    run.state.workers = {}
    run.state.members = []
    for _ in run.steps(1):  # later on, a slow worker may get no microbatch
        run.state.workers = dict(gather(run, training, (group.name, record)))
        run.state.members = list(group.members)
    if len(run.state.workers) < len(run.state.members):
        raise RuntimeError("a worker has computed no microbatch, so its device would go untested")
    training.train(run.steps(training.batches[: STEPS // 2]), run.backward)
    for poll in run.steps(MAX_POLLS):
        gather(run, training, None)
        if len(run.state.members) == 1 or set(group.members) - set(run.state.members):
            break
        if poll == 0 and group.name == min(run.state.workers):
            os.kill(os.getpid(), signal.SIGKILL)
        time.sleep(POLL_INTERVAL)
    else:
        raise TimeoutError("the killed worker's replacement has not joined")
    training.train(run.steps(training.batches[STEPS // 2 :]), run.backward)
    return [{"name": name, **one} for name, one in run.state.workers.items()]


def main() -> None:
    """Train in each precision, and write the `Measurements`."""
    setup.log.disabled = True  # it would warn that each worker trains alone
    cpu = torch.device("cpu")
    device = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else cpu
    reference = train_alone(cpu, "float64")
    record = check_device(device, reference)
    trainings = {}
    for precision in TOLERANCES:
        training = SmallTraining(device, precision if precision in record["plain"] else "float32")
        trainings[precision] = training
        run = prepare(training.model, training.optimizer, training.scaler)
        if precision == "float32":  # whose tolerance hides the least
            workers = train_through_a_kill(run, training, record)
        else:
            training.train(run.steps(training.batches), run.backward)
    if run.is_main:
        tested = [key for key in TOLERANCES if any(key in one["plain"] for one in workers)]
        together = {key: trainings[key].measure(reference) for key in tested}
        Path(MEASUREMENTS_FILE).write_text(json.dumps({"workers": workers, "together": together}))


if __name__ == "__main__":
    main()
