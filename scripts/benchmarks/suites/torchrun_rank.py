"""A conventional DistributedDataParallel training script, run by torchrun.

It does not import paramserver, which would slow down the restart after each kill.
"""

from __future__ import annotations

import importlib
import json
import os
import sys
from pathlib import Path
from typing import Any

import numpy as np

from scripts.benchmarks.harness.pinning import pin_process

STARTED, DONE = "started", "done"
"""Lines that rank 0 prints before its first step after every (re)start, and after the last step."""


def main() -> None:
    """Train to completion, resuming from the checkpoint if there is one.

    The argument is a JSON object with the keys ``x`` and ``y`` (paths of the inputs and labels),
    ``widths`` (layer sizes), ``batch`` (global minibatch size), ``steps``, ``rate`` (learning
    rate), ``checkpoint`` (path), ``every`` (steps between checkpoints) and ``cores`` (one per
    rank).
    """
    settings = json.loads(sys.argv[1])
    rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    pin_process(os.getppid(), settings["cores"][rank : rank + 1])
    torch: Any = importlib.import_module("torch")
    torch.set_num_threads(1)
    torch.distributed.init_process_group("gloo")

    torch.manual_seed(1)
    inputs, *widths = settings["widths"]
    layers = []
    for units in widths:
        layers += [torch.nn.Linear(inputs, units), torch.nn.ReLU()]
        inputs = units
    module = torch.nn.Sequential(*layers[:-1])
    checkpoint, step = Path(settings["checkpoint"]), 0
    if checkpoint.exists():
        saved = torch.load(checkpoint)
        module.load_state_dict(saved["module"])
        step = saved["step"]
    network = torch.nn.parallel.DistributedDataParallel(module)
    optimizer = torch.optim.SGD(network.parameters(), lr=settings["rate"])

    # Memory-mapped, so that a restarted rank reads the data from the page cache.
    x, y = (torch.from_numpy(np.load(settings[name], mmap_mode="c")) for name in ("x", "y"))
    batch, epoch = settings["batch"], len(x) // settings["batch"]
    order = None
    if rank == 0:
        print(STARTED, flush=True)
    for number in range(step, settings["steps"]):
        if order is None or number % epoch == 0:
            generator = torch.Generator().manual_seed(number // epoch)
            order = torch.randperm(len(x), generator=generator)
        start = number % epoch * batch
        indices = order[start + rank : start + batch : ranks]
        optimizer.zero_grad()
        torch.nn.functional.cross_entropy(network(x[indices]), y[indices]).backward()
        optimizer.step()
        if rank == 0 and (number + 1) % settings["every"] == 0:
            temporary = checkpoint.with_suffix(".new")
            torch.save({"module": module.state_dict(), "step": number + 1}, temporary)
            temporary.replace(checkpoint)
    if rank == 0:
        print(DONE, flush=True)
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
