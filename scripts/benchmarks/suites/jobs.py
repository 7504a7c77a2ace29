"""What the end-to-end benchmarks train: recipes with overrides, and their data."""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import numpy as np

from nodes.builtin.data.text.shakespeare import DIRECTORY, FILE
from scripts.benchmarks.harness.commands import OUTPUT
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.suite import Settings
from scripts.benchmarks.suites.kernels.networks import CHARACTERS, LEARNING_RATE

FEATURES = 784
CLASSES = 10
PEERS = 2
ROWS = 60000
QUICK_ROWS = 2560
TEXT_LENGTH = 1_000_000
SGD = {"train.optimizer": "sgd", "train.learning_rate": LEARNING_RATE}


@dataclass(frozen=True)
class Job:
    """What to train: a bundled recipe or a file, and overrides by dotted key."""

    recipe: str
    overrides: Mapping[str, Any] = field(default_factory=dict)

    def with_keys(self, overrides: Mapping[str, Any]) -> Job:
        """Return this job with further overrides."""
        return replace(self, overrides={**self.overrides, **overrides})

    def command(self, *options: str) -> list[str]:
        """Return the command that trains this job and prints its result as JSON."""
        sets = (f"--set={text}" for text in set_options(self.overrides))
        return [
            "paramserver",
            "train",
            self.recipe,
            "--json",
            f"--output={OUTPUT}",
            *sets,
            *options,
        ]


def set_options(values: Mapping[str, Any]) -> list[str]:
    """Return the arguments of ``--set`` for values by dotted key."""
    toml = json.JSONEncoder(separators=(", ", " = ")).encode
    return [
        f"{key}={value if isinstance(value, str) else toml(value)}" for key, value in values.items()
    ]


def prepare_jobs(directory: Path, settings: Settings, reporter: Reporter) -> tuple[Job, Job, Job]:
    """Return the recipes `mnist`, `lenet` and `charlm-transformer`, without downloading data."""
    images = image_keys(directory, quick=settings.quick)
    text = text_keys(directory)
    reporter.note(f"data: {images['data.path']}, {text['data.path']}")
    return Job("mnist", images), Job("lenet", images), Job("charlm-transformer", text)


def image_keys(directory: Path, *, quick: bool) -> dict[str, Any]:
    """Return the recipe keys that select MNIST in ``$PARAMSERVER_DATA``.

    If it is missing, or if ``quick``, synthetic data of the same shape is written to ``directory``.
    """
    data_root = os.environ.get("PARAMSERVER_DATA")
    if data_root and not quick and (mnist := Path(data_root).absolute() / "mnist").is_dir():
        return {"data.source": "mnist", "data.path": str(mnist)}
    source = np.random.default_rng(1)
    arrays: dict[str, np.ndarray] = {}
    for suffix, count in (("", QUICK_ROWS if quick else ROWS), ("_test", 256)):
        x = source.integers(0, 256, (count, FEATURES), np.uint8)
        arrays[f"x{suffix}"] = x.reshape(count, 28, 28)
        # A learnable label: the index of the brightest band of the image.
        sums = x[:, : FEATURES // 10 * 10].reshape(count, 10, -1).sum(axis=2)
        arrays[f"y{suffix}"] = sums.argmax(axis=1)
    np.savez(path := directory / "synthetic.npz", allow_pickle=False, **arrays)
    keys = {"source": "npz", "path": str(path), "classes": CLASSES, "rescale_pixels": True}
    return {f"data.{key}": value for key, value in keys.items()}


def text_keys(directory: Path) -> dict[str, Any]:
    """Like `image_keys`, for Tiny Shakespeare or else random text with as many characters."""
    data_root = os.environ.get("PARAMSERVER_DATA")
    if not data_root or not (path := Path(data_root).absolute() / DIRECTORY / FILE).is_file():
        codes = np.random.default_rng(1).integers(0, CHARACTERS, TEXT_LENGTH, np.uint8) + ord("0")
        (path := directory / "synthetic.txt").write_bytes(codes.tobytes())
    return {"data.path": str(path)}
