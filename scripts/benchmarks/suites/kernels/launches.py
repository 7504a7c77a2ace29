"""Counts the kernel launches of a training step on a GPU, and the bytes that cross its bus."""

from __future__ import annotations

import math
import tomllib
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import replace
from typing import Any
from unittest import mock

from nodes.builtin.learning.accumulation import Accumulation
from nodes.builtin.learning.learner import Learner
from nodes.builtin.models import Model, ModelConfig
from nodes.builtin.recipe.loading import bundled_recipe_text
from paramserver.base import Span, aligned
from paramserver.errors import NotReady
from paramserver.training import MicrobatchInfo
from paramserver_kernels.device.device import DeviceContext
from paramserver_kernels.device.kernel import RecordedLaunches
from paramserver_kernels.device.selection import select_device
from paramserver_kernels.opencl.engine import OpenCLEngine
from scripts.benchmarks.harness.reporter import Reporter
from scripts.benchmarks.harness.results import Case, Row
from scripts.benchmarks.harness.suite import Settings, Suite
from scripts.benchmarks.suites.kernels.networks import CHARACTERS, STEPS, minibatches

IMAGES = ((28, 28), 10, 1)
TEXT = ((STEPS,), CHARACTERS, STEPS)
RECIPES = {"mnist": IMAGES, "lenet": IMAGES, "charlm-transformer": TEXT, "charlm-lstm": TEXT}
"""The input shape, the number of classes and the number of positions of each bundled recipe's data."""
MICROBATCHES = (1, 2, 4)
"""Each recipe is counted with these numbers of microbatches."""
SMALL_LAUNCH = 1024
"""A launch with fewer work-items leaves most of a GPU idle."""


async def run(settings: Settings, reporter: Reporter) -> None:
    """Count a step of each recipe. A CPU device poses as a GPU, which gives the same counts."""
    info = select_device(settings.device)
    if info.type == "numpy":
        raise NotReady("launches needs an OpenCL device")
    with closing(OpenCLEngine(replace(info, type="gpu"))) as engine:
        for name in [*RECIPES][: 1 if settings.quick else None]:
            recipe = tomllib.loads(bundled_recipe_text(name))
            model = Model(ModelConfig.model_validate(recipe["model"]), *RECIPES[name])
            train = recipe["train"]
            for count in MICROBATCHES:
                case = Case(f"{name}/{count}", "MB")
                if reporter.selects(case):
                    spans = Span(0, train["batch_size"]).split(count)
                    ours = count_step(engine, model, spans, Span(0, count))
                    reporter.add(_row(case, ours, count_step(engine, model, spans, None)))


SUITE = Suite(
    "launches",
    "bytes that a step downloads from a GPU, vs. adding its microbatches on the host",
    (
        "one worker computes all microbatches; a case is named recipe/microbatches",
        f"up: MB uploaded; small: % of the launches that have fewer than {SMALL_LAUNCH:,} work-items",
    ),
    run,
)


def count_step(
    engine: OpenCLEngine, model: Model, spans: tuple[Span, ...], subtree: Span | None
) -> Counter[str]:
    """Compute a step with the microbatches ``spans`` twice, and return the second one's counts."""
    learner = Learner(engine, model, max(map(len, spans)))
    x, y = minibatches(model, spans[-1].stop)[0]
    weights = model.initial_weights(1)
    out = aligned(model.size)
    for _ in range(2):  # the first step also uploads constants
        with _counting() as counts:
            for index, span in enumerate(spans):
                part = slice(span.start, span.stop)
                accumulation = Accumulation.of(MicrobatchInfo(microbatch=index, subtree=subtree))
                given = None if index else weights
                learner.gradient(given, x[part], y[part], out, accumulation=accumulation)
    return counts


@contextmanager
def _counting() -> Iterator[Counter[str]]:
    """Count the replayed launches, which are all that a step has, and the copied bytes."""
    counts = Counter[str]()
    replay = RecordedLaunches.__call__
    copy_in = DeviceContext.copy_in
    copy_out = DeviceContext.copy_out

    def replaying(recorded: RecordedLaunches) -> None:
        counts["launches"] += len(recorded.launches)
        counts["small"] += sum(math.prod(one.grid) < SMALL_LAUNCH for one in recorded.launches)
        replay(recorded)

    def uploading(*arguments: Any) -> None:
        counts["up"] += arguments[-1].nbytes
        copy_in(*arguments)

    def downloading(*arguments: Any) -> None:
        counts["down"] += arguments[-1].nbytes
        copy_out(*arguments)

    with (
        mock.patch.object(RecordedLaunches, "__call__", replaying),
        mock.patch.multiple(DeviceContext, copy_in=uploading, copy_out=downloading),
    ):
        yield counts


def _row(case: Case, ours: Counter[str], on_host: Counter[str]) -> Row:
    extra = {
        "up": ours["up"] / 1e6,
        "launches": ours["launches"],
        "small": 100 * ours["small"] / ours["launches"],
    }
    down = ours["down"] / 1e6
    other = on_host["down"] / 1e6
    return Row(
        SUITE.name, case.name, down, other, "host", case.unit, other / down, (other / down,), extra
    )
