"""Benchmarks end-to-end training against PyTorch DDP, or else against a single process."""

from __future__ import annotations

import asyncio
import datetime
import os
import time
from contextlib import AsyncExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np

from nodes.data import load_dataset, permutation
from nodes.data.config import DataConfig
from nodes.worker.learner import Learner
from paramserver.base.arrays import aligned
from paramserver.base.wording import pluralize
from paramserver_kernels.factory import open_engine
from paramserver_kernels.optimizer import OptimizerRunner, OptimizerSpec, Update
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.comparison import Contender, compare
from scripts.benchmarks.harness.frameworks import is_installed, load
from scripts.benchmarks.harness.processes import BenchProcess, spawn, wait_all_started
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Prepared
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.networks import LEARNING_RATE, build_model
from scripts.benchmarks.suites.torch_network import build_network
from scripts.benchmarks.suites.training_run import BATCH, NETWORK, PEERS, TrainCommand, prepare_data

ROUNDS = 5
QUICK_ROUNDS = 2
STEPS = 300
"""Training steps per round of the baseline."""
WARMUP_STEPS = 20
QUICK_STEPS = 20


async def run(settings: Settings, reporter: Reporter) -> None:
    """Measure the training throughput of our system and of the baseline."""
    cores = tuple(dict.fromkeys(settings.pair))
    async with AsyncExitStack() as stack:
        directory = Path(stack.enter_context(TemporaryDirectory(prefix="bench-")))
        data, description = prepare_data(directory, quick=settings.quick)
        reporter.note(f"data: {description}")

        async def launch(name: str, *pinned: int, ours: bool, **options: Any) -> BenchProcess:
            return await stack.enter_async_context(
                spawn("train", name, settings, ours=ours, cores=pinned, data=data, **options)
            )

        other: Contender
        if is_installed("torch", reporter):
            rendezvous = f"file://{directory}/rendezvous"
            processes = [
                await launch("rank", core, ours=False, rank=rank, rendezvous=rendezvous)
                for rank, core in enumerate(settings.pair)
            ]
            other, against = Ranks(processes), "torch DDP"
        else:
            processes = [await launch("single_process", *cores, ours=True)]
            other, against = processes[0], "one process"
        await wait_all_started(*processes)
        reporter.note(f"baseline: {processes[0].description}")
        ours = TrainCommand(directory, settings, cores, data)
        reporter.note(f"all processes on cores {', '.join(str(core) for core in cores)}")
        name = f"{NETWORK}/batch{BATCH}"
        case = Case(name, "examples/s", 1.0)
        rounds = QUICK_ROUNDS if settings.quick else ROUNDS
        await compare(reporter, "train", [case], ours, {against: other}, rounds)


SUITE = Suite(
    "train",
    "`paramserver train mnist` with two peers, excluding startup, vs. PyTorch DDP",
    ("BSP, one push per step, SGD, global minibatch 128; DDP over Gloo; one thread per process",),
    run,
)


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
        """Time one round on all ranks concurrently, and return the slowest result."""
        rounds = await asyncio.gather(*(process.measure() for process in self._processes))
        return {"seconds": max(sample["seconds"] for sample in rounds)}

    async def wait_idle(self) -> None:
        """Wait until all ranks are idle."""
        await asyncio.gather(*(process.wait_idle() for process in self._processes))


class Rank:
    """One process of PyTorch's DistributedDataParallel over gloo."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self._torch = load("torch")
        self._torch.set_num_threads(settings["threads"])
        self._settings = settings
        self._next = 0
        capability = self._torch.backends.cpu.get_cpu_capability()
        self.description = (
            f"torch {self._torch.__version__}, {capability}, {PEERS} processes of 1 thread"
        )

    async def prepare(self) -> Prepared:
        """Join the process group, load the data and warm up."""
        torch, settings = self._torch, self._settings
        os.environ["GLOO_SOCKET_IFNAME"] = "lo"
        torch.distributed.init_process_group(
            "gloo",
            init_method=settings["rendezvous"],
            rank=settings["rank"],
            world_size=PEERS,
            timeout=datetime.timedelta(seconds=60),
        )
        model = build_model(NETWORK)
        module = build_network(torch, model, model.initial_weights(1))
        network = torch.nn.parallel.DistributedDataParallel(module)
        optimizer = torch.optim.SGD(network.parameters(), lr=LEARNING_RATE)
        dataset = load_dataset(DataConfig.model_validate(settings["data"]))
        x = torch.from_numpy(dataset.train_x.astype(np.float32) * np.float32(dataset.scale))
        y = torch.from_numpy(dataset.train_y).long()
        order = torch.from_numpy(permutation(1, 0, len(x)))
        batch, last = BATCH // PEERS, len(x) - BATCH + 1

        def step() -> None:
            start = self._next + settings["rank"] * batch
            self._next = (self._next + BATCH) % last
            indices = order[start : start + batch]
            optimizer.zero_grad()
            loss = torch.nn.functional.cross_entropy(network(x[indices]), y[indices])
            loss.backward()
            optimizer.step()

        self._step = step
        for _ in range(WARMUP_STEPS):
            step()
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Train for one round, and return the seconds per example of the global minibatch."""
        steps = QUICK_STEPS if self._settings["quick"] else STEPS
        self._torch.distributed.barrier()
        start = time.perf_counter()
        for _ in range(steps):
            self._step()
        return {"seconds": (time.perf_counter() - start) / (steps * BATCH)}


class SingleProcess:
    """Baseline without a parameter server: our model and optimizer in one process."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self._engine = open_engine(settings["device"])
        self._settings = settings
        self.description = (
            f"no server, {pluralize(settings['threads'], 'thread')} on {self._engine.info}"
        )
        self._next = 0

    async def prepare(self) -> Prepared:
        """Load the data and warm up."""
        model = build_model(NETWORK)
        dataset = load_dataset(DataConfig.model_validate(self._settings["data"]))
        learner = Learner(self._engine, model, BATCH)
        runner = OptimizerRunner(self._engine, OptimizerSpec("sgd"))
        weights, gradient = aligned(model.size), aligned(model.size)
        weights[:] = model.initial_weights(1)
        order, (x, y) = permutation(1, 0, len(dataset.train_x)), dataset.buffers(BATCH)
        last = len(order) - BATCH + 1

        def step() -> None:
            dataset.batch(order[self._next : self._next + BATCH], x, y)
            self._next = (self._next + BATCH) % last
            learner.gradient(weights, x, y, gradient)
            runner.apply([Update(weights, weights, (), gradient, 1 / BATCH, LEARNING_RATE, 1)])

        self._step = step
        for _ in range(WARMUP_STEPS):
            step()
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Train for one round, and return the seconds per example."""
        steps = QUICK_STEPS if self._settings["quick"] else STEPS
        start = time.perf_counter()
        for _ in range(steps):
            self._step()
        return {"seconds": (time.perf_counter() - start) / (steps * BATCH)}


async def rank_role(channel: ParentChannel) -> None:
    """Run one DDP rank."""
    rank = Rank(channel.settings)
    await channel.serve_requests(rank.description, rank)


async def single_process_role(channel: ParentChannel) -> None:
    """Run the single-process baseline."""
    workload = SingleProcess(channel.settings)
    await channel.serve_requests(workload.description, workload)


ROLES = {"rank": rank_role, "single_process": single_process_role}
