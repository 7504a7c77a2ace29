"""Writes small models and runs as a user would, and uses them again as a later release must.

Each case has a folder with its inputs, and with its run in ``out/``. The runs compute with NumPy. Those
that are resumed have data whose preprocessing is exact, so that it gives the same rows on every CPU.
"""

from __future__ import annotations

import json
import shutil
import signal
from pathlib import Path
from typing import Any

import numpy as np
from safetensors.numpy import load_file

import paramserver
from paramserver.checkpoint import Checkpoint, newest_manifest, open_log
from tests.harness.numpy_scripts import regression
from tests.harness.process import Running, run
from tests.harness.releases import Results

NUMPY = {"PARAMSERVER_DEVICE__SELECT": "numpy"}
_TABLE = """
data = { path = "data.csv", label = "label", test = 0.25, validation = 0.25 }
model.layers = [{ units = 4, activation = "tanh" }, { units = 2 }]
"""
RECIPES = {
    "dense": _TABLE
    + 'train = { optimizer = "adam", learning_rate = 0.05, batch_size = 32, microbatches = 2 }',
    "asp": _TABLE + 'consistency = "asp"',
    "hogwild": _TABLE
    + 'mode = "hogwild"\ntrain = { optimizer = "adam", learning_rate = 0.05, batch_size = 32 }',
    "solver": _TABLE + 'train.solver = "lbfgs"',
    "pipeline": _TABLE,
    "convolution": """
data.source = "digits"
model.layers = [
  { type = "conv2d", filters = 2, kernel_size = 3 },
  { type = "batch_norm" },
  { type = "max_pool2d", kernel_size = 2 },
  { units = 10 },
]
""",
    "language": """
data = { source = "text", path = "data.txt", context_length = 4, windows_per_epoch = 256 }
model.layers = [
  { type = "embedding", units = 4 },
  { type = "position_embedding" },
  { type = "self_attention", num_heads = 2, causal = true },
  { type = "layer_norm" },
  { type = "lstm", units = 4, return_sequences = true },
  { time_distributed = true },
]
""",
}
SPARSE_RECIPE = """\
data = { path = "data.csv", label = "label", sparse = true, test = 0.0, validation = 0.0 }
model.layers = [{ type = "sparse_linear" }]
train = { batch_size = 1, microbatches = 1, row_slices = 2 }
"""
TORCH_SCRIPT = '''"""Trains with an optimizer and a schedule that have state."""

import sys

import torch

import paramserver.torch

torch.manual_seed(0)
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
schedule = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.9)
run = paramserver.torch.prepare(model, optimizer, schedule)
for _ in run.epochs(int(sys.argv[-1])):
    for batch in run.steps(list(torch.arange(32.0).reshape(2, 8, 2) / 32)):
        optimizer.zero_grad()
        for x in batch:
            run.backward((model(x) - 3).square().mean())
        optimizer.step()
        schedule.step()
'''


def command(home: Path, *arguments: str) -> str:
    """Run ``paramserver`` in ``home``, and return what it prints."""
    done = run("paramserver", *arguments, cwd=home, **NUMPY)
    assert done.returncode == 0, done.stderr
    return done.stdout


def _write_csv(path: Path, rows: list[dict[str, Any]]) -> None:
    lines = [rows[0].keys(), *(row.values() for row in rows)]
    path.write_text("".join(",".join(map(str, line)) + "\n" for line in lines))


def write_inputs(home: Path, name: str) -> None:
    """Write one of the `RECIPES`, its data, and some rows to predict."""
    (home / "recipe.toml").write_text(RECIPES[name].strip() + "\n")
    rows: list[Any] = [
        {"size": i % 16, "color": "rgb"[i % 3], "label": int(i % 16 + 4 * (i % 3) > 11)}
        for i in range(128)
    ]
    if name == "pipeline":
        words = [
            "pump",
            "runs",
            "hot",
            "loud",
            "after",
            "repair",
            "again",
            "leaks",
            "oil",
            "slowly",
            "now",
        ]
        for i, row in enumerate(rows):
            row["price"] = 2 ** (i % 20) if i % 9 else ""
            row["day"] = f"2024-{1 + i % 12:02}-{1 + i % 28:02}"
            row["note"] = " ".join(words[i % period] for period in (11, 10, 9, 7, 5, 3))
    if name == "convolution":
        rows = (np.arange(128).reshape(2, 64) % 17).tolist()
    elif name == "language":
        (home / "data.txt").write_text("abcab cba " * 100)
        rows = [[1, 2, 3, 0]]
    else:
        _write_csv(home / "data.csv", rows)
    (home / "rows.json").write_text(json.dumps(rows[:4]))


def predict(home: Path) -> list[list[float]]:
    rows = json.loads((home / "rows.json").read_text())
    return paramserver.load(home / "out").predict(rows).tolist()


def read_model(home: Path) -> Results:
    """Predict with a case's model file."""
    return {"model": predict(home)}


def write_run(home: Path) -> None:
    write_inputs(home, home.name)
    command(home, "train", "recipe.toml", "--epochs=3", "--peers=1", "--output=out")


def write_model(home: Path) -> None:
    write_run(home)
    shutil.rmtree(home / "out/checkpoints")
    for path in [*home.glob("data.*"), *home.glob("out/*")]:
        if path.name != "model.safetensors":
            path.unlink()


def resume_run(home: Path, *, is_deterministic: bool = True) -> Results:
    result = json.loads(
        command(home, "train", "--resume=out", "--data=data.csv", "--epochs=6", "--json")
    )
    counts = {key: result[key] for key in ("status", "epochs", "examples")}
    return counts | {"resumed": predict(home)} if is_deterministic else counts


def resume_without_learning(home: Path) -> Results:
    """Train on at a rate of zero, which must end with the stored weights."""
    before = load_file(home / "out/model.safetensors")
    options = ("--data=data.csv", "--epochs=6", "--set=train.learning_rate=0", "--json")
    assert json.loads(command(home, "train", "--resume=out", *options))["epochs"] == 6
    np.testing.assert_equal(load_file(home / "out/model.safetensors"), before)
    return {}


def _last_increment(home: Path) -> Checkpoint:
    """Return the newest checkpoint of a case that inherits files from an earlier one."""
    log = open_log(home / "out")
    manifests = map(log.read, log.listing().checkpoints)
    return Checkpoint.of(log, next(manifest for manifest in manifests if manifest.chain))


def write_sparse_run(home: Path) -> None:
    """Leave a stopped sparse run, one of whose checkpoints is incremental."""
    (home / "recipe.toml").write_text(SPARSE_RECIPE)
    _write_csv(home / "data.csv", [{"user_id": i % 60, "label": i % 2} for i in range(300)])
    (home / "rows.json").write_text(json.dumps([{"user_id": user} for user in (1, 2, 104)]))

    def has_increment() -> bool:
        manifest = newest_manifest(home / "out")
        return manifest is not None and bool(manifest.chain)

    options = (
        "--epochs=10000",
        "--peers=1",
        "--output=out",
        "--set=checkpoint.every=0.5",
        "--json",
    )
    with Running("paramserver", "train", "recipe.toml", *options, cwd=home, **NUMPY) as running:
        running.wait_until(has_increment)
        running.signal(signal.SIGTERM)
        running.finish()
    _last_increment(home)  # raises if the run has deleted it meanwhile


def resume_sparse_run(home: Path) -> Results:
    start = _last_increment(home)
    epochs = start.run["epochs_done"] + 1
    command(home, "train", f"--resume={start.directory}", "--data=data.csv", f"--epochs={epochs}")
    return {"resumed": predict(home)}


def write_script_run(home: Path) -> None:
    source = TORCH_SCRIPT if home.name == "torch" else Path(regression.__file__).read_text()
    (home / "fit.py").write_text(source)
    command(home, "run", "--peers=1", "--output=out", "fit.py", "--epochs", "2")
    for name in ("main", "passed", "set_up", "weights.npy"):
        (home / name).unlink(missing_ok=True)


def resume_script_run(home: Path) -> Results:
    printed = command(home, "run", "--resume=out", "fit.py", "--epochs", "4")
    assert "finished epoch 0" not in printed
    return {name: one.tolist() for name, one in load_file(home / "out/model.safetensors").items()}


def write_search(home: Path) -> None:
    write_inputs(home, "dense")
    over = "--over=train.learning_rate=0.01,0.1"
    command(
        home,
        "search",
        "recipe.toml",
        over,
        "--sampler=random",
        "--trials=1",
        "--epochs=2",
        "--peers=1",
        "--output=out",
    )


def resume_search(home: Path) -> Results:
    result = json.loads(
        command(home, "search", "--resume=out", "--data=data.csv", "--trials=2", "--json")
    )
    return {"scores": sorted(trial["score"] for trial in result["trials"])}
