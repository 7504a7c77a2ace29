"""The baseline of the click benchmark: Vowpal Wabbit, with its native parser and its cache files."""

from __future__ import annotations

import time
from pathlib import Path
from typing import Any

from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.frameworks import load
from scripts.benchmarks.harness.results import Prepared

PACKAGE = "vowpalwabbit"
CANDIDATES = (
    "-b 24 -l 0.3",
    "-b 24 --ftrl --ftrl_alpha 0.1 --ftrl_beta 2",
    "-b 24 --ftrl --ftrl_alpha 0.07 --ftrl_beta 1.3",
    "-b 22 --ftrl --ftrl_alpha 0.1 --ftrl_beta 2",
)
"""The options that are tried on the validation split. The first run writes the cache for the rest."""


class Vowpal:
    """Trains in one pass on the files of `write_clicks` in ``directory``, and tests the model."""

    def __init__(self, directory: Path) -> None:
        self.package = load(PACKAGE)
        self._directory = directory
        self._options: list[str] = []
        self._split = ""

    async def prepare(self, options: str, split: str) -> Prepared:
        """Set the options of training, and cache the split to test on."""
        self._options = options.split()
        self._split = split
        self._run(split, "--noop", "-b", "24").finish()
        return Prepared()

    async def measure(self) -> dict[str, float]:
        """Return the seconds of training, those until the model is saved and tested, and its loss."""
        model = str(self._directory / "model.vw")
        start = time.perf_counter()
        learner = self._run("train", "-f", model, "--predict_only_model", *self._options)
        training = time.perf_counter() - start
        learner.finish()  # saves the model
        tester = self._run(self._split, "--testonly", "-i", model)
        loss = tester.get_sum_loss() / tester.get_weighted_examples()
        tester.finish()
        return {"training": training, "command": time.perf_counter() - start, "loss": loss}

    def _run(self, split: str, *options: str) -> Any:
        """Pass over a split. The parser and the learner have a thread each, and run no Python."""
        path = self._directory / split
        files = ["--data", f"{path}.vw", "--cache_file", f"{path}.cache"]
        common = ["--loss_function", "logistic", "--holdout_off", "--quiet"]
        return self.package.Workspace(arg_list=[*files, *common, *options])


async def role(channel: ParentChannel) -> None:
    """Time Vowpal Wabbit."""
    vowpal = Vowpal(Path(channel.settings["directory"]))
    await channel.serve_requests(f"Vowpal Wabbit {vowpal.package.__version__}", vowpal)
