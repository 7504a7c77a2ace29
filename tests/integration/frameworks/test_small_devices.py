"""A worker that has halved its microbatches trains as the plain framework does on whole batches."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import accelerate
import jax
import lightning
import numpy as np
import pytest
import torch
import transformers
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

import paramserver.accelerate
import paramserver.jax
import paramserver.lightning
import paramserver.torch
import paramserver.transformers
from nodes.frameworks.torch import internals
from tests.harness.scripts import search_for_size

pytestmark = pytest.mark.filterwarnings("ignore")

BATCH_SIZE = 14
TOO_MUCH = 1 << 58
_RANDOM = torch.Generator().manual_seed(0)
DATA = [
    {
        "x": torch.randn(5, 3, generator=_RANDOM),
        "labels": torch.tensor([index % 4] * (1 + index % 5) + [-100] * (4 - index % 5)),
    }
    for index in range(3 * BATCH_SIZE)
]


@pytest.fixture(autouse=True)
def without_compiler(monkeypatch: pytest.MonkeyPatch) -> None:
    """Hide that an earlier test of this process has used ``torch.compile``."""
    monkeypatch.setattr(internals, "uses_compiler", lambda: False)


class Tagger(lightning.LightningModule):
    """Its loss is a mean over unequal numbers of labels. It has memory for ``fits`` examples."""

    def __init__(self, fits: int) -> None:
        super().__init__()
        torch.manual_seed(0)
        self.layer = torch.nn.Linear(3, 4)
        self.fits = fits

    def forward(self, x: Any, labels: Any) -> dict[str, Any]:
        if len(x) > self.fits:
            torch.empty(TOO_MUCH)
        loss = cross_entropy(self.layer(x).flatten(0, 1), labels.flatten())
        return {"loss": loss, "loss_weight": labels.ne(-100).sum()}

    def training_step(self, batch: Any) -> Any:
        return self(**batch)

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), 0.5)


def plain(model: Tagger, _: Path) -> None:
    optimizer = model.configure_optimizers()
    for batch in DataLoader(DATA, BATCH_SIZE):
        optimizer.zero_grad()
        model(**batch)["loss"].backward()
        optimizer.step()


def take_steps(run: Any, model: Any, optimizer: Any) -> None:
    for batch in run.steps(DataLoader(DATA, BATCH_SIZE)):
        optimizer.zero_grad()
        for microbatch in batch:
            output = model(**microbatch)
            run.backward(output["loss"], weight=output["loss_weight"])
        optimizer.step()


def with_torch(model: Tagger, _: Path) -> None:
    optimizer = model.configure_optimizers()
    take_steps(paramserver.torch.prepare(model, optimizer), model, optimizer)


def with_accelerate(model: Tagger, _: Path, **options: Any) -> None:
    accelerator = paramserver.accelerate.Accelerator(**options)
    take_steps(accelerator, *accelerator.prepare(model, model.configure_optimizers()))


def with_lightning(model: Tagger, _: Path) -> None:
    strategy = paramserver.lightning.Strategy()
    trainer = lightning.Trainer(strategy=strategy, max_epochs=1, barebones=True)
    trainer.fit(model, DataLoader(DATA, BATCH_SIZE))


def with_transformers(model: Tagger, directory: Path) -> None:
    class InOrder(transformers.Trainer):
        def _get_train_sampler(self, *_: Any) -> Any:
            return torch.utils.data.SequentialSampler(DATA)

    arguments = transformers.TrainingArguments(
        str(directory),
        per_device_train_batch_size=BATCH_SIZE,
        num_train_epochs=1,
        optim="sgd",
        learning_rate=0.5,
        lr_scheduler_type="constant",
        max_grad_norm=0,
        save_strategy="no",
    )
    trainer = InOrder(model, arguments, train_dataset=DATA)
    paramserver.transformers.prepare(trainer)
    trainer.train()


def weights_of(train: Callable[..., None], fits: int, directory: Path, **options: Any) -> Any:
    model = Tagger(fits)
    try:
        train(model, directory, **options)
    finally:
        accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    return model.state_dict()


@pytest.mark.parametrize("train", [with_torch, with_accelerate, with_lightning, with_transformers])
def test_weights_are_those_of_plain_pytorch(train: Callable[..., None], tmp_path: Path) -> None:
    weights, messages = search_for_size(lambda: weights_of(train, 5, tmp_path))
    assert len(messages) == 2
    assert "max_microbatch_size=4 " in messages[-1]
    torch.testing.assert_close(weights, weights_of(plain, BATCH_SIZE, tmp_path))


def test_named_setting_skips_the_search_with_accelerate(tmp_path: Path) -> None:
    _, messages = search_for_size(
        lambda: weights_of(with_accelerate, 5, tmp_path, max_microbatch_size=4)
    )
    assert not messages


def test_batch_norm_is_halved_with_a_warning(tmp_path: Path) -> None:
    model = Tagger(5)
    model.layer = torch.nn.Sequential(torch.nn.BatchNorm1d(5), model.layer)
    _, messages = search_for_size(lambda: with_torch(model, tmp_path))
    assert "warning: BatchNorm sees only 4 examples" in messages[-1]


@pytest.mark.parametrize(("is_compiled", "size"), [(False, 4), (True, 16)])
def test_uncompiled_probe_does_not_halve_compiled_microbatches(
    is_compiled: bool, size: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(internals, "uses_compiler", lambda: is_compiled)

    def script() -> int:
        weight = torch.ones((), requires_grad=True)
        run = paramserver.torch.prepare(weight)
        for batch in run.steps([torch.arange(16.0)]):
            for x in batch:
                if len(x) > 5 and (run._context.microbatch.is_probe or not is_compiled):
                    raise MemoryError
                run.backward(weight * x.mean())
        return len(x)

    found, messages = search_for_size(script)
    assert (found, len(messages)) == (size, 2)


def test_gradient_is_that_of_plain_jax() -> None:
    data = np.arange(BATCH_SIZE, dtype=np.float32)
    compute = jax.value_and_grad(lambda weight, x: ((weight - x) ** 2).mean())

    def script() -> Any:
        run = paramserver.jax.prepare(params=jax.numpy.ones(()))
        for batch in run.steps([data]):
            for x in batch:
                if len(x) > 5:
                    jax.numpy.ones(1 << 46).block_until_ready()
                run.accumulate(*compute(run.state.params, x))
            gradient = run.grads
        return gradient

    gradient, messages = search_for_size(script)
    assert len(messages) == 2
    np.testing.assert_allclose(gradient, compute(1.0, data)[1], rtol=1e-6)
