"""The files in `examples/` work as documented."""

from __future__ import annotations

import importlib.util
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from paramserver_kernels.device.discovery import devices
from tests.harness.process import ROOT, environment, run
from tests.harness.shard_thread import shard_thread

pytestmark = pytest.mark.usefixtures("no_orphans")

EXAMPLES = ROOT / "examples"


def output_of(example: str, tmp_path: Path) -> str:
    """Run an example with the address of a new shard, and return what it prints."""
    with shard_thread() as shard:
        result = subprocess.run(
            [sys.executable, EXAMPLES / example, shard.address],
            cwd=tmp_path,
            env=environment(PYTHONPATH=os.pathsep.join([str(ROOT), *sys.path])),
            capture_output=True,
            text=True,
            timeout=60,
        )
    assert result.returncode == 0, result.stderr
    return result.stdout


@pytest.mark.skipif(not devices(), reason="no OpenCL device")
def test_opencl_deltas(tmp_path: Path) -> None:
    assert float(output_of("opencl_deltas.py", tmp_path).removeprefix("largest error ")) < 1e-3


def test_custom_solver(tmp_path: Path) -> None:
    assert float(output_of("custom_solver.py", tmp_path).removeprefix("accuracy ")) > 0.85


def test_cartpole(tmp_path: Path) -> None:
    assert "solved: version" in output_of("cartpole.py", tmp_path)


@pytest.mark.long
@pytest.mark.timeout(600)
def test_deep_belief_network(tmp_path: Path, data_dir: Path) -> None:
    shutil.copy(EXAMPLES / "deep_belief_network.py", tmp_path)
    result = run("deep_belief_network", cwd=tmp_path, seconds=500, PARAMSERVER_DATA=str(data_dir))
    assert result.returncode == 0, result.stderr
    assert float(result.stdout.removeprefix("accuracy ")) > 0.93


@pytest.mark.long
def test_notebook_runs(tmp_path: Path) -> None:
    notebook = json.loads((EXAMPLES / "notebook.ipynb").read_text())
    assert (notebook["nbformat"], notebook["nbformat_minor"]) == (4, 5)
    assert len({cell["id"] for cell in notebook["cells"]}) == len(notebook["cells"])
    cells = ["".join(item["source"]) for item in notebook["cells"] if item["cell_type"] == "code"]
    has_matplotlib = importlib.util.find_spec("matplotlib") is not None
    for cell in cells:
        if not has_matplotlib and "matplotlib" in cell:
            columns = re.findall(r'history\["(\w+)"\]', cell)
            cells[cells.index(cell)] = f"assert {set(columns)} <= set(result.history)"
    cells.append(
        "assert result.accuracy > 0.9\n"
        "assert own.model.predict_classes([[2, 2], [2, -2]]).tolist() == [1, 0]"
    )
    (tmp_path / "cells.py").write_text("\n\n".join(cells))
    result = run("cells", cwd=tmp_path, MPLBACKEND="agg")
    assert result.returncode == 0, result.stderr
    if not has_matplotlib:
        pytest.skip("NO MATPLOTLIB: the plotting cell was not run")


def test_compose_file_uses_valid_options(tmp_path: Path) -> None:
    yaml = pytest.importorskip("yaml", reason="NO PYYAML: deploy/compose.yaml was not read")
    services = yaml.safe_load((EXAMPLES.parent / "deploy/compose.yaml").read_text())["services"]
    assert len([item for item in services.values() if "profiles" not in item]) == 3
    options: dict[tuple[str, str], set[str]] = {}
    for service in services.values():
        assert service["image"] == "paramserver"
        program, action, *words = shlex.split(service.get("entrypoint", service["command"]))
        assert "--join" not in words or words[words.index("--join") + 1] == "shard:7000"
        options.setdefault((program, action), set()).update(
            word for word in words if word.startswith("--")
        )
    assert len(options) == 3
    for (program, action), used in options.items():
        help_ = run(program, action, "--help", cwd=tmp_path, COLUMNS="200").stdout
        assert used <= set(help_.split()), (program, action)
