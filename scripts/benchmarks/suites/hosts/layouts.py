"""Measures what the busiest link carries when each host has several workers."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from paramserver.errors import ParamserverError
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.hosts.runs import Setup, training
from scripts.benchmarks.suites.hosts.script import HASHED_STEP
from scripts.benchmarks.suites.steady_run import Period
from scripts.benchmarks.suites.torch.runs import DDP

LAYOUTS = ((2, 2), (3, 1), (4, 4), (2, 2, 2, 2))
"""The number of workers on each host."""
MEGABYTES = 4.0
MICROBATCHES = 8
WAIT_PER_WORKER = 0.07
"""Seconds of a step for each worker: equal devices must seem equal, although they share the cores."""
MAX_BYTES = 1.1
"""The busiest link should carry at most this multiple of the bytes of a ring of the hosts."""
WARMUP = Period(0.0, 3)
WINDOW = Period(0.0, 20)
"""The counters are read at any moment of a step, which over these steps causes an error of 1 to 2 %."""


async def compare_traffic(settings: Settings, reporter: Reporter) -> None:
    """Report the selected rows, in models per step. Bytes hardly vary, so each has one round.

    Raises:
        ParamserverError: The runs with fixed microbatches have reached different weights.
    """
    hashes = {}
    for layout in LAYOUTS:
        name = f"layout/{'+'.join(map(str, layout))}"
        seconds = WAIT_PER_WORKER * sum(layout) ** 2
        ddp = Setup("ddp", (1,) * len(layout), MEGABYTES, seconds, layout=layout)
        script = replace(ddp, kind="script", keeps_all=True, checkpoints=False, compresses=False)
        setups = {
            f"{name}/script": script,
            f"{name}/fixed": replace(script, microbatches=MICROBATCHES),
            f"{name}/fixed-compressed": replace(script, microbatches=MICROBATCHES, compresses=True),
            f"{name}/builtin": replace(script, kind="builtin", compresses=None),
        }
        selected = [row for row in setups if reporter.selects(Case(row, "models"))]
        if not selected:
            continue
        baseline, _ = await _measure(replace(ddp, seconds=seconds / 2), settings)
        ring = 2 * (len(layout) - 1) / len(layout)
        for row in selected:
            models, details = await _measure(setups[row], settings)
            reporter.note(
                f"{row}: {models:.3f} models; DDP {baseline:.3f}, a ring of the hosts {ring}"
            )
            if "sha256" in details:
                hashes[row] = details["sha256"]
                reporter.note(f"{row}: SHA-256 after {HASHED_STEP} steps {hashes[row]}")
            # The ratio is against DDP, so the limit on our bytes is converted to such a ratio.
            target = round(baseline / (MAX_BYTES * ring), 4) if setups[row] is script else None
            case = Case(row, "models", target=target)
            reporter.add_costs(case, [models], [baseline], DDP, ring=ring, **details)
    if len(set(hashes.values())) > 1:
        raise ParamserverError(f"fixed microbatches have given different weights: {hashes}")


async def _measure(setup: Setup, settings: Settings) -> tuple[float, dict[str, Any]]:
    """Return the models that the busiest link carries in a step, and the details for its row."""
    async with training(setup, settings) as run:
        costs = await run.measure(WARMUP, WINDOW)
        details: dict[str, Any] = {"workers": costs.workers}
        if setup.microbatches:
            details["sha256"] = await run.weights_hash()
        return costs.megabytes / setup.megabytes, details
