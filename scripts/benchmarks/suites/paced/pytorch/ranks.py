"""The processes of the baselines, which train alone in a plain loop, or together with DDP."""

from __future__ import annotations

import contextlib
import math
import os
import time
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import distributed
from torch.distributed.algorithms.ddp_comm_hooks import post_localSGD_hook as post_local
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power_sgd
from torch.distributed.algorithms.model_averaging import averagers, utils
from torch.distributed.optim import PostLocalSGDOptimizer

from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.results import Prepared
from scripts.benchmarks.suites.paced.pytorch.models import Task
from scripts.benchmarks.suites.paced.pytorch.pacer import Pacer
from scripts.benchmarks.suites.paced.pytorch.seeding import create_task
from scripts.benchmarks.suites.slowlink.network import INTERFACE

PLAIN_STEPS = 2
"""The first steps, which PyTorch's PowerSGD cannot compress, and which are therefore not timed."""
ONE_BUCKET_MB = 25
"""A bucket of this size holds a whole model. If no size is given, DDP's first bucket has only 1 MB.

PowerSGD starts its later all-reduces in callbacks. With two buckets, the ranks can start them in
different orders, and Gloo then aborts.
"""


def train_alone(task: Task, steps: int, seed: int) -> dict[str, float]:
    """Train in a plain loop, and return the held-out ``loss``."""
    scheduler = task.schedule(steps)
    for step in range(steps):
        task.optimizer.zero_grad()
        task.loss(task.batch(step, seed)).backward()
        task.optimizer.step()
        scheduler.step()
    return {"loss": task.held_out_loss()}


def train_with_ddp(
    task: Task,
    steps: int,
    seed: int,
    *,
    accumulate: int,
    period: int | None,
    matrix_rank: int | None,
    rate_factor: float,
    pace: float,
    fixed: float,
) -> dict[str, float]:
    """Train on this rank's equal share of each batch, in an existing process group.

    Args:
        task: What to train.
        steps: The number of batches, which is rounded to whole updates.
        seed: Selects the examples.
        accumulate: See `DdpSetting`. The learning rate grows with its square root.
        period: See `DdpSetting`.
        matrix_rank: See `DdpSetting`.
        rate_factor: See `DdpSetting`.
        pace: This rank's seconds for a whole batch; 0 for its full speed.
        fixed: See `Hosts.fixed`.

    Returns:
        The training ``seconds``, and in the first rank the held-out ``loss``.
    """
    rank = distributed.get_rank()
    updates = round(steps / accumulate)
    for group in task.optimizer.param_groups:
        group["lr"] *= rate_factor * math.sqrt(accumulate)
    scheduler = task.schedule(updates)
    # By default, each forward pass would wait for the first rank's running statistics. That rank is
    # scored, so its model is the same without this broadcast.
    task.model = torch.nn.parallel.DistributedDataParallel(
        task.model,
        gradient_as_bucket_view=True,
        forward_sync_buffers=False,
        init_sync=False,  # the seed gives all ranks the same weights, and a slow link needs minutes
        bucket_cap_mb=None if matrix_rank is None else ONE_BUCKET_MB,
    )
    optimizer = task.optimizer if period is None else _take_local_steps(task, period)
    untimed = 0
    if matrix_rank is not None:
        state = power_sgd.PowerSGDState(None, matrix_rank, start_powerSGD_iter=PLAIN_STEPS)
        task.model.register_comm_hook(state, power_sgd.powerSGD_hook)
        untimed = PLAIN_STEPS
    pacer = Pacer.for_batch(pace, task.batch_size, fixed)

    def working(*, communicates: bool) -> contextlib.AbstractContextManager[None]:
        return pacer.working(time.thread_time if communicates else time.monotonic)

    distributed.barrier()
    for step in range(updates * accumulate):
        if step == untimed:
            start = time.monotonic()
        is_update = (step + 1) % accumulate == 0
        with contextlib.nullcontext() if is_update else task.model.no_sync():
            with pacer.working():
                numbers = task.batch(step, seed).chunk(distributed.get_world_size())[rank]
                loss = task.loss(numbers) / accumulate
            pacer.wait(len(numbers))
            with working(communicates=is_update and period is None):
                loss.backward()
        if is_update:
            with working(communicates=period is not None and (step + 1) % period == 0):
                optimizer.step()
                optimizer.zero_grad()
                scheduler.step()
    if period is not None and steps % period:
        utils.average_parameters(task.model.parameters(), distributed.group.WORLD)
    distributed.barrier()
    result = {"seconds": (time.monotonic() - start) * steps / (steps - untimed)}
    if rank == 0 and not pace:
        task.model = task.model.module
        result["loss"] = task.held_out_loss()
    return result


def _take_local_steps(task: Task, period: int) -> Any:
    """Switch a task's DDP to post-local SGD from the first step on, and return its optimizer."""
    state = post_local.PostLocalSGDState(None, None, 0, post_local_gradient_allreduce=False)
    task.model.register_comm_hook(state, post_local.post_localSGD_hook)
    averager = averagers.PeriodicModelAverager(period, warmup_steps=period - 1)
    return PostLocalSGDOptimizer(task.optimizer, averager)


class Rank:
    """The `Workload` of a process: `prepare` describes a run, and `measure` trains it.

    Args:
        rank: The index of its host.
        ranks: The number of hosts.
        data: The directory of the data sets.
    """

    def __init__(self, rank: int, ranks: int, data: Path) -> None:
        self._rank = rank
        self._ranks = ranks
        self._data = data

    async def prepare(
        self, task: str, steps: int, seed: int, rendezvous: str | None = None, **options: Any
    ) -> Prepared:
        """Set up a plain loop, or with a ``rendezvous`` the ``options`` of `train_with_ddp`."""
        train = partial(train_with_ddp, **options) if rendezvous else train_alone
        self._train = partial(train, create_task(task, seed, self._data), steps, seed)
        # Each run has new connections, so that TCP remembers nothing of a link's earlier rate.
        if distributed.is_initialized():
            distributed.destroy_process_group()
        if rendezvous:
            distributed.init_process_group(
                "gloo", rendezvous, world_size=self._ranks, rank=self._rank
            )
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Train the prepared run, and return its result."""
        return self._train()


async def rank_role(channel: ParentChannel) -> None:
    """Train the runs that the parent asks for."""
    settings = channel.settings
    os.environ["GLOO_SOCKET_IFNAME"] = INTERFACE
    rank = Rank(settings["rank"], settings["ranks"], Path(settings["data"]))
    await channel.serve_requests(f"PyTorch {torch.__version__}", rank)


ROLES = {"rank": rank_role}
