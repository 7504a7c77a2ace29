"""The commands `train`, `evaluate` and `predict` on the bundled digits."""

from __future__ import annotations

import csv
import json
import subprocess
import sys
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file
from sklearn.datasets import load_digits

import nodes
from nodes.builtin.models.file import write_model
from tests.harness.command import run_in_process
from tests.harness.process import CHOSEN_PEERS, environment, run

pytestmark = pytest.mark.usefixtures("no_orphans")


@pytest.fixture(scope="module")
def training(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, CompletedProcess[str]]:
    """The working directory and the outcome of a short run with the default topology."""
    directory = tmp_path_factory.mktemp("trained")
    arguments = "train", "digits", "--json", "--epochs", "8"
    done = run("paramserver", *arguments, cwd=directory, **CHOSEN_PEERS)
    assert done.returncode == 0, done.stderr
    return directory, done


@pytest.fixture(scope="module")
def trained(training: tuple[Path, CompletedProcess[str]]) -> tuple[Path, dict[str, Any]]:
    """The output directory and the result of that run."""
    directory, done = training
    result = json.loads(done.stdout)
    return directory / result["output"], result


@pytest.fixture(scope="module")
def digits(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The digits dataset as a CSV: pixel values from 0 to 16, then the label."""
    path = tmp_path_factory.mktemp("data") / "digits.csv"
    images, labels = load_digits(return_X_y=True)
    np.savetxt(path, np.column_stack([images, labels]), "%d", ",")
    return path


def test_cli_and_library_predictions_match(
    tmp_path: Path, trained: tuple[Path, dict[str, Any]], digits: Path
) -> None:
    images, labels = load_digits(return_X_y=True)
    model = nodes.load(trained[0])
    wanted = model.predict(images)
    done = run_in_process("paramserver", "predict", str(trained[0]), str(digits), cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    header, *rows = csv.reader(done.stdout.splitlines())
    assert header == ["class", *(f"p_{number}" for number in range(10))]
    found = np.array([row[1:] for row in rows], np.float32)
    np.testing.assert_allclose(found, wanted, rtol=1e-5, atol=0)
    classes = [int(row[0]) for row in rows]
    assert classes == model.predict_classes(images).tolist()
    assert np.mean(classes == labels) > 0.9

    np.save(tmp_path / "images.npy", images.astype(np.uint8).reshape(-1, 8, 8))
    arguments = ["images.npy", "--device", "auto", "-o", "probabilities.npy"]
    done = run("paramserver", "predict", str(trained[0]), *arguments, cwd=tmp_path)
    assert (done.returncode, done.stdout) == (0, ""), done.stderr
    assert "device: 0:" in done.stderr
    np.testing.assert_allclose(np.load(tmp_path / "probabilities.npy"), wanted, rtol=1e-5, atol=0)


def test_evaluate_matches_the_run_result(
    tmp_path: Path, trained: tuple[Path, dict[str, Any]], digits: Path
) -> None:
    done = run("paramserver", "evaluate", str(trained[0]), "--json", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "device: 0:" in done.stderr
    metrics = json.loads(done.stdout)
    assert (metrics["rows"], metrics["data"]) == (359, None)
    assert metrics["accuracy"] == trained[1]["accuracy"]
    assert metrics["loss"] == pytest.approx(trained[1]["test_loss"], rel=1e-5)
    assert np.sum(metrics["confusion"]) == 359
    assert np.trace(metrics["confusion"]) == round(metrics["accuracy"] * 359)

    place = str(trained[0] / "model.safetensors")
    done = run_in_process(
        "paramserver", "evaluate", place, str(digits), "--device", "numpy", cwd=tmp_path
    )
    assert done.returncode == 0, done.stderr
    assert done.stdout.startswith("rows 1,797  accuracy 0.9")
    assert "device: numpy" in done.stderr


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (["predict", "rows.csv", "MODEL"], "the model comes first, as in `paramserver predict "),
        (["evaluate", "rows.csv"], "rows.csv: this is a data file, not a model: pass a run"),
        (["predict", "MODEL", "rows.csv"], "rows.csv: has 3 columns, but the model expects 64"),
        (["predict", "MODEL", "rows.csv", "-o", "x.txt"], "must end in .csv or .npy"),
        (["evaluate", "OTHER"], "changed since training"),
    ],
)
def test_invalid_argument_is_a_one_line_error(
    tmp_path: Path, trained: tuple[Path, dict[str, Any]], arguments: list[str], expected: str
) -> None:
    (tmp_path / "rows.csv").write_text("1,2,3\n")
    model = nodes.load(trained[0])
    data = {**model.recipe["data"], "source": "iris"}
    other = tmp_path / "other.safetensors"
    recipe = json.dumps({**model.recipe, "data": data})
    write_model(other, model.weights, model.model, model.schema, recipe)
    places = {"MODEL": str(trained[0]), "OTHER": str(other)}
    done = run_in_process("paramserver", *(places.get(one, one) for one in arguments), cwd=tmp_path)
    assert done.returncode == 2, done.stderr
    assert done.stdout == ""
    (line,) = done.stderr.splitlines()
    assert line.startswith("paramserver: ")
    assert expected in line


@pytest.mark.parametrize(
    ("redirection", "code", "expected"),
    [
        ("| head -n 1", 1, None),
        pytest.param(">&-", 0, None, marks=pytest.mark.long),
        pytest.param(">/dev/full", 1, "No space left on device", marks=pytest.mark.long),
    ],
)
def test_closed_or_full_stdout_leaves_no_traceback(
    tmp_path: Path,
    trained: tuple[Path, dict[str, Any]],
    digits: Path,
    redirection: str,
    code: int,
    expected: str | None,
) -> None:
    line = f"{sys.executable} -m paramserver predict {trained[0]} {digits} {redirection}"
    done = subprocess.run(
        ["bash", "-c", f"set -o pipefail; {line}"],
        cwd=tmp_path,
        env=environment(),
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.returncode == code, done.stderr
    assert "Traceback" not in done.stderr
    assert "Exception ignored" not in done.stderr
    assert expected is None or expected in done.stderr


@pytest.mark.long  # test_csv.py takes the same path for classes
def test_regression_from_csv_to_predictions(tmp_path: Path) -> None:
    rng = np.random.default_rng(1)
    points = rng.uniform(-3, 3, (400, 2))
    plane = 2 * points[:, 0] - 3 * points[:, 1] + 1
    rows = np.column_stack([points, plane])
    np.savetxt(tmp_path / "plane.csv", rows, "%.6f", ",", header="a,b,y", comments="")
    recipe = """
        model = { layers = [{ units = 16 }, {}] }
        data = { path = "plane.csv", label = "y", task = "regression" }
        train = { epochs = 40, batch_size = 32, optimizer = "adam", learning_rate = 0.01 }
    """
    (tmp_path / "plane.toml").write_text(recipe)
    done = run(
        *("paramserver", "train", "plane.toml", "--json", "--output", "run", "--peers", "1"),
        cwd=tmp_path,
    )
    assert done.returncode == 0, done.stderr
    result = json.loads(done.stdout)
    assert result["accuracy"] is None
    assert result["test_loss"] < 0.02, "the target is standardized to variance 1"
    assert result["metrics"]["r2"] > 0.98
    assert result["metrics"]["mae"] < 1, "in the units of y, whose standard deviation is 6"
    done = run("paramserver", "evaluate", "run", "--json", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    metrics = json.loads(done.stdout)
    assert (metrics["rows"], metrics["loss"]) == (80, pytest.approx(result["test_loss"], rel=1e-5))
    assert (metrics["r2"], metrics["mae"]) == pytest.approx(
        (result["metrics"]["r2"], result["metrics"]["mae"]), rel=1e-4
    )
    (tmp_path / "new.csv").write_text("a,b\n1,1\n0,0\n")
    done = run("paramserver", "predict", "run", "new.csv", cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    header, *found = done.stdout.split()
    assert header == "y"
    np.testing.assert_allclose([float(value) for value in found], [0, 1], atol=1.0)


def test_training_writes_model_and_logs(
    training: tuple[Path, CompletedProcess[str]],
) -> None:
    directory, done = training
    result = json.loads(done.stdout)
    assert result["status"] == "done"
    assert result["accuracy"] > 0.9
    assert result["examples"] == 8 * 1438
    assert result["peers"] == 1
    assert "using 1 local peer for this model" in done.stderr
    assert result["device"]
    assert (result["pushes"]["applied"], result["pushes"]["rejected"]) == (result["steps"], 0)
    output = directory / result["output"]
    assert json.loads((output / "result.json").read_text()) == result
    assert {path.name for path in output.glob("*.log")} == {"peer-0.log"}
    tensors = load_file(output / "model.safetensors")
    assert tensors["layers.0.weight"].shape == (64, 64)
    assert "device: 0:" in done.stderr
