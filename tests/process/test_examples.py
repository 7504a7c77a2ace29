"""The programs of `examples/` do what their texts say."""

from __future__ import annotations

import importlib.util
import json
import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.harness.process import ROOT, environment, run
from tests.harness.shard_thread import shard_thread

pytestmark = pytest.mark.usefixtures("no_orphans")

EXAMPLES = ROOT / "examples"


def test_a_program_minimizes_by_a_method_of_its_own(tmp_path: Path) -> None:
    with shard_thread() as shard:
        done = subprocess.run(
            [sys.executable, EXAMPLES / "own_solver.py", shard.address],
            cwd=tmp_path,
            env=environment(PYTHONPATH=os.pathsep.join([str(ROOT), *sys.path])),
            capture_output=True,
            text=True,
            timeout=60,
        )
    assert done.returncode == 0, done.stderr
    assert float(done.stdout.removeprefix("accuracy ")) > 0.85


@pytest.mark.parametrize(
    ("program", "needs"),
    [("numpy_gradients", "numpy"), ("pytorch_gradients", "torch"), ("jax_gradients", "jax")],
)
def test_two_copies_of_a_program_train_one_table(program: str, needs: str, tmp_path: Path) -> None:
    if importlib.util.find_spec(needs) is None:
        pytest.skip(f"NO {needs.upper()}: examples/{program}.py was not run")
    with shard_thread() as shard:
        copies = [
            subprocess.Popen(
                [sys.executable, EXAMPLES / f"{program}.py", shard.address],
                cwd=tmp_path,
                env=environment(PYTHONPATH=os.pathsep.join([str(ROOT), *sys.path])),
                stdout=subprocess.PIPE,
                text=True,
            )
            for _ in range(2)
        ]
        try:
            for copy in copies:
                said, _ = copy.communicate(timeout=90)
                assert copy.returncode == 0
                (accuracy,) = re.findall(r"^accuracy (0\.\d+)$", said, re.MULTILINE)
                assert float(accuracy) > 0.85
        finally:
            for copy in copies:
                copy.kill()
                copy.communicate()


@pytest.mark.long
def test_the_notebook_runs_from_top_to_bottom(tmp_path: Path) -> None:
    notebook = json.loads((EXAMPLES / "notebook.ipynb").read_text())
    assert (notebook["nbformat"], notebook["nbformat_minor"]) == (4, 5)
    assert len({cell["id"] for cell in notebook["cells"]}) == len(notebook["cells"])
    cells = ["".join(one["source"]) for one in notebook["cells"] if one["cell_type"] == "code"]
    draws = importlib.util.find_spec("matplotlib") is not None
    for cell in cells:
        if not draws and "matplotlib" in cell:
            columns = re.findall(r'history\["(\w+)"\]', cell)
            cells[cells.index(cell)] = f"assert {set(columns)} <= set(result.history)"
    cells.append(
        "assert result.accuracy > 0.9\nassert own.model.classes([[2, 2], [2, -2]]).tolist() == [1, 0]"
    )
    (tmp_path / "cells.py").write_text("\n\n".join(cells))
    done = run("cells", cwd=tmp_path, MPLBACKEND="agg")
    assert done.returncode == 0, done.stderr
    if not draws:
        pytest.skip("NO MATPLOTLIB: the cell that draws was not run")


def test_the_commands_of_the_containers_have_their_options(tmp_path: Path) -> None:
    yaml = pytest.importorskip("yaml", reason="NO PYYAML: examples/compose.yaml was not read")
    services = yaml.safe_load((EXAMPLES / "compose.yaml").read_text())["services"]
    assert len([one for one in services.values() if "profiles" not in one]) == 3
    modules = {"paramserver": "paramserver", "node": "nodes"}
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
        help_ = run(modules[program], action, "--help", cwd=tmp_path, COLUMNS="200").stdout
        assert used <= set(help_.split()), (program, action)
