"""What starting the peers over SSH costs: the time to the first step, and the throughput.

All rounds must use the same two hosts, whose caches the first launch fills. So `run` starts the hosts
once, and executes this module on the driver's machine, where `main` takes the measurements.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Sequence
from dataclasses import asdict, astuple, dataclass
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

from paramserver.config import create_secret_file
from paramserver.launch import THREAD_VARIABLES
from scripts.benchmarks.harness.commands import OUTPUT, STOP_TIMEOUT, running
from scripts.benchmarks.harness.frameworks import is_installed
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.jobs import PEERS, Job, image_keys
from scripts.benchmarks.suites.managers.commands import ON_MANAGER, is_available, on_manager
from scripts.benchmarks.suites.steady_run import EPOCHS, Period, Periods, first_step, steady_state

ROUNDS = 2
BATCH = 2048
DEVICE = "--device=numpy"
"""With OpenCL, each fresh host would compile kernels for longer than all measurements take."""
PERIODS = Periods(warmup=Period(1.0, 3), window=Period(6.0, 12))
SCRIPT = Path(__file__).parents[4] / "examples/pytorch_digits.py"
ALLOWANCE = 5.0
"""The seconds by which a launch over SSH may reach its first step later than a local one."""
SECOND_LAUNCH = Case("ssh/second-launch", "s", target=1.0)
THROUGHPUTS = {
    "direct": Case("ssh/direct", "examples/s", 1.0, target=0.95),
    "tunnel": Case("ssh/tunnel", "examples/s", 1.0),
}


@dataclass(frozen=True)
class Order:
    """What `run` asks `main` to measure.

    Attributes:
        contenders: The names of the runs of each round.
        rounds: The number of rounds.
        train: The command whose throughput is measured, without the options that choose its peers.
        periods: The seconds and steps of its warm-up, and of its timed window.
    """

    contenders: Sequence[str]
    rounds: int
    train: Sequence[str]
    periods: Sequence[tuple[float, int]]


async def run(settings: Settings, reporter: Reporter) -> None:
    """Start two hosts, measure the selected cases on them, and report the rows."""
    routes = [name for name, case in THROUGHPUTS.items() if reporter.selects(case)]
    contenders = ["by hand", *routes] if routes else []
    if reporter.selects(SECOND_LAUNCH) and is_installed("torch", reporter):
        contenders += ["local launch", "launch"]
    if not contenders or not is_available("ssh", reporter):
        return
    periods = PERIODS.under(settings)
    reporter.note(f"ssh: launches of {SCRIPT.name}; mnist with batch {BATCH}, {periods}")
    with TemporaryDirectory(prefix="bench-") as name:
        job = Job("mnist", image_keys(Path(name), quick=settings.quick)).with_keys(
            {"train.batch_size": BATCH, "train.epochs": EPOCHS}
        )
        rounds = settings.rounds_or(ROUNDS, quick=1)
        order = Order(contenders, rounds, job.command(DEVICE), astuple(periods))
        (path := Path(name, "order.json")).write_text(json.dumps(asdict(order)))
        command = on_manager("ssh", __name__, str(path), ON_MANAGER)
        async with running(command, settings.pair, graceful=True) as driver:
            seconds = await driver.result()
    if "launch" in seconds:
        allowed = [local + ALLOWANCE for local in seconds["local launch"]]
        reporter.add_costs(SECOND_LAUNCH, seconds["launch"], allowed, f"local + {ALLOWANCE:g} s")
    for route in routes:
        reporter.add_costs(THROUGHPUTS[route], seconds[route], seconds["by hand"], "by hand")


async def main(order: Order, on_ssh: Sequence[str]) -> dict[str, list[float]]:
    """Return each contender's seconds in every round; ``on_ssh`` are the options for the hosts."""
    hosts = on_ssh[on_ssh.index("--hosts") + 1].split(",")
    launched = [*on_ssh, "--cpus=1", f"--set=cluster.min_in_use={len(hosts)}"]
    contenders = {
        "local launch": partial(_time_to_first_step, f"--workers={PEERS}"),
        "launch": partial(_time_to_first_step, *on_ssh),
        "by hand": partial(_by_hand, order, hosts),
        "direct": partial(_time_per_example, order, *launched, "--set=launch.ssh.tunnel=false"),
        "tunnel": partial(_time_per_example, order, *launched, "--set=launch.ssh.tunnel=true"),
    }
    seconds: dict[str, list[float]] = {name: [] for name in order.contenders}
    with TemporaryDirectory(prefix="bench-") as project, contextlib.chdir(project):
        shutil.copy(SCRIPT, project)
        if "launch" in seconds:
            await contenders["launch"]()  # the first launch is not timed
        for _ in range(order.rounds):
            for name in order.contenders:
                seconds[name].append(await contenders[name]())
    return seconds


def _cores() -> tuple[int, ...]:
    return tuple(os.sched_getaffinity(0))


async def _time_to_first_step(*options: str) -> float:
    command = ["paramserver", "run", "--json", f"--output={OUTPUT}", "--cpus=1", *options]
    started = time.time()
    async with running([*command, SCRIPT.name], _cores(), graceful=True) as training:
        return await training.until(lambda: first_step(training.events), "take a step") - started


async def _time_per_example(order: Order, *options: str) -> float:
    periods = Periods(*(Period(*one) for one in order.periods))
    # A killed driver would leave its peers computing while the next run starts.
    async with running([*order.train, *options], _cores(), graceful=True) as training:
        return await steady_state(training, periods)


async def _by_hand(order: Order, hosts: Sequence[str]) -> float:
    """Return the seconds per example in a standing cluster with one peer on each host."""
    async with contextlib.AsyncExitStack() as stack:
        secret = Path(stack.enter_context(TemporaryDirectory(prefix="bench-")), "secret")
        create_secret_file(secret)
        start = ["paramserver", "start", "--embedded", "--roles=none", "--listen=0.0.0.0:0"]
        coordinator = await stack.enter_async_context(
            running([*start, f"--secret-file={secret}"], _cores())
        )
        join = ["--join", (await coordinator.until_logged(r"join with --join ([\d.:]+)"))[1]]
        for host in hosts:
            await stack.enter_async_context(_peer(host, secret, *join, DEVICE))
        wait_for_all = f"--set=cluster.min_workers={len(hosts)}"
        return await _time_per_example(order, *join, f"--secret-file={secret}", wait_for_all)


@contextlib.asynccontextmanager
async def _peer(host: str, secret: Path, *options: str) -> AsyncIterator[None]:
    """Copy the secret to a host, and run a peer of one thread there while the context is open."""
    words = [*(f"{name}=1" for name in THREAD_VARIABLES), sys.executable, "-m", "paramserver"]
    words += ["worker", "--roles=shard,worker", "--listen=0.0.0.0:0", "--secret-file=secret"]
    peer = shlex.join([*words, *options])
    script = f"umask 077; head -n 1 >secret; {peer} & cat; kill -9 $!; wait"
    ssh = await asyncio.create_subprocess_exec(
        "ssh", host, script, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL
    )
    assert ssh.stdin is not None
    try:
        ssh.stdin.write(await asyncio.to_thread(secret.read_bytes))
        yield
    finally:
        ssh.stdin.close()
        await asyncio.wait_for(ssh.wait(), STOP_TIMEOUT)


if __name__ == "__main__":
    given = Order(**json.loads(Path(sys.argv[1]).read_text()))
    print(json.dumps(asyncio.run(main(given, sys.argv[2:]))))
