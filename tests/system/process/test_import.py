"""`paramserver import`, and the commands that it prints."""

import shlex
from pathlib import Path

import numpy as np
import pytest

import paramserver
from tests.harness.process import ROOT, run

MODEL = ROOT / "tests/unit/nodes/builtin/interop/keras2/nested.h5"


@pytest.mark.long
@pytest.mark.usefixtures("no_orphans")
def test_the_printed_commands_predict_and_train(tmp_path: Path, rng: np.random.Generator) -> None:
    arguments = "import", str(MODEL), "--output", "my model", "--class-names", "ok,bad"
    done = run("paramserver", *arguments, cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    before = paramserver.load(tmp_path / "my model")
    x = rng.normal(size=(80, before.schema.features))
    np.savez(tmp_path / "DATA.npz", x=x, y=np.where(x[:, -1] > 0, "ok", "bad"))
    commands = [line.partition(" paramserver ")[2] for line in done.stdout.splitlines()[-2:]]
    for command in commands:
        words = shlex.split(command)
        done = run(
            "paramserver", *words, cwd=tmp_path, seconds=300, PARAMSERVER_DEVICE__SELECT="numpy"
        )
        assert done.returncode == 0, done.stderr
    assert "randomly initialized: none" in done.stderr
    after = paramserver.load(next((tmp_path / "runs").iterdir()))
    assert after.class_names == ("ok", "bad")
    assert not np.array_equal(after.weights, before.weights)
