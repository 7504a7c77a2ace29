"""A script must not read what only one worker's microbatches have computed."""

import runpy
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from paramserver.errors import UserError
from tests.harness.numpy_scripts.adapter import Model, NumpyRun
from tests.harness.scripts import SavingGroup, new_script

SCRIPT = """import itertools, time, types
import numpy as np

def count(meter, x):
    meter.total += len(x)

def train():
    total, seen, sums, meter = 0, [], dict(loss=0), types.SimpleNamespace(total=0)
    hidden, rng, numbers = 0, np.random.default_rng(0), itertools.count()
    run = prepare()
    for batch in run.steps([np.ones((4, 1))] * 2):
        {before}
        for x in batch:
            loss = x.mean()
            run.backward(loss, x[0])
            {inside}
        {after}
    return seen

result = train()
"""


def execute(directory: Path, inside="pass", after="pass", before="pass", group=None) -> Any:
    path = directory / "train.py"
    path.write_text(SCRIPT.format(inside=inside, after=after, before=before))
    with new_script(group):
        names = {"prepare": lambda: NumpyRun(Model(1), microbatches=2)}
        return runpy.run_path(str(path), names)["result"]


@pytest.mark.parametrize(
    ("name", "lines"),
    [
        ("loss", {"after": "print(loss.item())"}),
        ("loss", {"after": "loss = loss / 2"}),
        ("x", {"after": "total += batch.loss * len(x)"}),
        ("loss", {"after": "print([loss * i for i in range(2)])"}),
        ("total", {"inside": "total += loss.item()"}),
        ("total", {"inside": "total = total + 1"}),
        ("seen", {"inside": "seen.append(x)"}),
        (r"sums\[loss\]", {"inside": "sums['loss'] = loss", "after": "print(sums)"}),
        ("meter.total", {"inside": "count(meter, x)"}),
        ("hidden", {"inside": "hidden = hidden + x.mean()"}),
        ("hidden", {"inside": "hidden = x", "before": "print(hidden)"}),
        ("fake", {"inside": "fake = 2 * x", "after": "for x in batch: print(fake)"}),
        ("numbers", {"inside": "next(numbers)"}),
    ],
)
def test_what_has_seen_only_some_microbatches_is_refused(
    tmp_path: Path, name: str, lines: dict[str, str]
) -> None:
    with pytest.raises(UserError, match=rf"train.py:\d+ reads `{name}`.*batch.loss"):
        execute(tmp_path, **lines)


@pytest.mark.parametrize(
    "lines",
    [
        {"after": "loss = batch.loss; print(loss)"},
        {"after": "[loss for loss in seen]"},
        {"after": "for x in batch: run.backward(0, x[0])"},
        {"inside": "x /= 2; loss += 1; terms = []; terms.append(loss)"},
        {"inside": "total += time.time() - 1", "after": "print(total)"},
        {"inside": "if total: hidden = hidden.to(x.device)"},
        {"inside": "seen.append(x)  # per worker"},
    ],
)
def test_the_steps_own_values_are_accepted(tmp_path: Path, lines: dict[str, str]) -> None:
    execute(tmp_path, **lines)


def test_a_private_generator_draws_by_the_microbatch_and_is_left_alone(tmp_path: Path) -> None:
    inside, after = "run.output(rng.random())", "seen += [*batch.outputs, rng.random()]"
    seen = execute(tmp_path, inside, after)
    assert len(set(seen)) == 6
    assert seen[2::3] == np.random.default_rng(0).random(2).tolist()


def test_a_value_of_the_main_worker_alone_is_refused_in_a_microbatch(tmp_path: Path) -> None:
    with pytest.raises(UserError, match="`total`, which only the main worker"):
        execute(tmp_path, "print(total)", "if run.is_main: total = 1")


def test_a_worker_refuses_to_start_an_iterator_over(tmp_path: Path) -> None:
    execute(tmp_path, before="next(numbers)", group=(group := SavingGroup(tmp_path)))
    with pytest.raises(UserError, match=r"`numbers` of line 12 would start over"):
        execute(tmp_path, before="next(numbers)", group=SavingGroup(start=group.saved[1]))
