"""Results do not depend on Python's hash seed, which only a new process can change."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

from tests.harness.process import ROOT
from tests.unit.nodes.builtin.inference.test_trained import iris_text


def test_seed_replays_exactly_under_hash_randomization() -> None:
    code = (
        "from tests.harness.simulation.runner import simulate\n"
        "for seed in range(6): print(seed, simulate(seed, rows=seed > 3).digest)"
    )
    traces = [
        subprocess.run(
            [sys.executable, "-c", code],
            cwd=ROOT,
            env={**os.environ, "PYTHONHASHSEED": hashes, "PYTHONPATH": str(ROOT)},
            stdout=subprocess.PIPE,
            text=True,
            check=True,
            timeout=100,
        ).stdout
        for hashes in ("1", "2")
    ]
    assert traces[0] == traces[1]
    assert len(set(traces[0].split())) == 12, "different seeds must have different traces"


WRITE_MODEL_SCRIPT = """
import sys
from pathlib import Path
import numpy as np
from nodes.builtin.data import load_dataset
from nodes.builtin.models import Model
from nodes.builtin.models.file import write_model
from nodes.builtin.recipe.loading import load_recipe
import json

recipe = load_recipe("mine.toml", sets=sys.argv[1:], environ={}).config
data = load_dataset(recipe.data)
model = Model.for_dataset(recipe.model, data)
text = json.dumps(recipe.dump_for_model())
write_model(Path("model.safetensors"), model.initial_weights(3), model, data.schema, text)
"""


def test_model_file_does_not_depend_on_directory_or_cluster(tmp_path: Path) -> None:
    files = set()
    for number, given in enumerate([[], ["cluster.peers=3", "device.cores=1"]]):
        directory = tmp_path / str(number)
        directory.mkdir()
        (directory / "mine.csv").write_text(iris_text())
        (directory / "mine.toml").write_text('model.layers = [{}]\ndata.path = "mine.csv"\n')
        environment = {**os.environ, "PYTHONPATH": str(ROOT), "PYTHONHASHSEED": str(number)}
        command = [sys.executable, "-c", WRITE_MODEL_SCRIPT, *given]
        subprocess.run(command, cwd=directory, env=environment, check=True)
        files.add((directory / "model.safetensors").read_bytes())
    assert len(files) == 1
    assert str(tmp_path).encode() not in files.pop()
