"""The bundled recipes converge with SSP and ASP on several workers, with no other setting.

Run it with ``-s -n 0`` to see the accuracies.
"""

from __future__ import annotations

import os
import signal
import statistics
from pathlib import Path

import pytest

from tests.harness.process import Running
from tests.harness.standalone import leader, status

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

LEAST_ACCURACY = {
    ("digits", 4): 0.95,
    ("digits", 8): 0.94,
    ("mnist", 2): 0.97,
    ("mnist", 4): 0.955,
    ("mnist", 8): 0.94,
    ("lenet", 2): 0.975,
    ("lenet", 4): 0.965,
}


def kill_a_worker_and_the_leading_shard(running: Running) -> None:
    """Kill both after a fifth of the run."""
    running.wait_until(lambda: "training on" in running.stderr, 300)
    peers = running.children()

    def is_under_way() -> bool:
        state = status(running, "/status")[1]["run"]
        return bool(5 * state["examples"] >= state["total_examples"])

    running.wait_until(is_under_way)
    for name in ("worker-1", leader(running)):
        os.kill(peers[str(name)], signal.SIGKILL)


@pytest.mark.parametrize("variant", ["asp", "ssp", "kills"])
@pytest.mark.parametrize(("recipe", "workers"), LEAST_ACCURACY)
def test_median_accuracy(
    tmp_path: Path, data_dir: Path, recipe: str, workers: int, variant: str
) -> None:
    accuracies = []
    for seed in ("0", "1", "2"):
        command = ["train", recipe, "--consistency", "ssp" if variant == "ssp" else "asp"]
        command += ["--workers", str(workers), "--shards", "2", "--seed", seed, "--json"]
        with Running(
            "paramserver", *command, cwd=tmp_path, PARAMSERVER_DATA=str(data_dir)
        ) as running:
            if variant == "kills":
                kill_a_worker_and_the_leading_shard(running)
            code, result = running.finish(300)
            assert code == 0, running.stderr
            assert "quarantined" not in running.stderr
        times = result["time_breakdown"]["workers"].values()
        assert sum(seconds["compute"] > 0 for seconds in times) == workers
        assert (result["replaced_peers"], result["restarts"]) == (2 * (variant == "kills"), 0)
        accuracies.append(result["accuracy"])
    print(f"\n{recipe} on {workers} workers, {variant}:", *(f"{one:.4f}" for one in accuracies))
    assert statistics.median(accuracies) >= LEAST_ACCURACY[recipe, workers]
