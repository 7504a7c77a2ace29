"""The ways in which people write PyTorch loops, each as a function that returns what it has trained.

A pattern takes ``prepare``, which is either the product's or the oracle `PlainRun`. As a script, this
file runs the named patterns as consecutive phases, and each worker saves its own results.
"""

from __future__ import annotations

import copy
import os
import random
import sys
import time
from collections.abc import Callable, Iterator
from functools import partial
from itertools import chain, repeat
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits as bce
from torch.nn.functional import cross_entropy, mse_loss
from torch.optim import SGD, Adam, lr_scheduler, swa_utils
from torch.utils.checkpoint import checkpoint
from torch.utils.data import (
    DataLoader,
    Dataset,
    IterableDataset,
    Subset,
    TensorDataset,
    WeightedRandomSampler,
)

import paramserver.torch
from tests.harness.gate import gate
from tests.integration.frameworks import torch_models as models

Pattern = Callable[[Any], Any]

PATTERNS: dict[str, Pattern] = {}
"""The patterns whose result must be that of plain PyTorch."""
TOLERANCES = {"bfloat16_parameters": 0.03, "autocast": 0.01}
"""Half-precision results are rounded per microbatch, so they are further from the whole batch's."""


def pattern(function: Pattern) -> Pattern:
    PATTERNS[function.__name__] = function
    return function


def execute(name: str, prepare: Any) -> Any:
    """Run a pattern from fixed seeds, with four microbatches unless it asks for another number."""
    if name not in SET_UP:
        torch.manual_seed(0)
    return (PATTERNS | SET_UP | OTHERS)[name](partial(prepare, microbatches=4))


def mlp() -> nn.Sequential:
    return nn.Sequential(nn.Linear(6, 9), nn.Tanh(), nn.Linear(9, 4))


def loader(**options: Any) -> DataLoader:
    """Return a loader of three batches, which do not divide evenly into microbatches."""
    return models.labeled(6, examples=41, batch_size=15, **options)


def scalar() -> tuple[nn.ParameterDict, SGD]:
    model = nn.ParameterDict({"w": torch.zeros(())})
    return model, SGD(model.parameters(), 0.1)


def classify(model: Any, batch: Any) -> torch.Tensor:
    return cross_entropy(model(batch[0]), batch[1])


def fit(
    run: Any,
    model: Any,
    optimizer: Any,
    data: Any,
    epochs: int = 2,
    loss: Any = classify,
    weight: Any = None,
) -> Any:
    """Run the most ordinary loop, and return the model's state. ``weight`` takes the labels."""
    for _ in run.epochs(epochs):
        for batch in run.steps(data):
            optimizer.zero_grad()
            for microbatch in batch:
                run.backward(loss(model, microbatch), weight=weight and weight(microbatch[1]))
            optimizer.step()
    return model.state_dict()


def train(prepare: Any, model: Any, data: Any, rate: float = 0.1, **options: Any) -> Any:
    optimizer = SGD(model.parameters(), rate, momentum=0.5)
    return fit(prepare(model, optimizer), model, optimizer, data, **options)


# Optimizers, rates and gradients


@pattern
def adadelta_with_a_rate_per_epoch(prepare: Any) -> Any:
    model = mlp()
    data = loader()
    optimizer = torch.optim.Adadelta(model.parameters())
    scheduler = lr_scheduler.StepLR(optimizer, 1, 0.7)
    run = prepare(model, optimizer, scheduler)
    for _ in run.epochs(range(1, 4)):
        for batch in run.steps(data):
            optimizer.zero_grad()
            for x, y in batch:
                run.backward(cross_entropy(model(x), y))
            optimizer.step()
        scheduler.step()
    return model.state_dict(), scheduler.get_last_lr()


@pattern
def several_optimizers_and_a_rate_by_hand(prepare: Any) -> Any:
    model = mlp()
    data = loader()
    temperature = torch.ones((), requires_grad=True)
    first = torch.optim.RMSprop(model[0].parameters())
    second = torch.optim.NAdam([*model[2].parameters(), temperature])
    run = prepare(model, first, second)
    for _ in run.epochs(2):
        for batch in run.steps(data):
            first.param_groups[0]["lr"] = 0.01 / (1 + run.step)
            for x, y in batch:
                run.backward(cross_entropy(model(x) / temperature, y))
            for optimizer in (first, second):
                optimizer.step()
                optimizer.zero_grad(set_to_none=False)
    return model.state_dict(), temperature.detach()


@pattern
def plateau_and_early_stopping(prepare: Any) -> Any:
    model = mlp()
    data = loader()
    noise = loader(shuffle=False)
    optimizer = SGD(model.parameters(), 0.5)
    scheduler = lr_scheduler.ReduceLROnPlateau(optimizer, patience=0, threshold=0.5)
    run = prepare(model, optimizer, scheduler)
    for epoch in run.epochs(20):  # noqa: B007
        for batch in run.steps(data):
            optimizer.zero_grad()
            for x, y in batch:
                run.backward(cross_entropy(model(x), y))
            optimizer.step()
        with torch.no_grad():
            scheduler.step(sum(classify(model, batch).item() for batch in noise))
        if optimizer.param_groups[0]["lr"] < 0.01:
            break
    assert epoch == 2
    return model.state_dict()


@pattern
def clipping_and_metrics(prepare: Any) -> Any:
    model = mlp()
    data = loader()
    optimizer = SGD(model.parameters(), 0.5)
    run = prepare(model, optimizer)
    run.state.history = []
    for batch in run.steps(data):
        optimizer.zero_grad()
        for x, y in batch:
            run.backward(cross_entropy(logits := model(x), y))
            run.log(accuracy=(logits.argmax(1) == y).float().mean())
        bias = model[2].bias.grad.clone()
        norm = nn.utils.clip_grad_norm_(model.parameters(), 0.1)
        nn.utils.clip_grad_value_(model.parameters(), 0.02)
        optimizer.step()
        run.state.history.append([bias, norm, batch.loss, dict(batch.metrics), batch.size])
    return model.state_dict(), run.state.history


@pattern
def accumulation_over_steps(prepare: Any) -> Any:
    model = mlp()
    data = loader()
    optimizer = SGD(model.parameters(), 0.5)
    run = prepare(model, optimizer)
    for _ in run.epochs(2):
        for batch in run.steps(data):
            for x, y in batch:
                run.backward(cross_entropy(model(x), y) / 2)
            if run.step % 2:
                optimizer.step()
                optimizer.zero_grad()
    return model.state_dict()


@pattern
def overflow_in_one_microbatch(prepare: Any) -> Any:
    model = mlp()
    x = torch.randn(48, 6)
    y = torch.randint(4, (48,))
    factors = torch.ones(48).index_fill(0, torch.tensor([13, 31]), 1e37)
    optimizer = SGD(model.parameters(), 0.1)
    scaler = torch.amp.GradScaler("cpu", growth_interval=2)
    run = prepare(model, optimizer, scaler, scales := [])
    for batch in run.steps(DataLoader(TensorDataset(x, y, factors), 8)):
        optimizer.zero_grad()
        for x, y, factor in batch:
            loss = (cross_entropy(model(x), y, reduction="none") * factor).mean()
            run.backward(scaler.scale(loss))
        scaler.unscale_(optimizer)
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        scaler.step(optimizer)
        scaler.update()
        scales.append(scaler.get_scale() / 2**14)
    assert scales == [4, 2, 2, 1, 1, 2]
    return model.state_dict()


@pattern
def a_script_skips_its_own_nan(prepare: Any) -> Any:
    model, optimizer = scalar()
    x = torch.ones(32).index_fill(0, torch.tensor(9), torch.nan)
    run = prepare(model, optimizer)
    for batch in run.steps(DataLoader(x, 8)):
        optimizer.zero_grad()
        for x in batch:
            run.backward(-(model["w"] * x).mean())
        if model["w"].grad.isfinite():
            optimizer.step()
    return model.state_dict()


@pattern
def unused_parameters_have_no_gradient(prepare: Any) -> Any:
    """Weight decay would move an expert that had a gradient of zeros."""
    experts = nn.ModuleList(nn.Linear(1, 1) for _ in range(4))
    experts[0].bias.requires_grad_(False)
    optimizer = torch.optim.AdamW(experts.parameters(), 0.1, weight_decay=0.5)
    run = prepare(experts, optimizer, used := [])
    for batch in run.steps(DataLoader(torch.tensor([0, 0, 0, 1, 2, 0, 0, 0, 1, 1, 1, 1]), 4)):
        optimizer.zero_grad()
        for routes in batch:
            run.backward(torch.cat([experts[route](torch.ones(1)) for route in routes]).mean())
        used.append([parameter.grad is not None for parameter in experts.parameters()])
        optimizer.step()
    return experts.state_dict(), used


@pattern
def sparse_gradients(prepare: Any) -> Any:
    model = nn.Embedding(30, 3, sparse=True)
    optimizer = torch.optim.SparseAdam(model.parameters(), 0.1)
    data = DataLoader(torch.randint(30, (24,)), 8)
    run = prepare(model, optimizer)
    return fit(run, model, optimizer, data, loss=lambda model, ids: model(ids).square().mean())


# The model's state


@pattern
def moving_averages(prepare: Any) -> Any:
    model = mlp()
    data = loader()
    average = swa_utils.AveragedModel(model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.7))
    teacher = copy.deepcopy(model).requires_grad_(False)
    optimizer = SGD(model.parameters(), 0.5)
    run = prepare(model, optimizer, average, teacher)
    for _ in run.epochs(2):
        for batch in run.steps(data):
            optimizer.zero_grad()
            for x, y in batch:
                run.backward(cross_entropy(model(x), y) + mse_loss(model(x), teacher(x)))
            optimizer.step()
            average.update_parameters(model)
            for old, new in zip(teacher.parameters(), model.parameters(), strict=True):
                old.lerp_(new.detach(), 0.3)
    return model.state_dict(), average.state_dict(), teacher.state_dict()


@pattern
def average_created_in_the_loop(prepare: Any) -> Any:
    model, optimizer = scalar()
    average = {}
    run = prepare(model, optimizer, average)
    for batch in run.steps(DataLoader(torch.ones(96), 8)):
        optimizer.zero_grad()
        for x in batch:
            run.backward(-(model["w"] * x).mean())
        optimizer.step()
        if run.step >= 5:
            for name, parameter in model.named_parameters():
                average.setdefault(name, parameter.detach().clone()).lerp_(parameter.detach(), 0.2)
    return average


@pattern
def late_clamp(prepare: Any) -> Any:
    model, optimizer = scalar()
    run = prepare(model, optimizer)
    for _ in run.epochs(3):
        for batch in run.steps(DataLoader(torch.ones(28), 4)):
            optimizer.zero_grad()
            for x in batch:
                run.backward(-(model["w"] * x).mean())
            optimizer.step()
            model["w"].data.clamp_(max=1.5)
    assert model["w"] == 1.5
    return model.state_dict()


@pattern
def running_statistics(prepare: Any) -> Any:
    """One layer is called twice, one has no momentum, one is frozen, and one counts no batches."""
    twice = nn.BatchNorm1d(2, momentum=0.3)
    frozen = nn.BatchNorm1d(2).eval()
    model = nn.Sequential(
        *(twice, nn.Tanh(), twice, nn.Tanh(), nn.BatchNorm1d(2, momentum=None), frozen),
        *(
            nn.Tanh(),
            nn.InstanceNorm1d(2, track_running_stats=True),
            nn.Flatten(),
            nn.Linear(10, 4),
        ),
    )
    return train(prepare, model, models.labeled(2, 5, examples=41, batch_size=15))


@pattern
def batchnorm_with_a_last_batch_of_three(prepare: Any) -> Any:
    model = nn.Sequential(nn.Linear(6, 4, bias=False), nn.BatchNorm1d(4), nn.Linear(4, 4))
    return train(prepare, model, models.labeled(6, examples=67), rate=0.01)


@pattern
def spectral_normalization(prepare: Any) -> Any:
    model = mlp()
    nn.utils.parametrizations.spectral_norm(model[0])
    nn.utils.spectral_norm(model[2])
    return train(prepare, model, loader())


@pattern
def convolutions_in_channels_last(prepare: Any) -> Any:
    problem = models.cnn()
    problem.model.to(memory_format=torch.channels_last)
    problem.epochs = 1
    return models.train_elastic(problem, prepare), problem.model.state_dict()


@pattern
def tied_weights_and_padded_tokens(prepare: Any) -> Any:
    problem = models.transformer()
    problem.epochs = 1
    return models.train_elastic(problem, prepare), problem.model.state_dict()


@pattern
def bfloat16_parameters(prepare: Any) -> Any:
    def loss(model: Any, batch: Any) -> torch.Tensor:
        return cross_entropy(model(batch[0].bfloat16()).float(), batch[1])

    return train(prepare, mlp().bfloat16(), loader(), loss=loss)


@pattern
def autocast(prepare: Any) -> Any:
    return train(prepare, mlp(), loader(), loss=torch.autocast("cpu")(classify))


@pattern
def checkpointed_segments_share_a_layer(prepare: Any) -> Any:
    def loss(model: Any, batch: Any) -> torch.Tensor:
        x = model[0](batch[0])
        for reentrant in (True, True, False):
            x = checkpoint(model[1], x.tanh(), use_reentrant=reentrant)
        return cross_entropy(x, batch[1])

    return train(prepare, nn.Sequential(nn.Linear(6, 4), nn.Linear(4, 4)), loader(), loss=loss)


# Losses


@pattern
def several_losses_and_a_gradient_penalty(prepare: Any) -> Any:
    model = mlp()
    data = loader()
    optimizer = SGD(model.parameters(), 0.1)
    run = prepare(model, optimizer, losses := [])
    for _ in run.epochs(2):
        for batch in run.steps(data):
            optimizer.zero_grad()
            for x, y in batch:
                logits = model(x.requires_grad_())
                run.backward(cross_entropy(logits, y), retain_graph=True)
                if run.step >= 2:  # so a step has more losses than all earlier ones
                    (slope,) = torch.autograd.grad(logits.sum(), x, create_graph=True)
                    run.backward(slope.square().mean())
            optimizer.step()
            losses.append(batch.loss)
    return model.state_dict(), losses


@pattern
def gan(prepare: Any) -> Any:
    """The noise is part of the batch, so that the oracle has the same."""
    generator = nn.Sequential(nn.Linear(3, 5, bias=False), nn.BatchNorm1d(5), nn.Linear(5, 2))
    critic = nn.Sequential(nn.Linear(2, 5), nn.Tanh(), nn.Linear(5, 1))
    for_generator, for_critic = (Adam(one.parameters(), 0.01) for one in (generator, critic))
    run = prepare(generator, critic, for_generator, for_critic, losses := [])
    for _ in run.steps(6):
        batch = run.split((torch.randn(24, 2) + 2, torch.randn(24, 3)))
        critic.zero_grad()
        for real, noise in batch:
            run.backward(bce(critic(real), torch.ones(len(real), 1)))
            run.backward(bce(critic(generator(noise).detach()), torch.zeros(len(real), 1)))
        for_critic.step()
        losses.append(batch.loss)
        generator.zero_grad()
        for _, noise in batch:
            run.backward(bce(critic(generator(noise)), torch.ones(len(noise), 1)))
        for_generator.step()
        losses.append(batch.loss)
    return generator.state_dict(), critic.state_dict(), losses


@pattern
def microbatches_without_targets(prepare: Any) -> Any:
    labels = torch.randint(4, (64,))
    labels[13:26] = -100
    data = DataLoader(TensorDataset(torch.randn(64, 6), labels), 16)
    return train(prepare, mlp(), data, weight=lambda y: (y != -100).sum())


@pattern
def class_weights_and_label_smoothing(prepare: Any) -> Any:
    criterion = nn.CrossEntropyLoss(torch.tensor([0.1, 1, 3, 9]), label_smoothing=0.1)
    return train(
        prepare,
        mlp(),
        loader(),
        loss=lambda model, xy: criterion(model(xy[0]), xy[1]),
        weight=lambda y: criterion.weight[y].sum(),
    )


def errors(model: Any, batch: Any) -> torch.Tensor:
    return cross_entropy(model(batch[0]), batch[1], reduction="none")


@pattern
def means_over_some_targets(prepare: Any) -> Any:
    def penalized(model: Any, batch: Any) -> torch.Tensor:
        penalty = sum(parameter.square().sum() for parameter in model.parameters())
        return cross_entropy(model(batch[0]), batch[1], ignore_index=0) + 0.01 * penalty

    losses = (
        penalized,
        lambda model, xy: errors(model, xy)[xy[1] > 1].square().mean(),
        lambda model, xy: mse_loss(model(xy[0])[xy[1] > 1], xy[0][xy[1] > 1, :4]),
        lambda model, xy: (errors(model, xy) * xy[1]).sum() / xy[1].sum() / 2,
    )
    weights = (torch.count_nonzero, *[lambda y: (y > 1).sum()] * 2, torch.sum)
    folds = [mlp() for _ in losses]
    for model, loss, weight in zip(folds, losses, weights, strict=True):
        train(prepare, model, loader(), epochs=1, loss=loss, weight=weight)
    return [model.state_dict() for model in folds]


@pattern
def accuracy_beside_class_weights(prepare: Any) -> Any:
    run = prepare(model := mlp(), accuracies := [])
    for batch in run.steps(loader()):
        for x, y in batch:
            weights = torch.tensor([0.1, 1, 3, 9])
            run.backward(cross_entropy(logits := model(x), y, weights), weight=weights[y].sum())
            run.log(accuracy=(logits.argmax(1) == y).float().mean())
        accuracies.append(batch.metrics["accuracy"])
    return accuracies


@pattern
def truncated_backpropagation_through_time(prepare: Any) -> Any:
    model = nn.GRU(1, 3)
    series = torch.randn(21, 9, 1)
    optimizer = SGD(model.parameters(), 0.5)
    run = prepare(model, optimizer)
    run.state.hidden = torch.zeros(1, 9, 3)
    for start in run.steps(range(0, 20, 5)):
        optimizer.zero_grad()
        batch = run.split(
            [one.transpose(0, 1) for one in (series[start : start + 6], run.state.hidden)]
        )
        for x, h in batch:
            outputs, h = model(x.transpose(0, 1)[:-1], h.transpose(0, 1).contiguous())
            run.backward(mse_loss(outputs[..., :1], x.transpose(0, 1)[1:]))
            run.output(h.detach())
        run.state.hidden = torch.cat(batch.outputs, 1)
        optimizer.step()
    return model.state_dict()


@pattern
def declared_sum(prepare: Any) -> Any:
    model = mlp()
    data = loader()
    optimizer = SGD(model.parameters(), 0.01)
    run = prepare(model, optimizer, losses := [])
    for batch in run.steps(data):
        optimizer.zero_grad()
        for x, y in batch:
            run.backward(cross_entropy(model(x), y, reduction="sum"), reduction="sum")
        optimizer.step()
        losses.append(batch.loss)
    return model.state_dict(), losses


# The shape of the loop


@pattern
def two_phases(prepare: Any) -> Any:
    model = mlp()
    data = loader()
    for part, rate in ((model[2], 0.1), (model, 0.01)):
        model.requires_grad_(False)
        part.requires_grad_(True)
        optimizer = SGD(part.parameters(), rate, momentum=0.9)
        fit(prepare(model, optimizer), model, optimizer, data)
    return model.state_dict()


@pattern
def endless_data_with_a_break_and_a_further_loop(prepare: Any) -> Any:
    model = mlp()
    data = loader()
    optimizer = SGD(model.parameters(), 0.1, momentum=0.9)
    run = prepare(model, optimizer)
    for batch in run.steps(chain.from_iterable(repeat(data))):
        optimizer.zero_grad()
        for x, y in batch:
            run.backward(cross_entropy(model(x), y))
        optimizer.step()
        if run.step == 7:
            break
    return fit(run, model, optimizer, data, epochs=1)


@pattern
def gradual_unfreezing(prepare: Any) -> Any:
    model = mlp()
    data = loader()
    model[0].requires_grad_(False)
    optimizer = SGD(model[2].parameters(), 0.1, momentum=0.9)
    run = prepare(model, optimizer)
    for epoch in run.epochs(4):
        if epoch == 1:
            optimizer.add_param_group({"params": model[0].requires_grad_().parameters()})
        for batch in run.steps(data):
            optimizer.zero_grad()
            for x, y in batch:
                run.backward(cross_entropy(model(x), y))
            optimizer.step()
    return model.state_dict()


@pattern
def own_counter_with_a_threshold(prepare: Any) -> Any:
    model, optimizer = scalar()
    run = prepare(model, optimizer)
    for batch in run.steps(DataLoader(torch.ones(96), 8)):
        optimizer.zero_grad()
        for x in batch:
            run.backward(-(model["w"] * x).mean() * (1.0 if batch.index >= 9 else 0.0))
        optimizer.step()
    return model.state_dict()


@pattern
def attributes_and_functions_that_an_early_epoch_changes(prepare: Any) -> Any:
    model = mlp()
    data = loader()
    options = SimpleNamespace(loss=classify)
    optimizer = SGD(model.parameters(), 0.1)
    model.mask = None
    model.task = "warm-up"
    run = prepare(model, optimizer, options)
    for epoch in run.epochs(3):
        for batch in run.steps(data):
            optimizer.zero_grad()
            for microbatch in batch:
                run.backward(options.loss(model, microbatch) * len(model.task))
            optimizer.step()
            if model.mask is not None:
                model[0].weight.data *= model.mask
        if epoch == 0:
            model.mask = model[0].weight > 0
            model.task = "pruned"
            options.loss = squared
    return model.state_dict()


@pattern
def an_epochs_opening_depends_on_the_earlier_ones(prepare: Any) -> Any:
    class Schedule:
        rate = 0.1
        factor = 1.0
        calls = 0

        def next_rate(self) -> float:
            self.calls += 1
            return self.rate / self.calls

    model = mlp()
    x, y = loader().dataset.tensors
    schedule = Schedule()
    optimizer = SGD(model.parameters())
    rng = random.Random(0)
    order = list(range(41))
    run = prepare(model, optimizer, rng, order, schedule)
    for _ in run.epochs(4):
        rng.shuffle(order)
        schedule.factor *= 0.9
        for batch in run.steps(
            DataLoader(TensorDataset(x * schedule.factor, y), 20, sampler=order[:40])
        ):
            optimizer.zero_grad()
            for microbatch in batch:
                run.backward(classify(model, microbatch))
            optimizer.param_groups[0]["lr"] = schedule.next_rate()
            optimizer.step()
        schedule.rate *= 2
    return model.state_dict()


def squared(model: Any, batch: Any) -> torch.Tensor:
    return errors(model, batch).square().mean()


@pattern
def best_weights_after_the_loop(prepare: Any) -> Any:
    model = nn.ParameterDict({"w": torch.zeros(())})
    optimizer = SGD(model.parameters(), 0.02)
    run = prepare(model, optimizer)
    run.state.best = None
    run.state.losses = []
    for _ in run.epochs(20):
        for batch in run.steps(DataLoader(torch.full((32,), 5.0), 8)):
            optimizer.zero_grad()
            for y in batch:
                run.backward((model["w"] - y).square().mean())
            optimizer.step()
        run.state.losses.append((model["w"] - 1).square().item())
        if run.state.losses[-1] == min(run.state.losses):
            run.state.best = copy.deepcopy(model.state_dict())
        elif min(run.state.losses) < min(run.state.losses[-3:]):
            break
    model.load_state_dict(run.state.best)
    assert (model["w"] - 1).square().item() == run.state.losses[0] < run.state.losses[3]
    return model.state_dict()


@pattern
def fewer_microbatches_than_workers(prepare: Any) -> Any:
    return clipping_and_metrics(partial(prepare, microbatches=1))


@pattern
def overflow_in_a_worker_without_a_microbatch(prepare: Any) -> Any:
    return overflow_in_one_microbatch(partial(prepare, microbatches=2))


@pattern
def limited_microbatch_size(prepare: Any) -> Any:
    def loss(model: Any, batch: Any) -> torch.Tensor:
        assert prepare.func is models.PlainRun or len(batch[0]) <= 3
        return classify(model, batch)

    limited = partial(prepare, microbatches=2, max_microbatch_size=3)
    return train(limited, mlp(), loader(), loss=loss)


# Validation


@pattern
def metric_over_the_whole_set(prepare: Any) -> Any:
    y = ((x := torch.randn(900, 2))[:, :1] > 1.2).float()
    model = nn.Linear(2, 1)
    optimizer = Adam(model.parameters(), 0.5)
    run = prepare(model, optimizer)
    data = DataLoader(TensorDataset(x[:200], y[:200]), 50, shuffle=True)
    fit(run, model, optimizer, data, loss=lambda model, xy: bce(model(xy[0]), xy[1]))
    held_out = DataLoader(TensorDataset(x[200:], y[200:]), 16)
    outputs = run.evaluate(held_out, lambda xy: (model(xy[0]) > 0, xy[1]))
    guess, truth = (torch.cat(column) for column in zip(*outputs, strict=True))
    assert torch.equal(truth, y[200:])
    run.log(val_f1=(f1 := 2 * (guess * truth).sum() / (guess.sum() + truth.sum())))
    return f1


@pattern
def validation_in_the_loaders_own_batches(prepare: Any) -> Any:
    """Each batch is one query: the right answer, and then 100 wrong ones."""
    candidates = torch.rand(30, 101, 1).index_fill(1, torch.tensor(0), 2.0)
    model = nn.Sequential(nn.Linear(1, 1), nn.Dropout(0.9))
    nn.init.ones_(model[0].weight)
    run = prepare(model)
    hits = run.evaluate(DataLoader(candidates.view(-1, 1), 101), lambda x: int(model(x).argmax()))
    assert (hits, model.training) == ([0] * 30, True)
    return hits


# Data


class Stages(Dataset):
    epoch = 0

    def __len__(self) -> int:
        return 32

    def __getitem__(self, index: int) -> Any:
        return torch.ones(1), torch.full((1,), float(self.epoch))


@pattern
def dataset_changes_per_epoch(prepare: Any) -> Any:
    model = nn.Linear(1, 1, bias=False)
    data = DataLoader(Stages(), 8, num_workers=1)
    optimizer = SGD(model.parameters(), 0.45)
    run = prepare(model, optimizer)
    for epoch in run.epochs(4):
        data.dataset.epoch = epoch
        for batch in run.steps(data):
            optimizer.zero_grad()
            for x, y in batch:
                run.backward(mse_loss(model(x), y))
            optimizer.step()
    assert abs(model.weight.item() - 3) < 1e-3
    return model.state_dict()


@pattern
def persistent_validation_loader(prepare: Any) -> Any:
    """Such a loader draws a seed only in the first pass that a worker makes."""
    model = mlp()
    data = loader()
    held_out = loader(shuffle=False, num_workers=1, persistent_workers=True)
    optimizer = SGD(model.parameters(), 0.1)
    run = prepare(model, optimizer, scores := [])
    for _ in run.epochs(4):
        for batch in run.steps(data):
            optimizer.zero_grad()
            for microbatch in batch:
                run.backward(classify(model, microbatch))
            optimizer.step()
        scores.append(sum(classify(model, batch).item() for batch in held_out))
    return model.state_dict(), scores


@pattern
def labels_from_the_model(prepare: Any) -> Any:
    model, optimizer = scalar()
    run = prepare(model, optimizer)
    for _ in run.epochs(3):
        for batch in run.steps(DataLoader(torch.ones(16) * model["w"].item() + 1, 4)):
            optimizer.zero_grad()
            for y in batch:
                run.backward((model["w"] - y).square().mean())
            optimizer.step()
    return model.state_dict()


@pattern
def weighted_sampler(prepare: Any) -> Any:
    labels = (torch.arange(60) < 5).long()
    sampler = WeightedRandomSampler(1 / labels.bincount()[labels], 60)
    data = DataLoader(TensorDataset(torch.randn(60, 6), labels), 20, sampler=sampler)
    return train(prepare, mlp(), data)


@pattern
def batch_sampler(prepare: Any) -> Any:
    sampler = [list(range(3)), list(range(40, 20, -1)), [7]]
    return train(prepare, mlp(), DataLoader(loader().dataset, batch_sampler=sampler))


class Stream(IterableDataset):
    def __iter__(self) -> Iterator[Any]:
        for x in torch.randn(37, 6):
            yield x, x[:4].argmax()


@pattern
def iterable_dataset(prepare: Any) -> Any:
    return train(prepare, mlp(), DataLoader(Stream(), 10))


@pattern
def resampling(prepare: Any, *, noisy: bool = False) -> Any:
    """Take 50 steps. Epochs draw their data, and the last one ends with a ``break`` on the loss."""
    model = mlp()
    x, y = models.labeled(6, examples=400).dataset.tensors
    if noisy:
        model.insert(1, nn.Sequential(nn.BatchNorm1d(9), nn.Dropout(0.2)))
    optimizer = torch.optim.AdamW(model.parameters(), 0.02)
    scheduler = lr_scheduler.CosineAnnealingLR(optimizer, 60)
    run = prepare(model, optimizer, scheduler, losses := [])
    run.state.strength = 1.0
    run.state.seen = 0
    for epoch in run.epochs(5):
        rows = torch.randperm(400)[:320]
        run.state.strength *= 0.9
        data = DataLoader(TensorDataset(x[rows], y[rows]), 16, shuffle=True)
        for batch in run.steps(data):
            gate(run.step)
            optimizer.zero_grad()
            for inputs, targets in batch:
                spike = 100.0 * ((epoch, batch.index) == (2, 9))
                strength = run.state.strength + batch.index / 20 + run.state.seen / 1000
                run.backward(cross_entropy(model(inputs), targets) * strength + spike)
            optimizer.step()
            scheduler.step()
            run.state.seen += batch.size
            losses.append(batch.loss.item())
            if batch.loss > 50:
                break
        if run.is_main and noisy:
            torch.randn(3)  # as when the main worker draws samples from a model
        if losses[-1] > 50:
            break
    assert len(losses) == 50
    return model.state_dict(), losses


# Set-up that differs between plain processes. These patterns seed nothing.


def unseeded_split(prepare: Any) -> Any:
    """The labels are noise, so only training on the held-out rows could change their weights."""
    x = torch.eye(80)
    y = torch.randint(2, (80, 1)).float()
    order = random.sample(range(80), 80)
    rows = Subset(TensorDataset(x, y), order[:64])
    data = DataLoader(rows, 32, True, num_workers=1, worker_init_fn=random.seed)
    model = nn.Linear(80, 1, bias=False)
    before = model.weight.detach().clone()
    train(prepare, model, data, loss=lambda model, xy: bce(model(xy[0]), xy[1]))
    assert (model.weight == before).nonzero()[:, 1].tolist() == sorted(order[64:])
    return order


def unseeded_constant(prepare: Any) -> Any:
    def loss(model: Any, x: torch.Tensor) -> torch.Tensor:
        return mse_loss(model(x @ model.projection), x.sum(1, keepdim=True))

    model = nn.Linear(8, 1)
    x = torch.randn(256, 8, generator=torch.Generator().manual_seed(0))
    model.register_buffer("projection", torch.linalg.qr(torch.randn(8, 8)).Q, persistent=False)
    train(prepare, model, DataLoader(x, 32, shuffle=True), loss=loss)
    assert loss(model, x) < 0.01
    return model.projection


def labels_from_a_set(prepare: Any) -> Any:
    rows = [(torch.eye(12)[i % 12], f"intent-{i % 12}") for i in range(120)]
    number = {name: i for i, name in enumerate({name for _, name in rows})}

    def collate(batch: Any) -> Any:
        return torch.stack([x for x, _ in batch]), torch.tensor([number[name] for _, name in batch])

    model = nn.Linear(12, 12)
    x, y = collate(rows)
    train(prepare, model, DataLoader(rows, 40, shuffle=True, collate_fn=collate), rate=3.0)
    assert torch.equal(model(x).argmax(1), y)
    return y


def download_on_first_use(prepare: Any) -> Any:
    with paramserver.torch.host_first():
        if not Path("prepared").exists():
            Path("prepared").mkdir()
            time.sleep(0.5)  # gives the other workers the chance to read too early
            torch.save(loader().dataset.tensors, "prepared/data.pt")
    torch.manual_seed(0)
    return train(prepare, mlp(), DataLoader(TensorDataset(*torch.load("prepared/data.pt")), 15))


SET_UP = {
    one.__name__: one
    for one in (unseeded_split, unseeded_constant, labels_from_a_set, download_on_first_use)
}
"""The patterns that check their own result, which must also be the same in all workers."""


# Patterns with tests of their own


def compiled(prepare: Any) -> Any:
    model = nn.Sequential(nn.Linear(6, 4, bias=False), nn.BatchNorm1d(4))
    data = models.labeled(6, examples=64)
    train(prepare, torch.compile(model, backend="aot_eager"), data)
    return model.state_dict()


def faulty_hardware(prepare: Any) -> Any:
    """From step 2 on, the first worker to get there computes NaN, if the script is on a cluster."""
    model = mlp()
    faulty = Path("faulty")
    optimizer = SGD(model.parameters(), 0.1)
    run = prepare(model, optimizer)

    def corrupt(gradient: torch.Tensor) -> torch.Tensor:
        if run.step < 2 or __name__ != "__main__":
            return gradient
        with faulty.open("a") as file:
            print(os.getpid(), file=file)
        return (
            gradient * torch.nan if int(faulty.read_text().split()[0]) == os.getpid() else gradient
        )

    model[0].weight.register_hook(corrupt)
    return fit(run, model, optimizer, loader())


def drift(prepare: Any) -> Any:
    model, optimizer = scalar()
    run = prepare(model, optimizer)
    for _ in run.epochs(1):  # the comparison after the last epoch is never skipped to save time
        for batch in run.steps([torch.ones(4)] * 3):
            for x in batch:
                run.backward((model["w"] * x).mean())
            if run.step:  # at the first step, the other workers would only be turned away
                model["w"].data.fill_(os.getpid())


def loader_process(prepare: Any) -> Any:
    """Take 20 steps on batches that another process loads."""
    data = DataLoader(
        models.labeled(6, examples=160).dataset, 16, True, num_workers=1, persistent_workers=True
    )
    model = mlp()
    optimizer = SGD(model.parameters(), 0.1)
    run = prepare(model, optimizer)
    for _ in run.epochs(2):
        for batch in run.steps(data):
            gate(run.step)
            optimizer.zero_grad()
            for x, y in batch:
                run.backward(cross_entropy(model(x), y))
            optimizer.step()
    return model.state_dict()


OTHERS: dict[str, Pattern] = {
    "compiled": compiled,
    "noisy_resampling": partial(resampling, noisy=True),
    "faulty_hardware": faulty_hardware,
    "drift": drift,
    "loader_process": loader_process,
}

if __name__ == "__main__":
    for chosen in sys.argv[1:]:
        torch.save(execute(chosen, paramserver.torch.prepare), f"{chosen}-{os.getpid()}.pt")
