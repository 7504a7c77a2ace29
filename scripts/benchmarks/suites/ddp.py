"""The baseline for recipes: PyTorch's DistributedDataParallel (DDP) over Gloo, one thread per rank.

The model, the initial weights, the order of the examples and the optimizer are the recipe's. The suite
``train`` times `Ranks` on this machine, and ``lan`` on several hosts.
"""

from __future__ import annotations

import asyncio
import datetime
import itertools
import math
import os
import time
from collections.abc import Iterator, Sequence
from typing import Any

import psutil

from nodes.builtin.data import load_dataset
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.recipe.config import TrainConfig
from nodes.builtin.recipe.loading import load_recipe
from paramserver.errors import NotReady
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.comparison import Contender
from scripts.benchmarks.harness.pinning import keep_freed_memory
from scripts.benchmarks.harness.processes import BenchProcess
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.suites.jobs import PEERS
from scripts.benchmarks.suites.kernels.torch_baseline import LAYOUTS, Torch
from scripts.benchmarks.suites.kernels.torch_network import build_network

WARMUP_STEPS = 6
"""Untimed steps: DDP rebuilds its buckets, and TCP's window opens."""
MIN_STEPS = 3
TRIAL_SECONDS = 1.0
ROUND_SECONDS = 3.0
QUICK_SECONDS = 0.1
LOOPBACK = "lo"
TIMEOUT = datetime.timedelta(seconds=600)
"""Limit on waiting for the other rank, which may be compiling."""


class Ranks(Contender):
    """The processes of all ranks."""

    def __init__(self, processes: Sequence[BenchProcess]) -> None:
        self._processes = processes
        self.description = processes[0].description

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


def use_one_thread(torch: Any) -> None:
    """Set up this process for training as fast as it can on one core."""
    keep_freed_memory()
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)


def join_group(torch: Any, rendezvous: str, rank: int, ranks: int = PEERS) -> None:
    """Set up this process as a rank with one thread, and wait for the other ranks."""
    use_one_thread(torch)
    torch.distributed.init_process_group("gloo", rendezvous, TIMEOUT, world_size=ranks, rank=rank)


class Rank:
    """Trains this process's equal share of each minibatch of a recipe.

    Args:
        library: PyTorch, after `join_group`.
        task: The recipe with its model and data.
        layout: The memory format of the convolutions.
        compiled: Whether to use `torch.compile`.
        bucket: The size of DDP's buckets in MB; None for its default.
    """

    def __init__(
        self,
        library: Torch,
        task: RecipeTask,
        layout: str = LAYOUTS[0],
        compiled: bool = False,
        bucket: float | None = None,
    ) -> None:
        self._torch = torch = library.api
        self._rank = torch.distributed.get_rank()
        self._ranks = torch.distributed.get_world_size()
        self._recipe = task.recipe
        self._dataset = task.dataset
        module = build_network(torch, task.model, task.model.initial_weights(task.recipe.seed))
        self._module = module.to(memory_format=getattr(torch, layout))
        self._optimizer = fused_optimizer(torch, list(module.parameters()), task.recipe.train)
        self._network = torch.nn.parallel.DistributedDataParallel(
            library.compile(module) if compiled else module,  # this keeps the model in one graph
            gradient_as_bucket_view=True,
            static_graph=True,
            bucket_cap_mb=bucket,
        )

    def time(self, count: int) -> float:
        """Return the slowest rank's mean seconds for ``count`` steps, so that all decide alike.

        The minibatches are already shuffled and preprocessed, and the learning rate is constant.
        """
        batches = itertools.cycle(list(itertools.islice(self._minibatches(0), count)))
        self._torch.distributed.barrier()
        start = time.perf_counter()
        for x, y in itertools.islice(batches, count):
            self._step(x, y)
        seconds = self._torch.tensor([time.perf_counter() - start])
        self._torch.distributed.all_reduce(seconds, self._torch.distributed.ReduceOp.MAX)
        return float(seconds) / count

    def _minibatches(self, epoch: int) -> Iterator[tuple[Any, Any]]:
        size = self._recipe.train.batch_size
        for start in range(0, self._dataset.examples - size + 1, size):
            x, y = self._dataset.buffers(size // self._ranks)
            first = start + self._rank * len(x)
            self._dataset.minibatch(self._recipe.seed, epoch, first, first + len(x), x, y)
            yield self._tensors(x, y)

    def _step(self, x: Any, y: Any) -> None:
        self._optimizer.zero_grad()
        logits = self._network(x).reshape(len(y), -1)
        self._torch.nn.functional.cross_entropy(logits, y).backward()
        if (norm := self._recipe.train.clip_norm) is not None:
            self._torch.nn.utils.clip_grad_norm_(self._module.parameters(), norm, foreach=True)
        self._optimizer.step()

    def _tensors(self, x: Any, y: Any) -> tuple[Any, Any]:
        return self._torch.from_numpy(x), self._torch.from_numpy(y).long().reshape(-1)


def fused_optimizer(torch: Any, parameters: list[Any], train: TrainConfig) -> Any:
    """Return PyTorch's single-pass implementation of a recipe's optimizer."""
    name = train.optimizer
    rate = 0.0005 if train.optimizer.startswith("adam") else 0.01
    common = {"lr": rate, "weight_decay": train.weight_decay, "fused": True}
    if name in ("sgd", "nesterov"):
        momentum = {"momentum": train.momentum, "nesterov": True} if name == "nesterov" else {}
        return torch.optim.SGD(parameters, **momentum, **common)
    adam = {"adam": torch.optim.Adam, "adamw": torch.optim.AdamW}[name]
    return adam(parameters, betas=(train.beta1, train.beta2), **common)


def load_task(recipe: str, sets: list[str]) -> RecipeTask:
    """Return a recipe with its model and data; ``sets`` are as for ``--set``."""
    config = load_recipe(recipe, sets=sets).config
    return RecipeTask(config, load_dataset(config.data))


class TunedRank:
    """The `Workload` of a rank: the fastest variant of `Rank` for each case."""

    def __init__(self, library: Torch, interface: str, *, quick: bool) -> None:
        self._library = library
        self._interface = interface
        self._quick = quick

    async def prepare(
        self, recipe: str, options: list[str], buckets: Sequence[float | None] = (None,)
    ) -> Prepared:
        """Build a recipe's model; select the fastest layout, execution mode and bucket size."""
        task = load_task(recipe, options)
        self._batch_size = task.recipe.train.batch_size
        self._seconds = math.inf
        network = build_network(self._library.api, task.model, task.model.initial_weights(0))
        # The layout is that of convolutions' weights, so it is the same for any other model.
        layouts = LAYOUTS[: 2 if any(p.dim() == 4 for p in network.parameters()) else 1]
        variants = [(layout, False, bucket) for layout in layouts for bucket in buckets]
        # The compiler chooses its own layouts, and its one graph yields all gradients at once.
        variants += [(LAYOUTS[0], True, None)] * self._library.compiled
        for layout, compiled, bucket in variants:
            rank = Rank(self._library, task, layout, compiled, bucket)
            rank.time(WARMUP_STEPS)
            if (seconds := rank.time(self._steps_in(TRIAL_SECONDS, rank.time(1)))) < self._seconds:
                self._rank = rank
                self._seconds = seconds
                variant = "compiled" if compiled else f"{layout}, eager"
                variant += f", buckets of {bucket:g} MB" if bucket else ""
        return Prepared(variant=variant)

    async def measure(self) -> dict[str, float]:
        """Train for one round, and return the seconds per example of the global minibatch.

        Between hosts, the result also has the ``megabytes`` sent per host and step.
        """
        self._rank.time(1)
        steps = self._steps_in(ROUND_SECONDS, self._seconds)
        before = self._sent()
        costs = {"seconds": self._rank.time(steps) / self._batch_size}
        if self._interface != LOOPBACK:
            costs["megabytes"] = (self._sent() - before) / steps / 1e6
        return costs

    def _sent(self) -> float:
        """Return the bytes that the ranks' interfaces have sent so far, on average."""
        torch = self._library.api
        counters = psutil.net_io_counters(pernic=True)
        total = torch.tensor(counters[self._interface].bytes_sent)
        torch.distributed.all_reduce(total)
        return int(total) / int(torch.distributed.get_world_size())

    def _steps_in(self, duration: float, seconds_per_step: float) -> int:
        return max(
            round((QUICK_SECONDS if self._quick else duration) / seconds_per_step), MIN_STEPS
        )


async def rank_role(channel: ParentChannel) -> None:
    """Run one rank of the suite ``train`` or ``lan``."""
    settings = channel.settings
    try:
        library = Torch(compiled=settings["compile"])
    except NotReady:  # no C++ compiler; the row's variant then says "eager"
        library = Torch()
    os.environ["GLOO_SOCKET_IFNAME"] = interface = settings.get("interface", LOOPBACK)
    join_group(library.api, settings["rendezvous"], settings["rank"], settings.get("ranks", PEERS))
    workload = TunedRank(library, interface, quick=settings["quick"])
    await channel.serve_requests(library.description, workload)
