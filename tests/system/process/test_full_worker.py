"""The disk of a script's main worker fills, and the driver's does not."""

from pathlib import Path

import pytest

from tests.harness.numpy_scripts.runs import start

SCRIPT = """
import errno, pathlib, sys, time
import numpy as np
from nodes.frameworks.worker.states import WorkerFiles
from tests.harness.numpy_scripts.adapter import Model, NumpyRun

name = sys.orig_argv[sys.orig_argv.index("--name") + 1]
full = pathlib.Path(sys.argv[1])

def new(files, new=WorkerFiles.new):
    if full.exists() and full.read_text() == name:
        raise OSError(errno.ENOSPC, "No space left")
    return new(files)

WorkerFiles.new = new
model = Model(1)
run = NumpyRun(model)
is_main = bool(run.is_main)
for step in run.steps(60):
    for _ in run.split(np.arange(8.0)):
        run.backward(1.0, model.weights)
    if step == 5 and is_main and not full.exists():
        full.write_text(name)
    time.sleep(0.1)
"""


@pytest.mark.long
@pytest.mark.timeout(200)
def test_the_run_finishes_without_that_worker_and_says_why(tmp_path: Path) -> None:
    (tmp_path / "fit.py").write_text(SCRIPT)
    full = tmp_path / "full"
    options = ("--workers", "2", "--set", "checkpoint.every=1")
    with start(tmp_path, *options, "fit.py", str(full)) as running:
        code, result = running.finish(180)
    assert (code, result["steps"]) == (0, 60), running.stderr
    assert "No space left" in result["turned_away"][full.read_text()]
