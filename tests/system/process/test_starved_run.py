"""A run whose processes hardly get any CPU time has all of its workers again afterwards."""

from __future__ import annotations

import random
import signal
import time
from pathlib import Path

import pytest

from tests.harness.numpy_scripts.runs import copy_script, events
from tests.harness.process import THROTTLED_ENV, Running, signal_all

WORKERS = 3
OPTIONS = ("--output=out", "--set=cluster.timeout=4", "--set=cluster.recovery_timeout=30")
COMMANDS = {
    "built-in": ("train", "digits", f"--peers={WORKERS}", *OPTIONS, "--epochs=100000"),
    "script": ("run", f"--workers={WORKERS}", *OPTIONS, "code/fit.py", "--epochs=100000"),
}


def starve(run: Running, seconds: float, rng: random.Random) -> None:
    """Let only one of the run's peers run at a time, and mostly none."""
    end = time.monotonic() + seconds
    try:
        while time.monotonic() < end and (peers := list(run.children().values())):
            signal_all(peers, signal.SIGSTOP)
            time.sleep(rng.uniform(0.0, 3.0 / len(peers)))
            signal_all([rng.choice(peers)], signal.SIGCONT)
            time.sleep(0.3)
    finally:
        signal_all(run.children().values(), signal.SIGCONT)


@pytest.mark.long
@pytest.mark.parametrize("kind", COMMANDS)
def test_all_workers_return_without_tracebacks(tmp_path: Path, kind: str, seed: int) -> None:
    (copy_script(tmp_path) / "slow").touch()

    def trains_with_all(since: float) -> bool:
        recent = [event for event in events(tmp_path, "progress") if event["time"] > since]
        return len({event["step"] for event in recent if event["workers"] == WORKERS}) >= 5

    with Running("paramserver", *COMMANDS[kind], cwd=tmp_path, **THROTTLED_ENV) as run:
        run.wait_until(lambda: trains_with_all(0.0), 120)
        starve(run, 75.0, random.Random(seed))
        ended = time.time()
        run.wait_until(lambda: trains_with_all(ended), 120)
        run.signal(signal.SIGTERM)
        run.process.wait(120)
    for text in [run.stderr, *(log.read_text() for log in tmp_path.rglob("*.log"))]:
        assert "Traceback" not in text, text
