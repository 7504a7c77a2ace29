"""Starts torchrun, which restarts all of its ranks when one of them dies."""

from __future__ import annotations

from asyncio.subprocess import Process
from pathlib import Path

from scripts.benchmarks.harness.environments import for_baseline
from scripts.benchmarks.suites.training_run import start_module

MAX_RESTARTS = 1000
ENVIRONMENT = {
    "GLOO_SOCKET_IFNAME": "lo",
    "OMP_NUM_THREADS": "1",
    # Otherwise restarted ranks read the addresses of dead ranks from the shared rendezvous store.
    "TORCH_DISABLE_SHARE_RDZV_TCP_STORE": "1",
}


async def start_torchrun(ranks: int, cores: tuple[int, ...], log: Path, *script: str) -> Process:
    """Start ``ranks`` copies of a script with its arguments on ``cores``; stderr goes to ``log``."""
    options = "--standalone", f"--nproc-per-node={ranks}", f"--max-restarts={MAX_RESTARTS}"
    command = ["torch.distributed.run", *options, *script]
    return await start_module(command, cores, log, for_baseline() | ENVIRONMENT)
