"""Runs that are frozen and thawed, and what must hold: ``scripts/chaos pause``."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from tests.harness.faults.pause import NotBack, PausedRun, What
from tests.harness.zookeeper.server import LocalEnsemble

CONSISTENCIES = ("bsp", "ssp", "asp")
FROZEN: tuple[What, ...] = ("everything", "scheduler", "worker")
BACK_WITHIN = 5.0
"""Seconds after the thaw in which every worker has brought new work."""


def play(seconds: float, folder: Path) -> Iterator[dict[str, Any]]:
    """Freeze each part of a run in each consistency, on embedded coordination and on ZooKeeper."""
    undisturbed = _digest(folder)
    with LocalEnsemble(folder / "zookeeper", 1, tick=200) as ensemble:
        for coordination in ("embedded", "zookeeper"):
            for consistency in CONSISTENCIES:
                for what in FROZEN:
                    name = f"{coordination}-{consistency}-{what}"
                    place = folder / name
                    place.mkdir()
                    meet = f"{ensemble.address}/{name}" if coordination == "zookeeper" else None
                    run = PausedRun(place, consistency, meet)
                    wanted = undisturbed if consistency == "bsp" else None
                    found = _freeze(run, what, seconds, wanted)
                    yield {
                        "coordination": coordination,
                        "consistency": consistency,
                        "frozen": what,
                        **found,
                    }


def _digest(folder: Path) -> str:
    """Return the digest of the weights of an undisturbed bsp run."""
    place = folder / "undisturbed"
    place.mkdir()
    with PausedRun(place, "bsp") as run:
        run.finish()
        return run.model()


def _freeze(run: PausedRun, what: What, seconds: float, wanted: str | None) -> dict[str, Any]:
    """Freeze a part of a run and thaw it; ``wanted`` is the digest of the right weights."""
    back, wrong = 0.0, []
    with run:
        try:
            run.freeze(what)
            time.sleep(seconds)
            run.thaw()
            back = run.seconds_until_back(BACK_WITHIN)
            code, result = run.finish()
        except NotBack as error:
            return {"back": None, "wrong": [str(error)]}
        if code or result["status"] != "done":
            wrong.append(f"code {code}, {result['status']}: {result['error']}")
        elif wanted is not None and run.model() != wanted:
            wrong.append("the weights differ from those of an undisturbed run")
    return {"back": back, "wrong": wrong}
