"""Local training on MNIST reaches its accuracy with far fewer pushes."""

import json
import statistics
from pathlib import Path

import pytest

from tests.harness.process import run


@pytest.mark.long
@pytest.mark.parametrize("consistency", ["bsp", "ssp", "asp"])
def test_mnist_converges_with_a_tenth_of_the_pushes(
    tmp_path: Path, data_dir: Path, consistency: str
) -> None:
    reached = []
    for seed in (0, 1, 2):
        done = run(
            *("paramserver", "train", "mnist", "--json", "--epochs", "5"),
            *("--consistency", consistency, "--local-steps", "10", "--seed", str(seed)),
            cwd=tmp_path,
            seconds=300,
            PARAMSERVER_DATA=str(data_dir),
        )
        assert done.returncode == 0, done.stderr
        result = json.loads(done.stdout)
        assert result["examples"] == 300_000
        # In the mode "gradient", each worker would push the same number of bytes 469 times per epoch.
        # A step of BSP has a push of every worker, whereas any other step is one worker's cycle.
        workers = 1 if consistency == "bsp" else len(result["time_breakdown"]["workers"])
        assert result["steps"] / workers <= 5 * 469 / 8
        reached.append(result["accuracy"])
    assert statistics.median(reached) >= 0.965, reached
