"""`paramserver run -m` trains with a module, on a machine that has no OpenCL device."""

import os
import shutil
from pathlib import Path

from tests.harness.command import run_in_process
from tests.harness.numpy_scripts import regression
from tests.harness.numpy_scripts.runs import assert_trained
from tests.harness.process import ROOT, run

NO_PLATFORMS = "class Error(Exception): pass\ndef get_platforms(): raise Error('none')\n"
MODULE = "from .regression import main\nif __name__ == '__main__':\n    main()\n"


def test_a_module_trains_without_opencl(tmp_path: Path) -> None:
    for name in ("lab", "hidden"):
        (tmp_path / name).mkdir()
    shutil.copy(regression.__file__, tmp_path / "lab")
    (tmp_path / "lab/fit.py").write_text(MODULE)
    (tmp_path / "hidden/pyopencl.py").write_text(NO_PLATFORMS)
    env = {
        "PYTHONPATH": os.pathsep.join([str(tmp_path / "hidden"), str(ROOT)]),
        "PARAMSERVER_DEVICE__SELECT": "auto",
    }
    script = "-m lab.fit --epochs 2 --spawn"
    command = f"run --workers 1 --output out --resume auto {script}".split()
    done = run("paramserver", *command, cwd=tmp_path, **env)
    assert done.returncode == 0, done.stderr
    assert_trained(tmp_path, epochs=2)
    assert f"loading --epochs 2 --spawn from {tmp_path.name}\n" in done.stdout
    assert f" {script}\n" in done.stderr  # the command that adds a worker
    other = run_in_process("paramserver", *command, "--width", "2", cwd=tmp_path)
    assert other.returncode == 2
    assert "other arguments" in other.stderr
