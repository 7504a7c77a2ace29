"""What a run cannot compute as one process would is refused, with a message that names the cause."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
import torch
from torch import nn
from torch.ao.quantization import FakeQuantize
from torch.nn.functional import cross_entropy, normalize
from torch.utils.data import DataLoader

import paramserver.torch
from paramserver.errors import ParamserverError, UserError
from tests.harness.scripts import new_script
from tests.integration.frameworks.torch_patterns import classify, loader, mlp, train


@pytest.fixture(autouse=True)
def script() -> Iterator[None]:
    torch.manual_seed(0)
    with new_script():
        yield


def prepare(*objects: Any) -> Any:
    return paramserver.torch.prepare(*objects, microbatches=2)


class Queue(nn.Linear):
    """Keeps its recent outputs in a ring, as MoCo does."""

    def __init__(self) -> None:
        super().__init__(6, 4)
        self.register_buffer("ring", torch.zeros(64, 4))
        self.register_buffer("position", torch.tensor(0))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        keys = normalize(super().forward(x))
        self.ring[(self.position + torch.arange(len(x))) % 64] = keys.detach()
        self.position.add_(len(x)).remainder_(64)
        return keys


def test_a_queue_in_a_buffer_is_refused() -> None:
    with pytest.raises(UserError, match=r"buffer Queue.ring .* queues"):
        train(prepare, Queue(), loader())


def test_a_queue_works_with_one_microbatch_as_the_refusal_says() -> None:
    state = train(lambda *all: paramserver.torch.prepare(*all, microbatches=1), Queue(), loader())
    torch.testing.assert_close(state["ring"].norm(dim=1), torch.ones(64))
    assert state["position"] == 82 % 64


def test_quantization_aware_training_is_refused() -> None:
    with pytest.raises(UserError, match="quantization-aware"):
        train(prepare, nn.Sequential(nn.Linear(6, 4), FakeQuantize()), loader())


def test_all_problems_of_the_objects_are_named_together() -> None:
    model = nn.Sequential(
        nn.Embedding(9, 4, max_norm=1), nn.Linear(4, 4).double(), nn.LazyLinear(2)
    )
    with pytest.raises(UserError) as caught:
        prepare(model)
    for cause in (
        "Sequential.0 has max_norm",
        "1.weight is torch.float64",
        "2.weight has no values",
    ):
        assert cause in str(caught.value)


MISTAKES = {
    "leave the backward pass to": lambda run, optimizer, loss: loss.backward(),
    r"optimizer.step\(\) after": lambda run, optimizer, loss: optimizer.step(),
    "0.weight was written to": lambda run, optimizer, loss: nn.init.zeros_(
        optimizer.param_groups[0]["params"][0]
    ),
    "one element": lambda run, optimizer, loss: run.backward(loss.expand(2)),
    "at least 0": lambda run, optimizer, loss: run.backward(loss, weight=-1),
    r"run.evaluate\(\) cannot begin": lambda run, optimizer, loss: run.evaluate([1], str),
}


@pytest.mark.parametrize("message", MISTAKES)
def test_a_mistake_in_the_loop_over_microbatches_is_refused(message: str) -> None:
    model = mlp()
    optimizer = torch.optim.SGD(model.parameters())
    run = prepare(model, optimizer)
    with pytest.raises(UserError, match=message):  # noqa: PT012
        for batch in run.steps(loader()):
            for microbatch in batch:
                MISTAKES[message](run, optimizer, classify(model, microbatch))


def test_a_break_from_the_microbatches_is_refused() -> None:
    run = prepare(model := mlp())
    with pytest.raises(UserError, match="`break`"):  # noqa: PT012
        for batch in run.steps(loader()):
            for microbatch in batch:
                run.backward(classify(model, microbatch))
                break


def test_an_optimizer_of_unregistered_parameters_is_refused() -> None:
    run = prepare(model := mlp())
    head = nn.Linear(4, 4)
    optimizer = torch.optim.Adam(head.parameters())
    for batch in run.steps([next(iter(loader()))]):
        for microbatch in batch:
            run.backward(classify(nn.Sequential(model, head), microbatch))
        with pytest.raises(UserError, match=r"Adam .* prepare\(\)"):
            optimizer.step()


def test_an_unregistered_tensor_that_is_trained_by_hand_is_refused() -> None:
    run = prepare(model := mlp())
    scale = torch.ones(4, requires_grad=True)
    with pytest.raises(UserError, match=r"shape \[4\] .* prepare\(\)"):  # noqa: PT012
        for batch in run.steps(loader()):
            for x, y in batch:
                run.backward(cross_entropy(model(x) * scale, y))
            scale.data -= scale.grad


def test_divergence_names_a_parameter() -> None:
    data = DataLoader(torch.cat([torch.ones(4, 6), torch.full((12, 6), torch.nan)]), 4)
    with pytest.raises(ParamserverError, match=r"diverged: Sequential.0.weight"):
        train(prepare, mlp(), data, loss=lambda model, x: model(x).mean())


def test_microbatches_have_their_own_random_numbers() -> None:
    run = prepare(model := mlp())
    drawn = []
    for batch in run.steps([torch.ones(4, 6)] * 3):
        for x in batch:
            run.output(torch.rand(()).item())
            run.backward(model(x).mean())
        drawn += batch.outputs
        drawn.append(torch.rand(()).item())
    assert len(set(drawn)) == 9
