"""The baseline of the ``train`` suite: PyTorch's DistributedDataParallel over Gloo, tuned per case."""

from __future__ import annotations

import asyncio
import datetime
import itertools
import math
import os
import time
from collections.abc import Callable
from typing import Any

from nodes.builtin.data import load_dataset
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.recipe.config import TrainConfig
from nodes.builtin.recipe.loading import load_recipe
from paramserver.errors import NotReady, ParamserverError
from scripts.benchmarks.harness.allocator import keep_freed_memory
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.processes import BenchProcess
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.suites.networks import has_images
from scripts.benchmarks.suites.torch_baseline import LAYOUTS, Torch
from scripts.benchmarks.suites.torch_network import build_network
from scripts.benchmarks.suites.training_run import PEERS

WARMUP_STEPS = 3
"""Untimed steps of a new model; DDP rebuilds its buckets after the first."""
MIN_STEPS = 3
TRIAL_SECONDS, ROUND_SECONDS, QUICK_SECONDS = 1.0, 3.0, 0.1
RATES = {"sgd": 0.01, "nesterov": 0.01, "adam": 0.0005, "adamw": 0.0005}
"""Constant learning rates; a schedule would only add to the baseline's time."""
TIMEOUT = datetime.timedelta(seconds=600)
"""Limit on waiting for the other rank, which may be compiling."""

Step = Callable[[], None]


class Ranks:
    """A `Contender` that consists of all DDP rank processes."""

    def __init__(self, processes: list[BenchProcess]) -> None:
        self._processes = processes

    @property
    def description(self) -> str:
        """The description of rank 0, available once it has started."""
        return self._processes[0].description

    async def prepare(self, case: Case) -> Prepared:
        """Prepare all ranks concurrently."""
        first, *_ = await asyncio.gather(*(process.prepare(case) for process in self._processes))
        return first

    async def measure(self) -> dict[str, float]:
        """Time one round on all ranks concurrently; they all report the slowest one's time."""
        first, *_ = await asyncio.gather(*(process.measure() for process in self._processes))
        return first

    async def wait_idle(self) -> None:
        """Wait until all ranks are idle."""
        await asyncio.gather(*(process.wait_idle() for process in self._processes))


class Rank:
    """One process of DDP, which trains the model of a recipe with the recipe's optimizer."""

    def __init__(self, settings: dict[str, Any]) -> None:
        keep_freed_memory()
        self._rank, self._quick = settings["rank"], settings["quick"]
        try:
            self._library = Torch(compiled=settings["compile"])
        except NotReady:  # no C++ compiler; the row's variant then says "eager"
            self._library = Torch()
        self._torch = torch = self._library.api
        torch.set_num_threads(settings["threads"])
        torch.set_flush_denormal(True)
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        torch.distributed.init_process_group(
            "gloo", settings["rendezvous"], TIMEOUT, world_size=PEERS, rank=self._rank
        )
        capability = torch.backends.cpu.get_cpu_capability()
        self.description = f"torch {torch.__version__}, {capability}, {PEERS} processes of 1 thread"

    async def prepare(self, recipe: str, options: list[str]) -> Prepared:
        """Build a recipe's model, and select the fastest memory layout and execution mode."""
        config = load_recipe(recipe, sets=options).config
        task = RecipeTask(config, load_dataset(config.data))
        self._batch_size = config.train.batch_size
        build = self._step_builder(task)
        self._seconds = math.inf
        variant = ("", "")

        def consider(layout: str, mode: str) -> None:
            nonlocal variant
            step = build(layout, mode == "compiled")
            self._time(step, WARMUP_STEPS)
            seconds = self._time(step, self._steps_in(TRIAL_SECONDS, self._time(step, 1)))
            if seconds < self._seconds:
                self._step, self._seconds, variant = step, seconds, (layout, mode)

        for layout in LAYOUTS if has_images(task.model) else LAYOUTS[:1]:
            consider(layout, "eager")
        if self._library.compiled:
            consider(variant[0], "compiled")  # the compiler chooses its own layouts
        return Prepared(variant=", ".join(variant))

    async def measure(self) -> dict[str, float]:
        """Train for one round, and return the seconds per example of the global minibatch."""
        self._step()
        seconds = self._time(self._step, self._steps_in(ROUND_SECONDS, self._seconds))
        return {"seconds": seconds / self._batch_size}

    def _steps_in(self, duration: float, seconds_per_step: float) -> int:
        return max(
            round((QUICK_SECONDS if self._quick else duration) / seconds_per_step), MIN_STEPS
        )

    def _time(self, step: Step, count: int) -> float:
        """Return the slowest rank's seconds per step, so that all ranks decide alike."""
        distributed = self._torch.distributed
        distributed.barrier()
        start = time.perf_counter()
        for _ in range(count):
            step()
        seconds = self._torch.tensor([time.perf_counter() - start])
        distributed.all_reduce(seconds, distributed.ReduceOp.MAX)
        return float(seconds) / count

    def _step_builder(self, task: RecipeTask) -> Callable[[str, bool], Step]:
        """Preprocess this rank's minibatches, and return a function of (layout, compiled)."""
        torch, dataset, train = self._torch, task.dataset, task.recipe.train
        weights, batch = task.model.initial_weights(1), train.batch_size // PEERS
        order = dataset.order(1, 0)[self._rank :: PEERS]
        inputs, labels = dataset.buffers(len(order))
        dataset.batch(order, inputs, labels)
        x, y = torch.from_numpy(inputs), torch.from_numpy(labels).long()

        def build(layout: str, compiled: bool) -> Step:
            module = build_network(torch, task.model, weights)
            module = module.to(memory_format=getattr(torch, layout))
            # Compiling inside DDP keeps the model in one graph.
            network = torch.nn.parallel.DistributedDataParallel(
                self._library.compile(module) if compiled else module,
                gradient_as_bucket_view=True,
                static_graph=True,
            )
            parameters = list(module.parameters())
            optimizer = fused_optimizer(torch, parameters, train)
            starts = itertools.cycle(range(0, len(x) - batch + 1, batch))

            def step() -> None:
                start = next(starts)
                targets = y[start : start + batch].reshape(-1)
                optimizer.zero_grad()
                outputs = network(x[start : start + batch]).reshape(len(targets), -1)
                torch.nn.functional.cross_entropy(outputs, targets).backward()
                if train.clip_norm is not None:
                    torch.nn.utils.clip_grad_norm_(parameters, train.clip_norm, foreach=True)
                optimizer.step()

            return step

        return build


def fused_optimizer(torch: Any, parameters: list[Any], train: TrainConfig) -> Any:
    """Return PyTorch's single-pass implementation of a recipe's optimizer."""
    name = train.optimizer
    if name not in RATES:
        raise ParamserverError(f"the PyTorch baseline does not implement optimizer {name}")
    common = {"lr": RATES[name], "weight_decay": train.weight_decay, "fused": True}
    if name == "sgd":
        return torch.optim.SGD(parameters, **common)
    if name == "nesterov":
        return torch.optim.SGD(parameters, momentum=train.momentum, nesterov=True, **common)
    adam = torch.optim.Adam if name == "adam" else torch.optim.AdamW
    return adam(parameters, betas=(train.beta1, train.beta2), **common)


async def rank_role(channel: ParentChannel) -> None:
    """Run one DDP rank."""
    rank = Rank(channel.settings)
    await channel.serve_requests(rank.description, rank)
