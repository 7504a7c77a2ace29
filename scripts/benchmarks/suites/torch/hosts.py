"""Starts PyTorch scripts on the hosts of the suite ``lan``.

This file is also the script that trains a recipe's model. Its model, optimizer and minibatches are
those of the baseline in `ddp`.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import sys
from collections.abc import AsyncIterator, Sequence

from scripts.benchmarks.harness import environments
from scripts.benchmarks.harness.commands import OUTPUT, Command
from scripts.benchmarks.harness.frameworks import load
from scripts.benchmarks.suites.ddp import fused_optimizer, load_task, use_one_thread
from scripts.benchmarks.suites.jobs import Job, set_options
from scripts.benchmarks.suites.kernels.torch_network import build_network
from scripts.benchmarks.suites.slowlink.cluster import Cluster
from scripts.benchmarks.suites.slowlink.network import INTERFACE, Host, Network
from scripts.benchmarks.suites.steady_run import EPOCHS

MINIBATCHES = 16
"""The script prepares this many minibatches in advance and repeats them, as the baseline does."""
TORCHRUN_PORT = 29500
"""Each host has its own network namespace, so this port is free."""


def recipe_script(job: Job) -> tuple[str, ...]:
    """Return the path and the arguments of the script that trains a job's model."""
    return __file__, job.recipe, *set_options(job.overrides)


@contextlib.asynccontextmanager
async def torchrun(network: Network, *script: str) -> AsyncIterator[tuple[Command, list[int]]]:
    """Like `training_script`, but with one rank of torchrun per host; the script gets `OUTPUT`."""
    env = environments.for_baseline() | {"GLOO_SOCKET_IFNAME": INTERFACE}
    master = f"--master-addr={network.hosts[0].address}", f"--master-port={TORCHRUN_PORT}"
    async with contextlib.AsyncExitStack() as stack:
        agents = []
        for rank, host in enumerate(network.hosts):
            options = f"--nnodes={len(network.hosts)}", f"--node-rank={rank}", *master
            running = host.running("torch.distributed.run", *options, *script, OUTPUT, env=env)
            agents.append(await stack.enter_async_context(running))
        await agents[0].until(lambda: agents[0].events, "train")
        yield agents[0], [*{os.getpgid(process.pid) for process in agents[-1].family()}]


@contextlib.asynccontextmanager
async def training_script(
    network: Network, script: Sequence[str], device: str
) -> AsyncIterator[tuple[Command, list[int]]]:
    """Start a shard and a worker on each host, and wait until all of them train.

    Yields:
        The driver, which has started the first host's worker, and the last host's process groups.
    """
    first, *others = network.hosts
    async with Cluster(network, ["shard"] * len(network.hosts), device, {}) as cluster:

        async def start(host: Host, *command: str) -> Command:
            options = f"--listen={host.address}:0", *cluster.join_options
            running = host.running("paramserver", *command, *options, *script)
            return await cluster.enter_async_context(running)

        await cluster.start()
        keep_all = f"--set=cluster.min_in_use={len(network.hosts)}"
        run = await start(first, "run", "--workers=1", keep_all, f"--output={OUTPUT}")
        workers = [await start(host, "worker", f"--name={host.name}-worker") for host in others]
        await run.until(
            lambda: any(event.get("workers") == len(network.hosts) for event in run.events),
            "train on all hosts",
        )
        yield run, [cluster.peers[len(others)].process.pid, workers[-1].process.pid]


def main() -> None:
    """Train until killed. The arguments are the recipe and its overrides."""
    torch = load("torch")
    task = load_task(sys.argv[1], sys.argv[2:])
    use_one_thread(torch)
    model = build_network(torch, task.model, task.model.initial_weights(task.recipe.seed))
    optimizer = fused_optimizer(torch, list(model.parameters()), task.recipe.train)
    size = task.recipe.train.batch_size
    minibatches = []
    for start in itertools.islice(range(0, task.dataset.examples - size + 1, size), MINIBATCHES):
        x, y = task.dataset.buffers(size)
        task.dataset.minibatch(task.recipe.seed, 0, start, start + size, x, y)
        minibatches.append((torch.from_numpy(x), torch.from_numpy(y).long().reshape(-1)))
    run = load("paramserver.torch").prepare(model, optimizer)
    for step in run.steps(EPOCHS):
        optimizer.zero_grad()
        for x, y in run.split(minibatches[step % len(minibatches)]):
            run.backward(torch.nn.functional.cross_entropy(model(x).reshape(len(y), -1), y))
        optimizer.step()


if __name__ == "__main__":
    main()
