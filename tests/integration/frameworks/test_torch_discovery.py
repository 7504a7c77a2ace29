"""Nested models, optimizers and generators are treated as if each had been passed to ``prepare``."""

from __future__ import annotations

import copy
import io
import logging
import threading
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from torch import nn

import paramserver.torch
from nodes.frameworks.state import export_model
from paramserver.errors import UserError
from tests.harness.scripts import SavingGroup, new_script


class Stateful:
    def __init__(self, *parts: Any) -> None:
        self._parts = parts

    def state_dict(self) -> Any:
        return [one.state_dict() for one in self._parts]

    def load_state_dict(self, state: Any) -> None:
        for one, saved in zip(self._parts, state, strict=True):
            one.load_state_dict(saved)


NESTINGS = {
    "dict": lambda body, head, *rest: [{"body": body, "head": head}, *rest],
    "list": lambda *objects: [list(objects)],
    "tuple": lambda *objects: [objects],
    "nest": lambda body, head, *rest: [{"nets": [body, (head,)], "rest": rest}, body],
    "attributes": lambda body, head, *rest: [
        SimpleNamespace(layer=body[0], body=body, inner=SimpleNamespace(heads=[head]), rest=rest)
    ],
    "state_dict": lambda *objects: [Stateful(*objects[:-1]), objects[-1]],
}


def exported(run: Any, directory: Path) -> Any:
    run._script._save(directory / "state")
    export_model(directory / "state", directory / "model")
    return copy.deepcopy(load_file(directory / "model"))


def train(nest: Any, directory: Path, group: SavingGroup) -> Any:
    torch.manual_seed(0)
    body = nn.Sequential(nn.Linear(4, 8), nn.BatchNorm1d(8), nn.Dropout(0.5))
    body[0].bias.requires_grad_(False)
    head = nn.Linear(8, 1)
    optimizer = torch.optim.Adam([*body.parameters(), *head.parameters()])
    scaler = torch.amp.GradScaler("cpu", growth_interval=1)
    generator = torch.Generator()
    batches = list(torch.randn(4, 8, 4))
    with new_script(group):
        run = paramserver.torch.prepare(
            *nest(body, head, optimizer, scaler, generator), microbatches=2
        )
        for batch in run.steps(batches):
            optimizer.zero_grad()
            for x in batch:
                loss = head(body(x + torch.randn(x.shape, generator=generator))).square().mean()
                run.backward(scaler.scale(loss), weight=len(x))
            scaler.step(optimizer)
            scaler.update()
        return batch.loss, run.evaluate(batches, body), exported(run, directory)


@pytest.mark.parametrize("name", NESTINGS)
def test_nested_objects_are_trained_evaluated_resumed_and_exported(
    name: str, tmp_path: Path
) -> None:
    expected = train(lambda *objects: objects, tmp_path, SavingGroup())
    assert expected[2]["Sequential.1.num_batches_tracked"] == 8
    group = SavingGroup(tmp_path)
    torch.testing.assert_close(train(NESTINGS[name], tmp_path, group), expected, rtol=0, atol=0)
    resumed = train(NESTINGS[name], tmp_path, SavingGroup(start=group.saved[2]))
    torch.testing.assert_close(resumed, expected, rtol=0, atol=0)


def test_an_untrained_model_in_an_attribute_is_evaluated_but_not_exported(tmp_path: Path) -> None:
    model = nn.Linear(1, 1)
    trainer = SimpleNamespace(average=copy.deepcopy(model), model=model)
    trainer.itself = trainer
    with new_script():
        run = paramserver.torch.prepare(torch.optim.SGD(model.parameters()), trainer)
        assert run.evaluate([torch.zeros(1)], lambda _: trainer.average.training) == [False]
        assert trainer.average.training
        assert set(exported(run, tmp_path)) == {"weight", "bias"}


def test_the_gradients_of_tensors_in_a_container_are_added_up() -> None:
    weights = {"w": torch.ones((), requires_grad=True)}
    with new_script():
        run = paramserver.torch.prepare(weights, microbatches=2)
        for batch in run.steps([torch.arange(8.0)]):
            for x in batch:
                run.backward((weights["w"] * x).mean())
    assert weights["w"].grad == 3.5


def test_attributes_that_cannot_be_saved_are_named(caplog: pytest.LogCaptureFixture) -> None:
    trainer = SimpleNamespace(
        model=nn.Linear(2, 2),
        device=torch.device("cpu"),
        loaders={"train": torch.utils.data.DataLoader(range(4))},
        file=io.StringIO(),
        logger=logging.getLogger("trainer"),
        simulator=threading.Lock(),
    )
    with new_script():
        paramserver.torch.prepare(trainer)
        paramserver.torch.prepare(trainer)
    assert caplog.text.count("cannot save SimpleNamespace.simulator, which") == 1


def test_a_librarys_object_that_cannot_be_saved_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("nodes.frameworks.state.script.user_packages", set())
    environment = type("TimeLimit", (), {"__module__": "environments"})()
    environment.elapsed = 0
    environment.env = threading.Lock()
    with new_script(), pytest.raises(UserError, match=r"TimeLimit\.env: .*state_dict"):
        paramserver.torch.prepare(nn.Linear(2, 2), environment)
