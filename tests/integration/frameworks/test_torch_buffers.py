"""A declared counter ends as in one process, an undeclared one is named, and a cache is left alone."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import paramserver.torch
from nodes.frameworks.state import export_model
from paramserver.errors import UserError
from tests.harness.previews import FollowingGroup, RecordingGroup
from tests.harness.script_threads import Threads
from tests.harness.scripts import SavingGroup, new_script, script_with

BATCHES = list(torch.randn(8, 8, 4, generator=torch.Generator().manual_seed(0)))


class Layer(nn.Linear):
    """Calls ``update`` with itself and its input in each forward pass."""

    def __init__(self, update: Any, counters: Sequence[str] = ("load", "lazy")) -> None:
        super().__init__(4, 1)
        self.update = update
        self.step = 0
        self.length = 0
        self.register_buffer("load", torch.zeros(4), persistent=False)
        self.register_buffer("alias", self.load, persistent=False)
        self.register_buffer("lazy", None, persistent=False)
        self.register_buffer("positions", torch.arange(4).expand(2, -1), persistent=False)
        for name in counters:
            paramserver.torch.counter(self, name)

    def forward(self, x: Any) -> Any:
        self.update(self, x)
        return super().forward(x)


def counts(x: Any) -> Any:
    return x.argmax(1).bincount(minlength=4)


COUNTERS = {
    "in place": lambda m, x: m.load.add_(counts(x)),
    "through data": lambda m, x: m.load.data.add_(counts(x)),
    "replaced": lambda m, x: setattr(m, "load", m.load + counts(x)),
    "equal in all microbatches": lambda m, x: m.load.add_(len(x)),
    "fractions": lambda m, x: m.load.add_(x.softmax(1).sum(0)),
    "after a warm-up": lambda m, x: m.step >= 5 and m.load.add_(counts(x)),
    "created lazily": lambda m, x: setattr(
        m, "lazy", counts(x) + (0 if m.lazy is None else m.lazy)
    ),
}


def train(model: Layer, microbatches: int = 2) -> Any:
    run = paramserver.torch.prepare(model, microbatches=microbatches)
    for batch in run.steps(BATCHES):
        model.step = run.step
        for x in batch:
            run.backward(model(x).mean())
    return run


@pytest.mark.parametrize(
    ("name", "microbatches"), [("in place", 1), *((name, 2) for name in COUNTERS)]
)
def test_a_counter_is_right_through_probes_a_resume_and_joins(
    name: str, microbatches: int, tmp_path: Path
) -> None:
    def script(_: str = "") -> Any:
        model = Layer(COUNTERS[name])
        train(model, microbatches)
        return model.load, model.lazy, model.weight.grad

    plain = Layer(COUNTERS[name])
    for plain.step, x in enumerate(BATCHES):
        plain(x).mean().backward()
    group = SavingGroup(tmp_path)
    with new_script(group):
        found = [script()]
    with new_script(SavingGroup(start=group.saved[6])):
        found.append(script())
    workers = Threads(tmp_path, b=("prepare", 1), c=("step", 3)).run(script)
    found += [worker.result() for worker in workers.values()]
    torch.testing.assert_close(found[0], (plain.load, plain.lazy, plain.weight.grad))
    torch.testing.assert_close(found, [found[0]] * 5, rtol=0, atol=0)
    export_model(group.saved[-1], tmp_path / "model")
    assert set(load_file(tmp_path / "model")) == {"weight", "bias"}


def test_a_cache_is_built_once_and_costs_no_pass(caplog: pytest.LogCaptureFixture) -> None:
    def rebuild(model: Layer, _: Any) -> None:
        calls.append(model.step)
        if model.length < 128 * model.step:
            model.length = 128 * model.step
            built.append(model.step)
            with torch.inference_mode(model.step == 3):  # as in a validation
                model.lazy = torch.full((model.length, model.length), -torch.inf).triu(1)
            model.load.fill_(1)
        assert not model.length or (len(model.lazy) == model.length and model.load.all())

    calls: list[int] = []
    built: list[int] = []
    with new_script():
        train(Layer(rebuild, counters=()))
    assert built == list(range(1, 8))
    assert [calls.count(step) for step in (3, 5, 6, 7)] == [2] * 4  # the steps without checks
    assert caplog.text.count("the buffer Layer.lazy") == 1


DECLARATION = r'counter\(module, "load"\) for each Layer'


@pytest.mark.parametrize("name", ["in place", "through data", "equal in all microbatches"])
@pytest.mark.parametrize("persistent", [False, True])
def test_an_undeclared_counter_is_refused(name: str, persistent: bool) -> None:
    model = Layer(COUNTERS[name], counters=())
    model.register_buffer("load", torch.zeros(4), persistent=persistent)
    with new_script(), pytest.raises(UserError, match=DECLARATION):
        train(model)


def test_a_persistent_scalar_counts_once_it_is_declared() -> None:
    model = Layer(COUNTERS["equal in all microbatches"], counters=())
    model.register_buffer("load", torch.tensor(0))
    with new_script(), pytest.raises(UserError, match=DECLARATION):
        train(model)
    with pytest.raises(UserError, match=r"no buffer 1\.load"):
        paramserver.torch.counter(nn.Sequential(model), "1.load")
    paramserver.torch.counter(nn.Sequential(model), "0.load")
    with new_script():
        train(model)
    assert model.load == 64


def test_a_moving_average_is_refused() -> None:
    with new_script(), pytest.raises(UserError, match=r"Layer\.load"):
        train(Layer(lambda m, x: m.load.lerp_(x.mean(0), 0.001), counters=()))


def test_a_counter_that_misses_examples_is_a_warning(caplog: pytest.LogCaptureFixture) -> None:
    with new_script():
        model = Layer(COUNTERS["in place"])
        train(model).evaluate(BATCHES, model)
    with script_with("train.local_steps=auto"):
        train(Layer(COUNTERS["in place"]))
    for text in ("in run.evaluate(),", "in local steps,"):
        assert caplog.text.count(f"{text} the buffer Layer.load") == 1
    assert "Layer.alias" not in caplog.text


@pytest.mark.parametrize(
    ("update", "warnings"),
    [
        (lambda m, x: m.step >= 5 and m.load.data.add_(counts(x)), 1),
        (lambda m, x: m.load.clamp_(min=x.amax(0)), 1),
        (lambda m, _: m.load.fill_(1), 0),
        (lambda m, _: m.register_buffer("late", torch.ones(2), persistent=False), 0),
    ],
    ids=["after a warm-up", "running maximum", "constant", "registered in the loop"],
)
def test_a_cache_that_changes_after_the_check_is_named_once(
    update: Any, warnings: int, caplog: pytest.LogCaptureFixture
) -> None:
    model = Layer(update, counters=())
    del model.alias
    with new_script():
        train(model)
    assert caplog.text.count("change the buffer Layer.") == warnings


def test_a_newcomer_drops_a_buffer_that_was_cleared_after_its_preview(tmp_path: Path) -> None:
    def script() -> int:
        model = Layer(COUNTERS["created lazily"])
        run = paramserver.torch.prepare(model, microbatches=2)
        for batch in run.steps(BATCHES):
            for x in batch:
                run.backward(model(x).mean())
            if run.step == 4:
                model.lazy = None
        return int(model.lazy.sum())

    recording = RecordingGroup(tmp_path)
    with new_script(recording):
        assert script() == 24
    group = FollowingGroup(recording, 3)
    with group.virtual_time(), new_script(group):
        assert script() == 24
    assert group.admitted == 4
