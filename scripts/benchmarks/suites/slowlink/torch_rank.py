"""One of two PyTorch processes that train a recipe over Gloo; its argument and result are JSON.

The model, the initial weights, the order of the examples, the optimizer, its schedule and the
validation data are the recipe's.
"""

from __future__ import annotations

import copy
import itertools
import json
import sys
import time
from collections.abc import Iterator
from typing import Any

from nodes.builtin.data import load_dataset
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.recipe.loading import load_recipe
from scripts.benchmarks.harness.allocator import keep_freed_memory
from scripts.benchmarks.harness.frameworks import load
from scripts.benchmarks.suites.ddp import TIMEOUT, fused_optimizer
from scripts.benchmarks.suites.torch_network import build_network

RANKS = 2
WARMUP_STEPS = 6
"""Untimed steps: DDP rebuilds its buckets, PowerSGD starts, and TCP's window opens."""
VALIDATION_BATCH = 64
ONE_BUCKET = 1024
"""In MB. PowerSGD takes three all-reduces per bucket. The others are faster with DDP's default."""
HOOKS = "torch.distributed.algorithms.ddp_comm_hooks"


class Rank:
    """Trains its half of each minibatch."""

    def __init__(self, job: dict[str, Any]) -> None:
        self._torch = torch = load("torch")
        self._rank, self._is_local = job["rank"], job["method"] == "local"
        torch.set_num_threads(1)
        torch.set_flush_denormal(True)
        self._recipe = recipe = load_recipe(job["recipe"], sets=job["sets"]).config
        task = RecipeTask(recipe, load_dataset(recipe.data))
        self._dataset = task.dataset
        self._module = build_network(torch, task.model, task.model.initial_weights(recipe.seed))
        torch.distributed.init_process_group(
            "gloo", job["rendezvous"], TIMEOUT, world_size=RANKS, rank=self._rank
        )
        self._optimizer = fused_optimizer(torch, list(self._module.parameters()), recipe.train)
        self._network = self._distribute(job["method"], job["options"])

    def _distribute(self, method: str, options: dict[str, Any]) -> Any:
        """Set up the communication, and return the module to call."""
        if self._is_local:  # without a warm-up, post-local SGD never averages gradients
            averagers = load("torch.distributed.algorithms.model_averaging.averagers")
            self._optimizer = load("torch.distributed.optim").PostLocalSGDOptimizer(
                self._optimizer, averagers.PeriodicModelAverager(**options)
            )
            return self._module
        network = self._torch.nn.parallel.DistributedDataParallel(
            self._module,
            gradient_as_bucket_view=True,
            bucket_cap_mb=ONE_BUCKET if method == "powersgd" else None,
        )
        if method == "fp16":
            network.register_comm_hook(None, load(f"{HOOKS}.default_hooks").fp16_compress_hook)
        elif method == "powersgd":
            hooks = load(f"{HOOKS}.powerSGD_hook")
            state = hooks.PowerSGDState(None, batch_tensors_with_same_shape=True, **options)
            network.register_comm_hook(state, hooks.powerSGD_hook)
        return network

    def steps(self) -> Iterator[bool]:
        """Take one step per item, without end; the item is True if it ended an epoch."""
        train, examples = self._recipe.train, self._dataset.examples
        schedule, size = train.build_optimizer(), train.batch_size
        x, y = self._dataset.buffers(size // RANKS)
        starts = range(0, examples - size + 1, size)
        batches = ((epoch, start) for epoch in itertools.count() for start in starts)
        for step, (epoch, start) in enumerate(batches):
            first = start + self._rank * len(x)
            self._dataset.minibatch(self._recipe.seed, epoch, first, first + len(x), x, y)
            for group in self._optimizer.param_groups:
                group["lr"] = schedule.rate_at(step)
            self._optimizer.zero_grad()
            self._loss(self._network, x, y).backward()
            if train.clip_norm is not None:
                parameters = self._module.parameters()
                self._torch.nn.utils.clip_grad_norm_(parameters, train.clip_norm, foreach=True)
            self._optimizer.step()
            yield start == starts[-1]

    def train(self) -> list[tuple[int, float]]:
        """Train for the recipe's epochs; return the step and the validation loss after each."""
        ends = (step for step, is_last in enumerate(self.steps(), 1) if is_last)
        return [
            (end, self._validate()) for end in itertools.islice(ends, self._recipe.train.epochs)
        ]

    def time(self, count: int) -> float:
        """Return the mean seconds of ``count`` steps, after a warm-up."""
        steps = self.steps()
        list(itertools.islice(steps, WARMUP_STEPS))
        self._torch.distributed.barrier()
        start = time.perf_counter()
        list(itertools.islice(steps, count))
        return (time.perf_counter() - start) / count

    def _validate(self) -> float:
        """Return the validation loss; in local SGD, that of the ranks' mean weights."""
        torch, module, rows = self._torch, self._module, len(self._dataset.validation)
        total = torch.zeros((), dtype=torch.float64)
        with torch.no_grad():
            if self._is_local:
                module = copy.deepcopy(module)
                for parameter in module.parameters():
                    torch.distributed.all_reduce(parameter.div_(RANKS))
            for start in range(0, rows, VALIDATION_BATCH)[self._rank :: RANKS]:
                x, y = self._dataset.buffers(min(VALIDATION_BATCH, rows - start))
                self._dataset.validation_batch(start, start + len(x), x, y)
                total += self._loss(module, x, y) * len(x)
        torch.distributed.all_reduce(total)
        return float(total) / rows

    def _loss(self, network: Any, x: Any, y: Any) -> Any:
        targets = self._torch.from_numpy(y).long().reshape(-1)
        outputs = network(self._torch.from_numpy(x)).reshape(len(targets), -1)
        return self._torch.nn.functional.cross_entropy(outputs, targets)


def main() -> None:
    """Train, or time ``timed_steps``."""
    keep_freed_memory()
    job = json.loads(sys.argv[1])
    rank, count = Rank(job), job["timed_steps"]
    print(json.dumps({"seconds": rank.time(count)} if count else {"curve": rank.train()}))
    distributed = load("torch").distributed
    distributed.barrier()
    distributed.destroy_process_group()


if __name__ == "__main__":
    main()
