"""A Ray Train script with DistributedDataParallel, set up to recover as fast as Ray allows.

Ray sends `train` to its workers by value, so a restarted worker imports nothing of this project.
"""

from __future__ import annotations

import importlib
import itertools
import json
import os
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

HEALTH_CHECK_INTERVAL = 0.1
"""Seconds between the controller's polls of its workers; the default is 2."""


def train(settings: dict[str, Any]) -> None:
    """Train forever as one rank, from the latest checkpoint if there is one."""
    torch: Any = importlib.import_module("torch")
    ray_train: Any = importlib.import_module("ray.train")
    torch.set_num_threads(1)
    context = ray_train.get_context()
    rank, ranks = context.get_world_rank(), context.get_world_size()

    def log(kind: str, step: int) -> None:
        if rank == 0:
            event = {"time": time.time(), "kind": kind, "step": step, "workers": ranks}
            with open(settings["events"], "a") as file:
                file.write(json.dumps(event) + "\n")

    torch.manual_seed(1)
    inputs, *widths = settings["widths"]
    layers = []
    for units in widths:
        layers += [torch.nn.Linear(inputs, units), torch.nn.ReLU()]
        inputs = units
    module, step = torch.nn.Sequential(*layers[:-1]), 0
    if (checkpoint := ray_train.get_checkpoint()) is not None:
        with checkpoint.as_directory() as directory:
            saved = torch.load(Path(directory) / "checkpoint.pt")
        module.load_state_dict(saved["module"])
        step = saved["step"]
    network = torch.nn.parallel.DistributedDataParallel(module, gradient_as_bucket_view=True)
    optimizer = torch.optim.SGD(network.parameters(), lr=settings["rate"], fused=True)

    # Memory-mapped, so that a restarted rank reads the data from the page cache.
    x, y = (torch.from_numpy(np.load(settings[name], mmap_mode="c")) for name in ("x", "y"))
    batch, epoch = settings["batch"], len(x) // settings["batch"]
    order = None
    if step:
        log("evicted", step)  # a restart has replaced the lost worker
    for number in itertools.count(step):
        if order is None or number % epoch == 0:
            generator = torch.Generator().manual_seed(number // epoch)
            order = torch.randperm(len(x), generator=generator)
        start = number % epoch * batch
        indices = order[start + rank : start + batch : ranks]
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(network(x[indices]), y[indices]).backward()
        optimizer.step()
        log("progress", number + 1)
        if (number + 1) % settings["every"] == 0:
            with TemporaryDirectory(dir=settings["storage"]) as directory:
                checkpoint = None
                if rank == 0:
                    state = {"module": module.state_dict(), "step": number + 1}
                    torch.save(state, Path(directory) / "checkpoint.pt")
                    checkpoint = ray_train.Checkpoint.from_directory(directory)
                ray_train.report({}, checkpoint=checkpoint)


def main() -> None:
    """Train on the Ray cluster at ``$RAY_ADDRESS`` until killed.

    The argument is a JSON object with the keys ``x`` and ``y`` (paths of the inputs and labels),
    ``widths`` (layer sizes), ``batch`` (global minibatch size), ``rate`` (learning rate),
    ``workers``, ``storage`` (a directory), ``every`` (steps between checkpoints) and ``events``
    (the file to which rank 0 appends a line per restart and per step).
    """
    settings = json.loads(sys.argv[1])
    os.environ["RAY_TRAIN_HEALTH_CHECK_INTERVAL_S"] = str(HEALTH_CHECK_INTERVAL)
    ray_train: Any = importlib.import_module("ray.train")
    ray_torch: Any = importlib.import_module("ray.train.torch")
    ray_torch.TorchTrainer(
        train,
        train_loop_config=settings,
        torch_config=ray_torch.TorchConfig(backend="gloo"),
        scaling_config=ray_train.ScalingConfig(
            num_workers=(1, settings["workers"]), placement_strategy="STRICT_SPREAD"
        ),
        run_config=ray_train.RunConfig(
            storage_path=settings["storage"],
            failure_config=ray_train.FailureConfig(max_failures=-1),
            checkpoint_config=ray_train.CheckpointConfig(num_to_keep=2),
        ),
    ).fit()


if __name__ == "__main__":
    main()
