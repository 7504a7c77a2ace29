"""Starts the regression script with `paramserver run`, and checks what it leaves behind."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import numpy as np

from tests.harness.numpy_scripts import regression
from tests.harness.process import Running

ENV = {"PARAMSERVER_DEVICE__SELECT": "numpy"}

STEPS_PER_EPOCH = regression.EXAMPLES // regression.BATCH_SIZE


def copy_script(home: Path) -> Path:
    """Copy the script to ``code/`` in the working directory ``home``, and return ``home``."""
    (home / "code").mkdir()
    shutil.copy(regression.__file__, home / "code/fit.py")
    return home


def start(home: Path, *arguments: str) -> Running:
    return Running("paramserver", "run", "--json", *arguments, cwd=home, **ENV)


def events(home: Path, kind: str) -> list[dict[str, Any]]:
    path = home / "out/events.jsonl"
    lines = path.read_text().split("\n")[:-1] if path.exists() else []
    return [event for event in map(json.loads, lines) if event["kind"] == kind]


def passed(home: Path) -> list[int]:
    """Return the main workers that have begun the code after the loop."""
    path = home / "passed"
    return list(map(int, path.read_text().split())) if path.exists() else []


def assert_trained(home: Path, epochs: int = regression.EPOCHS) -> None:
    """Compare the weights that the script has saved with those of plain gradient descent."""
    x, y = regression.make_data(3)
    weights = np.zeros(3)
    velocity = np.zeros(3)
    for _ in range(epochs):
        for rows in np.arange(regression.EXAMPLES).reshape(STEPS_PER_EPOCH, -1):
            gradient = (x[rows] @ weights - y[rows]) @ x[rows] / len(rows)
            velocity = regression.MOMENTUM * velocity + gradient
            weights -= regression.RATE * velocity
    np.testing.assert_allclose(np.load(home / "weights.npy"), weights, rtol=1e-5)


def main_worker(home: Path) -> int:
    """Return the process that has most recently been the main worker at the end of an epoch."""
    return int((home / "main").read_text().split()[-1])
