"""Suspends and resumes training runs, and checks that they recover: ``scripts/chaos pause``."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.harness.faults.pausable_run import FreezeTarget, PausableRun, WaitFailed
from tests.harness.zookeeper.server import LocalEnsemble

CONSISTENCIES = ("bsp", "ssp", "asp")
FROZEN: tuple[FreezeTarget, ...] = ("everything", "scheduler", "worker")
RECOVERY_TIMEOUT = 5.0
"""Seconds after resuming within which every worker must report new work."""


def run_trial(seconds: float, directory: Path) -> Iterator[dict[str, Any]]:
    """Freeze each target in each consistency mode, with embedded and ZooKeeper coordination."""
    baseline = _digest(directory)
    with LocalEnsemble(directory / "zookeeper", 1, tick=200) as ensemble:
        for coordination in ("embedded", "zookeeper"):
            for consistency in CONSISTENCIES:
                for target in FROZEN:
                    name = f"{coordination}-{consistency}-{target}"
                    run_dir = directory / name
                    run_dir.mkdir()
                    zookeeper_address = (
                        f"{ensemble.address}/{name}" if coordination == "zookeeper" else None
                    )
                    run = PausableRun(run_dir, consistency, zookeeper_address)
                    expected = baseline if consistency == "bsp" else None
                    outcome = _freeze(run, target, seconds, expected)
                    yield {
                        "coordination": coordination,
                        "consistency": consistency,
                        "frozen": target,
                        **outcome,
                    }


def _digest(directory: Path) -> str:
    """Return the digest of the weights of a fault-free BSP run."""
    run_dir = directory / "baseline"
    run_dir.mkdir()
    with PausableRun(run_dir, "bsp") as run:
        run.finish()
        return run.model()


def _freeze(
    run: PausableRun, target: FreezeTarget, seconds: float, expected: str | None
) -> dict[str, Any]:
    """Freeze and resume part of a run; ``expected`` is the digest of the correct weights."""
    recovery = 0.0
    failures = []
    with run:
        try:
            run.freeze(target)
            time.sleep(seconds)
            run.thaw()
            recovery = run.seconds_until_recovered(RECOVERY_TIMEOUT)
            code, result = run.finish()
        except WaitFailed as error:
            return {"recovery_seconds": None, "failures": [str(error)]}
        if code or result["status"] != "done":
            failures.append(f"code {code}, {result['status']}: {result['error']}")
        elif expected is not None and run.model() != expected:
            failures.append("the weights differ from those of a fault-free run")
    return {"recovery_seconds": recovery, "failures": failures}
