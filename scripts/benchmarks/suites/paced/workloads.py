"""The models that the suite trains, the quality that each must reach, and their runs of any length."""

from __future__ import annotations

import tomllib
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from importlib.resources import files
from pathlib import Path
from typing import Any, Literal

import numpy as np

from nodes.builtin.data.arrays.mnist import CHECKSUMS, find_mnist
from nodes.builtin.data.readers.idx import read_idx
from nodes.builtin.recipe.loading import load_recipe
from scripts.benchmarks.suites.jobs import ROWS, Job, image_keys, text_keys

TEXT_RECIPE = "charlm-transformer"
HELD_OUT_TEXT = {"data.validation": 0.0, "data.test": 0.1}
"""Makes the recipe's validation text its test text, which is scored only at the end."""


@dataclass(frozen=True, kw_only=True)
class Goal:
    """The size and the pace of a model, and the quality at which it counts as trained.

    Attributes:
        parameters: The number of its weights.
        quality: The value of ``metric`` to reach.
        needed_steps: About how many minibatches one host needs for that.
        pace: The seconds of one minibatch on a paced host. It leaves four such hosts enough of
            two fast cores; see `slowing`.
        metric: The held-out "loss", or the fraction of "error".
    """

    parameters: int
    quality: float
    needed_steps: int
    pace: float
    metric: Literal["loss", "error"] = "loss"


@dataclass(frozen=True)
class Workload(Goal):
    """A built-in model with its goal.

    Attributes:
        recipe: The name of a bundled recipe.
        steps: The minibatches for which the recipe's schedule is written.
        epoch_examples: The examples in one of its epochs.
        keys: Overrides of the recipe.
        rate_factor: The factor on the recipe's whole schedule of learning rates, for both sides.
    """

    recipe: str
    steps: int
    epoch_examples: int
    keys: Mapping[str, Any] = field(default_factory=dict)
    rate_factor: float = 1.0

    @property
    def train(self) -> dict[str, Any]:
        """The section ``train`` of the bundled recipe."""
        path = files("nodes.builtin.recipe") / "bundled" / f"{self.recipe}.toml"
        return dict(tomllib.loads(path.read_text(encoding="utf-8"))["train"])

    @property
    def batch_size(self) -> int:
        """The examples in a minibatch."""
        return int(self.keys.get("train.batch_size", self.train["batch_size"]))

    def schedule(self, steps: int) -> dict[str, Any]:
        """Return the keys that stretch the recipe's learning rate to ``steps``, and scale it.

        The warm-up keeps its length. With half of it, `lenet` diverges with two of the three seeds.
        """

        def scaled(value: float) -> float:
            return round(value * self.rate_factor, 12)

        rate = self.train["learning_rate"]
        if isinstance(rate, dict):
            ends = {name: scaled(rate[name]) for name in ("start", "end")}
            rate = {**rate, **ends, "steps": steps}
        else:
            rate = [[round(update * steps / self.steps), scaled(value)] for update, value in rate]
        return {"train.learning_rate": rate}

    def epochs(self, steps: int) -> tuple[int, int]:
        """Return the number of epochs in a run of ``steps`` minibatches, and the examples in each.

        The remainder lengthens the whole epochs, so that a run that is long enough sees all data.
        """
        examples = steps * self.batch_size
        count = max(examples // self.epoch_examples, 1)
        return count, examples // count

    def job(self, steps: int, seed: int) -> Job:
        """Return a run of ``steps`` minibatches, counted over all workers, without its data."""
        count, _ = self.epochs(steps)
        keys = {**self.keys, **self.schedule(steps), "train.epochs": count, "seed": seed}
        return Job(self.recipe, keys)

    def data(self, steps: int, directory: Path, *, quick: bool) -> dict[str, Any]:
        """Return the keys of such a run's data, which may be written to ``directory``."""
        _, examples = self.epochs(steps)
        if self.recipe == TEXT_RECIPE:
            return {"data.windows_per_epoch": examples, **(text_keys(directory) if quick else {})}
        if quick:
            return image_keys(directory, quick=True)
        return {"data.path": str(_resize_mnist(examples, directory))}


def _resize_mnist(rows: int, parent: Path) -> Path:
    """Return a copy of MNIST whose training set is cut or repeated to have this many ``rows``."""
    directory = parent / f"mnist-{rows}"
    if directory.exists():
        return directory
    directory.mkdir()
    source = find_mnist(load_recipe("mnist").config.data)
    for name in CHECKSUMS:
        values = read_idx(min(source.glob(f"{name}*")), 3 if "images" in name else 1)
        if name.startswith("train"):
            values = np.resize(values, (rows, *values.shape[1:]))
        header = bytes((0, 0, 0x08, values.ndim)) + np.array(values.shape, ">u4").tobytes()
        (directory / name).write_bytes(header + values.tobytes())
    return directory


def _shrunk_transformer(blocks: int, width: int, heads: int, context: int) -> dict[str, Any]:
    """Return the keys that give `TEXT_RECIPE` a smaller model of the same form."""
    block = [
        {"type": "layer_norm"},
        {"type": "self_attention", "num_heads": heads, "causal": True},
        {"type": "add", "name": "attended", "inputs": ["input", "1"]},
        {"type": "layer_norm"},
        {"units": 4 * width, "activation": "gelu", "time_distributed": True},
        {"units": width, "activation": "identity", "time_distributed": True},
        {"type": "add", "inputs": ["attended", "5"]},
    ]
    layers = [
        {"type": "embedding", "units": width},
        {"type": "position_embedding"},
        {"type": "block", "repeat": blocks, "layers": block},
        {"type": "layer_norm"},
        {"time_distributed": True},
    ]
    return {**HELD_OUT_TEXT, "model.layers": layers, "data.context_length": context}


# Each paced workload has the ``rate_factor`` with which one host does best in ``needed_steps``, which
# are half of its ``steps``. Its quality is the loss that the host then reaches, as the median of the
# seeds 1 to 3. `scripts/bench paced-rates` reproduces both. A parameter count of the transformers is
# that for Tiny Shakespeare.

MNIST = Workload(
    "mnist",
    parameters=669_706,
    steps=1407,
    epoch_examples=ROWS,
    rate_factor=5.66,
    quality=0.0633,
    needed_steps=704,
    pace=0.1,
)
LENET = Workload(
    "lenet",
    parameters=431_080,
    steps=1112,
    epoch_examples=ROWS,
    rate_factor=1.0,
    quality=0.0448,
    needed_steps=556,
    pace=0.1,
)
TRANSFORMER = Workload(
    TEXT_RECIPE,
    parameters=112_577,
    steps=2000,
    epoch_examples=6000,
    rate_factor=8.0,
    quality=2.038,
    needed_steps=1000,
    pace=0.075,
    keys=_shrunk_transformer(blocks=2, width=64, heads=4, context=64),
)
WIDE_TRANSFORMER = replace(
    TRANSFORMER,
    steps=1000,
    rate_factor=22.63,
    quality=1.958,
    needed_steps=500,
    pace=0.1,
    keys={**TRANSFORMER.keys, "train.batch_size": 48},
)
"""The same model with a batch of 48, since its own batch of 12 cannot be shared by 16 hosts."""
LONG = Workload(
    TEXT_RECIPE,
    parameters=18_017,
    steps=13_000,
    epoch_examples=39_000,
    rate_factor=11.31,
    quality=1.965,
    needed_steps=6500,
    pace=0.01,
    keys=_shrunk_transformer(blocks=1, width=32, heads=2, context=32),
)
"""A transformer so small that its recipe can be stretched to many steps."""
MNIST_LOW_RATE = replace(MNIST, rate_factor=MNIST.rate_factor / 10, quality=0.1267)
"""Most public recipes with Adam have about a tenth of the rate that is best for so short a run."""
LENET_LOW_RATE = replace(LENET, rate_factor=LENET.rate_factor / 10, quality=0.1421)
TRANSFORMER_LOW_RATE = replace(
    WIDE_TRANSFORMER, rate_factor=WIDE_TRANSFORMER.rate_factor / 10, quality=2.131
)
LARGE = replace(
    MNIST,
    parameters=24_901_642,
    rate_factor=0.1,
    needed_steps=60,
    pace=2.0,
    keys={"model.layers": [{"units": 4608, "activation": "relu"}] * 2 + [{}]},
)
"""An MLP of a real size, of which only the CPU time counts."""
MNIST_ACCURACY = replace(MNIST, rate_factor=1.0, metric="error", quality=0.03)
"""The bundled recipe with its own learning rate, for real hosts."""
CHARLM = Workload(
    TEXT_RECIPE,
    parameters=818_241,
    steps=2000,
    epoch_examples=6000,
    quality=2.3,
    needed_steps=500,
    pace=0.0,
    keys=HELD_OUT_TEXT,
)
"""The whole bundled transformer, for real hosts only. One core reaches its loss in about 40 s."""
