"""Trains a recipe's model in the loop that a PyTorch user would write, in one process.

The examples of an epoch are already preprocessed and in memory, and the learning rate is constant.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Iterator
from dataclasses import asdict
from pathlib import Path
from typing import Any

from nodes.builtin.driver.task import RecipeTask
from scripts.benchmarks.harness.pinning import keep_freed_memory
from scripts.benchmarks.harness.timing import TimingLoop, Variant, select_fastest
from scripts.benchmarks.suites.ddp import fused_optimizer, load_task
from scripts.benchmarks.suites.kernels.networks import has_images
from scripts.benchmarks.suites.kernels.torch_baseline import Torch, variants
from scripts.benchmarks.suites.kernels.torch_network import build_network
from scripts.benchmarks.suites.local.progress import log_progress
from scripts.benchmarks.suites.steady_run import EPOCHS


def train(torch: Any, module: Any, task: RecipeTask, x: Any, y: Any, epochs: int) -> Iterator[int]:
    """Train on the features ``x`` and the labels ``y``, and yield each step's number of examples."""
    settings = task.recipe.train
    parameters = list(module.parameters())
    optimizer = fused_optimizer(torch, parameters, settings)
    x = torch.from_numpy(x)
    y = torch.from_numpy(y).long()
    for _ in range(epochs):
        for rows in torch.randperm(len(x)).split(settings.batch_size):
            labels = y.index_select(0, rows).reshape(-1)
            optimizer.zero_grad()
            logits = module(x.index_select(0, rows)).reshape(len(labels), -1)
            torch.nn.functional.cross_entropy(logits, labels).backward()
            if settings.clip_norm is not None:
                torch.nn.utils.clip_grad_norm_(parameters, settings.clip_norm, foreach=True)
            optimizer.step()
            yield len(rows)


def main() -> None:
    """Train with the requested variant and print the seconds, or else print the fastest variant."""
    request = json.loads(sys.argv[1])
    task = load_task(request["recipe"], request["sets"])
    x, y = task.dataset.buffers(task.dataset.examples)
    task.dataset.minibatch(task.recipe.seed, 0, 0, len(x), x, y)
    keep_freed_memory()

    start = time.perf_counter()
    library = Torch()
    torch = library.api
    torch.set_flush_denormal(True)

    def build_module(variant: Variant) -> Any:
        library.apply(variant)
        module = build_network(torch, task.model, task.model.initial_weights(task.recipe.seed))
        return module.to(memory_format=library.layout(variant))

    def build_loop(variant: Variant) -> TimingLoop:
        steps = train(torch, build_module(variant), task, x, y, EPOCHS)
        return TimingLoop(lambda _: next(steps), sets=1, quick=False)

    if request["variant"] is None:
        candidates = variants(request["cores"], images=has_images(task.model))
        fastest, _ = select_fastest(candidates, build_loop)
        print(json.dumps(asdict(fastest)))
        return
    module = build_module(Variant(**request["variant"]))
    output = Path(request["output"])
    log_progress(train(torch, module, task, x, y, task.recipe.train.epochs), output)
    torch.save(module.state_dict(), output / "model.pt")
    print(json.dumps({"seconds": time.perf_counter() - start}))


if __name__ == "__main__":
    main()
