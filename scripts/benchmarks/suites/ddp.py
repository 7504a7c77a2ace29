"""The baseline for recipes: PyTorch's DistributedDataParallel (DDP) over Gloo, one thread per rank.

The model, the initial weights, the order of the examples, the optimizer, its schedule and the
validation data are the recipe's. The suite ``train`` times `Ranks` on this machine, and ``lan``
on several hosts. ``slowlink`` runs this module on two hosts.
"""

from __future__ import annotations

import asyncio
import copy
import datetime
import itertools
import json
import math
import os
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import psutil

from nodes.builtin.data import load_dataset
from nodes.builtin.driver.task import RecipeTask
from nodes.builtin.recipe.config import TrainConfig
from nodes.builtin.recipe.loading import load_recipe
from paramserver.errors import NotReady
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.comparison import Contender
from scripts.benchmarks.harness.frameworks import load
from scripts.benchmarks.harness.pinning import keep_freed_memory
from scripts.benchmarks.harness.processes import BenchProcess
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.suites.jobs import PEERS
from scripts.benchmarks.suites.kernels.torch_baseline import LAYOUTS, Torch
from scripts.benchmarks.suites.kernels.torch_network import build_network

WARMUP_STEPS = 6
"""Untimed steps: DDP rebuilds its buckets, PowerSGD starts, and TCP's window opens."""
MIN_STEPS = 3
TRIAL_SECONDS = 1.0
ROUND_SECONDS = 3.0
QUICK_SECONDS = 0.1
VALIDATION_BATCH = 64
ONE_BUCKET = 1024
"""In MB. PowerSGD takes three all-reduces per bucket. The others are faster with DDP's default."""
LOOPBACK = "lo"
HOOKS = "torch.distributed.algorithms.ddp_comm_hooks"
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
        method: "ddp"; "fp16" or "powersgd" for DDP with that hook; or "local" for post-local SGD.
        options: Keyword arguments of `PowerSGDState` or `PeriodicModelAverager`.
        layout: The memory format of the convolutions.
        compiled: Whether to use `torch.compile`.
        bucket: The size of DDP's buckets in MB; None for its default.
    """

    def __init__(
        self,
        library: Torch,
        task: RecipeTask,
        method: str = "ddp",
        options: Mapping[str, Any] = {},
        layout: str = LAYOUTS[0],
        compiled: bool = False,
        bucket: float | None = None,
    ) -> None:
        self._torch = torch = library.api
        self._rank = torch.distributed.get_rank()
        self._is_local = method == "local"
        self._ranks = torch.distributed.get_world_size()
        self._recipe = task.recipe
        self._dataset = task.dataset
        module = build_network(torch, task.model, task.model.initial_weights(task.recipe.seed))
        self._module = self._network = module.to(memory_format=getattr(torch, layout))
        self._optimizer = fused_optimizer(torch, list(module.parameters()), task.recipe.train)
        if self._is_local:  # without a warm-up, post-local SGD never averages gradients
            averagers = load("torch.distributed.algorithms.model_averaging.averagers")
            self._optimizer = load("torch.distributed.optim").PostLocalSGDOptimizer(
                self._optimizer, averagers.PeriodicModelAverager(**options)
            )
            return
        self._network = torch.nn.parallel.DistributedDataParallel(
            library.compile(module) if compiled else module,  # this keeps the model in one graph
            gradient_as_bucket_view=True,
            static_graph=method == "ddp",
            bucket_cap_mb=ONE_BUCKET if method == "powersgd" else bucket,
        )
        if method == "fp16":
            self._network.register_comm_hook(
                None, load(f"{HOOKS}.default_hooks").fp16_compress_hook
            )
        elif method == "powersgd":
            hooks = load(f"{HOOKS}.powerSGD_hook")
            state = hooks.PowerSGDState(None, batch_tensors_with_same_shape=True, **options)
            self._network.register_comm_hook(state, hooks.powerSGD_hook)

    def train(self) -> list[tuple[int, float]]:
        """Train for the recipe's epochs; return the step and the validation loss after each."""
        return [(epoch["steps"], epoch["loss"]) for epoch in self.epochs()]

    def epochs(self) -> Iterator[dict[str, Any]]:
        """Train the recipe's epochs one by one.

        Yields:
            The ``steps`` and the ``seconds`` of training so far, and the validation's ``loss`` and
            ``accuracy``.
        """
        steps = 0
        seconds = 0.0
        schedule = self._recipe.train.build_optimizer()
        for epoch in range(self._recipe.train.epochs):
            self._torch.distributed.barrier()
            start = time.perf_counter()
            for x, y in self._minibatches(epoch):
                for group in self._optimizer.param_groups:
                    group["lr"] = schedule.rate_at(steps)
                self._step(x, y)
                steps += 1
            seconds += time.perf_counter() - start
            yield {"steps": steps, "seconds": seconds, **self._validate()}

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
        self._torch.nn.functional.cross_entropy(self._logits(self._network, x, y), y).backward()
        if (norm := self._recipe.train.clip_norm) is not None:
            self._torch.nn.utils.clip_grad_norm_(self._module.parameters(), norm, foreach=True)
        self._optimizer.step()

    def _validate(self) -> dict[str, float]:
        """Return the validation loss and accuracy; in local SGD, those of the ranks' mean weights."""
        torch = self._torch
        module = self._module
        rows = len(self._dataset.validation)
        total = torch.zeros(2, dtype=torch.float64)
        with torch.no_grad():
            if self._is_local:
                module = copy.deepcopy(module)
                for parameter in module.parameters():
                    torch.distributed.all_reduce(parameter.div_(self._ranks))
            for start in range(0, rows, VALIDATION_BATCH)[self._rank :: self._ranks]:
                x, y = self._dataset.buffers(min(VALIDATION_BATCH, rows - start))
                self._dataset.validation.read(start, start + len(x), x, y)
                inputs, labels = self._tensors(x, y)
                logits = self._logits(module, inputs, labels)
                total[0] += torch.nn.functional.cross_entropy(logits, labels) * len(x)
                total[1] += (logits.argmax(1) == labels).double().mean() * len(x)
        torch.distributed.all_reduce(total)
        return {"loss": float(total[0]) / rows, "accuracy": float(total[1]) / rows}

    def _tensors(self, x: Any, y: Any) -> tuple[Any, Any]:
        return self._torch.from_numpy(x), self._torch.from_numpy(y).long().reshape(-1)

    def _logits(self, network: Any, x: Any, y: Any) -> Any:
        return network(x).reshape(len(y), -1)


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
        self,
        recipe: str,
        options: list[str],
        buckets: Sequence[float | None] = (None,),
        *,
        by_epoch: bool = False,
    ) -> Prepared:
        """Build a recipe's model; select the fastest layout, execution mode and bucket size.

        With ``by_epoch``, the rounds are the epochs of a run that starts from the initial weights.
        """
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
            build = partial(
                Rank, self._library, task, layout=layout, compiled=compiled, bucket=bucket
            )
            rank = build()
            rank.time(WARMUP_STEPS)
            if (seconds := rank.time(self._steps_in(TRIAL_SECONDS, rank.time(1)))) < self._seconds:
                self._rank = rank
                build_fastest = build
                self._seconds = seconds
                variant = "compiled" if compiled else f"{layout}, eager"
                variant += f", buckets of {bucket:g} MB" if bucket else ""
        self._epochs = build_fastest().epochs() if by_epoch else None
        return Prepared(variant=variant)

    async def measure(self) -> dict[str, float]:
        """Train for one round, and return the seconds per example of the global minibatch.

        Between hosts, the result also has the ``megabytes`` sent per host and step. A round
        that is an epoch returns what `Rank.epochs` yields instead.
        """
        if self._epochs is not None:
            return next(self._epochs)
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


def main() -> None:
    """Run one rank of ``slowlink``: train, or time ``timed_steps``. Argument and result are JSON."""
    job = json.loads(sys.argv[1])
    library = Torch()
    join_group(library.api, job["rendezvous"], job["rank"])
    rank = Rank(library, load_task(job["recipe"], job["sets"]), job["method"], job["options"])
    if count := job["timed_steps"]:
        rank.time(WARMUP_STEPS)
    print(json.dumps({"seconds": rank.time(count)} if count else {"curve": rank.train()}))
    library.api.distributed.barrier()
    library.api.distributed.destroy_process_group()


if __name__ == "__main__":
    main()
