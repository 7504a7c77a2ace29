"""``paramserver run --local-steps``, with real workers of which one is far too slow."""

import signal
from pathlib import Path

import numpy as np

from tests.harness.numpy_scripts.runs import ENV, events
from tests.harness.process import WITH_SPARES, Running

SCRIPT = """
import pathlib, sys, time
import numpy as np
from tests.harness.numpy_scripts.adapter import Model, NumpyRun

is_slow = "worker-0" in sys.orig_argv
run = NumpyRun(model := Model(1))
for step in run.steps(1_000_000):
    for x in run.split(np.ones((8, 1))):
        time.sleep(len(x) * (0.02 if is_slow else 0.001))
        run.backward(0.0, model.weights - 1)
    model.weights -= 0.1 * model.gradient
    if run.broadcast(pathlib.Path("stop").exists()) and step >= 50:
        break
if run.is_main:
    np.save("weights", model.weights)
"""


def test_a_worker_without_a_share_becomes_a_spare_and_the_cycle_settles(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SCRIPT)
    options = ("--json", "--workers", "3", "--local-steps", "auto", "--output", "out")
    with Running(
        "paramserver", "run", *options, "train.py", cwd=tmp_path, **ENV, **WITH_SPARES
    ) as run:
        run.wait_until(lambda: bool(events(tmp_path, "spares") and events(tmp_path, "local_steps")))
        (tmp_path / "stop").touch()
        code, result = run.finish(120)
    assert (code, result["restarts"]) == (0, 0), run.stderr
    assert "setting aside worker-0" in run.stderr
    assert "were lost" not in run.stderr
    assert abs(np.load(tmp_path / "weights.npy") - 1) < 0.1


FAULTY_SCRIPT = """
import os, pathlib, sys, time
import numpy as np
from tests.harness.numpy_scripts.adapter import Model, NumpyRun

is_faulty = "worker-1" in sys.orig_argv and not pathlib.Path("failed").exists()
is_replacement = "worker-1" in sys.orig_argv and not is_faulty
run = NumpyRun(model := Model(1))
open("log.txt", "w").close()
for step in run.steps(1_000_000):
    for x in run.split(np.ones((6, 1))):
        time.sleep(0.005)
        run.backward(0.0, model.weights - 1)
    model.weights -= 0.1 * model.gradient
    if is_faulty and step >= 10:
        pathlib.Path("failed").touch()
        model.weights += 1000
    if is_faulty and step == 50:
        os.kill(os.getpid(), 9)
    if step == 0:
        pathlib.Path("log.txt").write_text("the first step")
    if is_replacement:
        pathlib.Path("stop").touch()
    if run.broadcast(pathlib.Path("stop").exists()) and step >= 50:
        break
if run.is_main:
    np.save("weights", model.weights)
"""


def test_the_summary_repeats_the_warnings_of_a_faulty_worker_that_dies(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(FAULTY_SCRIPT)
    options = ("--json", "--workers", "3", "--local-steps", "10", "--output", "out")
    with Running("paramserver", "run", *options, "train.py", cwd=tmp_path, **ENV) as run:
        code, result = run.finish(120)
    assert (code, result["restarts"]) == (0, 0), run.stderr
    assert abs(np.load(tmp_path / "weights.npy") - 1) < 0.1
    assert not result["turned_away"], "its device has computed nothing wrong"
    warnings = "\n".join(result["warnings"])
    assert "were lost with worker-1, because its weights have changed far more" in warnings
    assert "erased some of log.txt: append" in warnings


SWITCHING_SCRIPT = """
import pathlib, sys, time
import numpy as np
from tests.harness.numpy_scripts.adapter import Model, NumpyRun

run = NumpyRun(model := Model(1))
for step in run.steps(1_000_000):
    for x in run.split(np.ones((8, 1))):
        time.sleep(0.005)
        run.backward(0.0, x.mean(0))
    model.weights += model.gradient
    if step >= run._script.skipped_steps + 20:
        pathlib.Path("running").touch()
    if run.broadcast(pathlib.Path("stop").exists()) and step >= 50:
        break
if run.is_main:
    np.save("weights", model.weights)
"""


def test_a_run_is_resumed_with_local_steps_and_back(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text(SWITCHING_SCRIPT)
    first = ("--workers", "2", "--output", "out")
    for options in first, ("--resume", "out", "--local-steps", "50"):
        with Running(
            "paramserver", "run", "--json", *options, "train.py", cwd=tmp_path, **ENV
        ) as run:
            run.wait_until((tmp_path / "running").exists)
            run.signal(signal.SIGTERM)
            _, result = run.finish(120)
        assert result["status"] == "stopped", run.stderr
        (tmp_path / "running").unlink()
    assert result["approximation"].startswith("local steps")
    (tmp_path / "stop").touch()
    options = ("--json", "--resume", "out", "--local-steps", "1")
    with Running("paramserver", "run", *options, "train.py", cwd=tmp_path, **ENV) as run:
        code, result = run.finish(120)
    assert code == 0, run.stderr
    assert "has had local steps" in result["approximation"]
    assert abs(np.load(tmp_path / "weights.npy") - result["steps"]) < 0.01
