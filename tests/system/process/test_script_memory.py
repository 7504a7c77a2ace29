"""What the user of ``paramserver run`` sees when a script runs out of memory."""

from __future__ import annotations

import shutil
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.harness.numpy_scripts import small_device
from tests.harness.numpy_scripts.runs import events, start

EXPECTED = 2 * small_device.BATCHES.mean(axis=1).sum()
UNLIKE_DEVICES = """
import sys
import numpy as np
from tests.harness.numpy_scripts.adapter import Model, NumpyRun

fits = 8 if "worker-1" in sys.orig_argv else 32
model = Model(1)
run = NumpyRun(model)
for _ in run.epochs(1_000_000):
    for batch in run.steps([np.arange(32.0)[:, None]] * 20):
        for x in batch:
            if len(x) > fits:
                raise MemoryError
            run.backward(x.mean(), x.mean(0))
            run.output(fits)
        assert np.isclose(model.gradient, 15.5)
    if 8 in batch.outputs:
        break
"""
NO_ROOM_FOR_THE_BASE = """
import numpy as np
from nodes.frameworks.loop import DeviceArrays
from tests.harness.numpy_scripts.adapter import Model, NumpyRun

class Device(DeviceArrays):
    has_base = False

    def read(self, tensor, span):
        Device.has_base = True
        return super().read(tensor, span)

run = NumpyRun(Model(1))
run._backend.arrays = lambda on_host: DeviceArrays() if on_host else Device()
for batch in run.steps([np.arange(16.0)[:, None]] * 8):
    for x in batch:
        run.backward(x.mean(), x.mean(0))
    if Device.has_base:
        raise MemoryError  # as in optimizer.step()
"""


def train(home: Path, command: str) -> tuple[int, dict[str, Any], str]:
    shutil.copy(small_device.__file__, home / "fit.py")
    with start(
        home, "--output", "out", "--set", "train.max_restarts=0", *command.split()
    ) as running:
        code, result = running.finish(120)
    assert "Traceback" not in running.stderr
    return code, result, running.stderr


def test_worker_with_a_small_device_comes_back_with_smaller_pieces(tmp_path: Path) -> None:
    (tmp_path / "unlike.py").write_text(UNLIKE_DEVICES)
    code, result, output = train(tmp_path, "--workers 2 unlike.py")
    assert (code, result["turned_away"]) == (0, {})
    assert output.count("max_microbatch_size=8") == 1


def test_sole_worker_repeats_its_steps_only_for_the_first_halving(tmp_path: Path) -> None:
    code, result, output = train(tmp_path, "--workers 1 fit.py --fits 4")
    assert code == 0
    assert np.load(tmp_path / "weights.npy") == EXPECTED
    assert output.count("max_microbatch_size=") == 2
    assert output.index("repeats 5 steps") < output.index("repeats 0 steps")
    assert "memory" in str(result["not_bit_identical"])


def test_remaining_member_takes_over_a_long_microbatch_without_failing(tmp_path: Path) -> None:
    code, result, output = train(tmp_path, "--workers 2 fit.py --fits 2 --rows 8")
    assert (code, result["restarts"]) == (0, 0)
    assert np.load(tmp_path / "weights.npy") == EXPECTED
    assert output.count("max_microbatch_size=") == 1
    assert [event["metrics"]["loss"] for event in events(tmp_path, "epoch")] == [31.5, 31.5]


def test_a_later_lack_of_memory_moves_the_base_of_local_steps_to_the_host(tmp_path: Path) -> None:
    (tmp_path / "base.py").write_text(NO_ROOM_FOR_THE_BASE)
    code, result, output = train(tmp_path, "--workers 2 --local-steps 2 base.py")
    assert (code, result["steps"], result["turned_away"]) == (0, 8, {})
    assert "copy of the trained weights on the host" in output


@pytest.mark.long
def test_workers_with_local_steps_all_shrink(tmp_path: Path) -> None:
    command = "--workers 2 --local-steps 2 fit.py --fits 2"
    code, result, _ = train(tmp_path, command)
    assert (code, result["steps"], result["turned_away"]) == (0, 8, {})


@pytest.mark.parametrize(
    ("command", "advice"),
    [
        ("--workers 1 fit.py --fails load", "outside a microbatch"),
        pytest.param("--workers 1 fit.py --fails update", "fit.py:27", marks=pytest.mark.long),
        ("--workers 2 --microbatches 2 fit.py --fits 4", "--microbatches 4"),
    ],
    ids=["load", "update", "fixed"],
)
def test_run_fails_without_a_retry_if_halving_is_no_answer(
    tmp_path: Path, command: str, advice: str
) -> None:
    code, result, _ = train(tmp_path, command)
    assert (code, result["cause"], result["restarts"]) == (2, "ModelTooLarge", 0)
    assert advice in result["error"]
    assert advice in result["turned_away"]["worker-0"]
