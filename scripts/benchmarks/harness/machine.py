"""Reads this machine's processor, its CPU load, and the memory of processes."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Sequence
from pathlib import Path

MAX_CPU_LOAD = 0.1
"""Background CPU load (0 to 1) above which timings are unreliable. BLAS threads spin-wait for
each other, so one thread that shares its core delays all of them.
"""

SAMPLE_DURATION = 0.5
"""Seconds over which `cpu_load` is measured."""


POLL_INTERVAL = 0.01
"""Seconds between two readings of a process's CPU time."""
IDLE_THRESHOLD = 0.1
IDLE_POLLS = 3
"""Consecutive idle polls required; on a busy machine, a runnable process can look idle for one."""
IDLE_TIMEOUT = 2.0


async def wait_until_idle(pid: int) -> None:
    """Wait up to `IDLE_TIMEOUT` seconds for a process to stop using the CPU.

    BLAS and OpenMP threads keep spinning after their work is done (2^28 cycles, or 0.1 s, in
    NumPy's OpenBLAS), which would slow down the next contender.
    """
    loop = asyncio.get_running_loop()
    deadline = loop.time() + IDLE_TIMEOUT
    before = cpu_time(pid)
    idle_polls = 0
    while loop.time() < deadline and idle_polls < IDLE_POLLS:
        start = loop.time()
        await asyncio.sleep(POLL_INTERVAL)
        after = cpu_time(pid)
        idle_polls = (
            idle_polls + 1 if after - before < IDLE_THRESHOLD * (loop.time() - start) else 0
        )
        before = after


def cpu_time(pid: int) -> float:
    """Return the total CPU time of all threads of a process, in seconds; see proc(5)."""
    nanoseconds = 0
    for path in Path(f"/proc/{pid}/task").glob("*/schedstat"):
        try:
            nanoseconds += int(path.read_text().split()[0])
        except OSError:
            continue  # the thread has exited
    return nanoseconds * 1e-9


async def cpu_load(cores: Sequence[int]) -> float:
    """Return the utilization (0 to 1) of the given CPU cores by other processes."""
    return await cpu_load_during(asyncio.sleep(SAMPLE_DURATION), cores)


async def cpu_load_during(period: Awaitable[object], cores: Sequence[int]) -> float:
    """Await ``period``, and return the utilization (0 to 1) of the given CPU cores meanwhile."""
    before = _cpu_ticks(cores)
    await period
    after = _cpu_ticks(cores)
    elapsed = [b - a for a, b in zip(before, after, strict=True)]
    return 1 - elapsed[0] / max(elapsed[1], 1)


def _cpu_ticks(cores: Sequence[int]) -> tuple[int, int]:
    """Return the cumulative idle and total time of the given cores, in clock ticks; see proc(5)."""
    names = {f"cpu{core}" for core in cores}
    idle = total = 0
    for line in Path("/proc/stat").read_text().splitlines():
        name, *fields = line.split()
        if name in names:
            ticks = [int(field) for field in fields[:8]]
            idle += ticks[3] + ticks[4]
            total += sum(ticks)
    return idle, total


CPUINFO = Path("/proc/cpuinfo")
EPYC_GENERATIONS = {
    ("23", "1"): "Zen 1",
    ("23", "49"): "Zen 2",
    ("25", "1"): "Zen 3",
    ("25", "17"): "Zen 4",
    ("26", "2"): "Zen 5",
}
"""The generations of AMD's server processors, by CPU family and model number."""


def cpu_name(cpuinfo: Path = CPUINFO) -> str:
    """Return the CPU model name from /proc/cpuinfo, or "unknown" if it is not listed.

    Some hypervisors call every generation "AMD EPYC". That name gets its generation appended, because
    the results of different generations would otherwise replace each other.
    """
    try:
        lines = cpuinfo.read_text().splitlines()
    except OSError:
        lines = []
    fields: dict[str, str] = {}
    for line in lines:
        key, _, value = line.partition(":")
        fields.setdefault(key.strip(), value.strip())
    name = fields.get("model name") or "unknown"
    if name != "AMD EPYC":
        return name
    family = fields.get("cpu family", "?")
    model = fields.get("model", "?")
    generation = EPYC_GENERATIONS.get((family, model), f"family {family} model {model}")
    return f"{name} {generation}"


def megabytes(pid: int, key: str) -> float:
    """Return a memory figure, such as VmRSS or its peak VmHWM, from a process's status."""
    (kibibytes,) = re.findall(rf"{key}:\s*(\d+)", Path(f"/proc/{pid}/status").read_text())
    return int(kibibytes) * 1024 / 1e6
