"""The split check and the repeat check find what depends on the workers, and nothing else."""

from __future__ import annotations

import copy
import random
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import pytest
import torch
from torch import nn
from torch.nn.functional import cross_entropy, gumbel_softmax, normalize, one_hot, softplus
from torch.nn.utils.rnn import pad_sequence
from torch.utils.checkpoint import checkpoint
from torch.utils.data import DataLoader, TensorDataset, default_collate

import paramserver.torch
from nodes.frameworks.group import LocalGroup
from paramserver.errors import UserError
from tests.harness.scripts import new_script, script_with
from tests.integration.frameworks.torch_patterns import mlp

pytestmark = pytest.mark.usefixtures("two_microbatches")


@pytest.fixture
def two_microbatches() -> Iterator[None]:
    """Let the run, and not the script, choose two microbatches."""
    torch.manual_seed(0)
    group = LocalGroup()
    group.microbatches = 2
    with new_script(group):
        yield


def labeled(**options: Any) -> DataLoader:
    return DataLoader(TensorDataset(torch.randn(48, 6), torch.randint(4, (48,))), 16, **options)


def fit(
    model: Any,
    loss: Callable[..., Any],
    data: Any = None,
    *,
    weight: Callable[..., Any] = lambda *_: None,
    reduction: str = "mean",
    objects: tuple[Any, ...] = (),
    **options: Any,
) -> None:
    """Compute the gradient of each batch. That of the last one stays in ``.grad``."""
    run = paramserver.torch.prepare(model, *objects, **options)
    for batch in run.steps(data or labeled()):
        model.zero_grad()
        for x, y in batch:
            run.backward(loss(model, x, y), weight=weight(x, y), reduction=reduction)


def classify(model: Any, x: Any, y: Any, **options: Any) -> Any:
    return cross_entropy(model(x), y, **options)


def assert_gradient(model: Any, loss: Any, tolerance: float = 1e-5) -> None:
    expected = torch.autograd.grad(loss, [*model.parameters()])
    found = tuple(parameter.grad for parameter in model.parameters())
    torch.testing.assert_close(found, expected, rtol=tolerance, atol=tolerance)


# Losses that depend on the split


def vae(model: Any, x: Any, divisor: int, noise: float = 1.0) -> Any:
    mean, log_variance = model(x).chunk(2, 1)
    code = mean + noise * torch.randn_like(mean) * (log_variance / 2).exp()
    divergence = (mean.square() + log_variance.exp() - log_variance).sum()
    return (code - x[:, :2]).square().mean() + divergence / divisor


def ppo(model: Any, x: Any, actions: Any, advantages: Any) -> Any:
    ratio = 4 * torch.distributions.Categorical(logits=model(x)).log_prob(actions).exp()
    return torch.max(-advantages * ratio, -advantages * ratio.clamp(0.8, 1.2)).mean()


def contrastive(model: Any, x: Any, _: Any) -> Any:
    return cross_entropy(normalize(model(x)) @ normalize(model(x + 0.1)).T, torch.arange(len(x)))


def masked(model: Any, x: Any, _: Any) -> Any:
    mask = x[:, :4] > 0
    return (softplus(model(x)) * mask).sum() / mask.sum() + 0.01 * model[0].weight.square().sum()


def dice(model: Any, x: Any, y: Any) -> Any:
    probabilities = model(x).softmax(1)
    targets = one_hot(y, 4)
    return 1 - (2 * (probabilities * targets).sum(0) / (probabilities + targets).sum(0)).mean()


WRONG: dict[str, Callable[..., Any]] = {
    "vae_mean_plus_sum": lambda model, x, _: vae(model, x, 16),
    "in_batch_negatives": contrastive,
    "masked_mean_plus_penalty": masked,
    "dice": dice,
    "summed_loss": lambda *all: classify(*all, reduction="sum"),
    "class_weights": lambda *all: classify(*all, weight=torch.tensor([0.1, 1, 3, 9])),
    "normalized_advantages": lambda model, x, y: ppo(model, x, y, x[:, 0] - x[:, 0].mean()),
    "time_steps_first": lambda model, x, y: classify(model, x.cumsum(0), y),
    "sum_with_numpy_noise": lambda model, x, y: classify(
        model, x + np.random.rand() / 10, y, reduction="sum"
    ),
}


@pytest.mark.parametrize("name", WRONG)
def test_a_loss_that_depends_on_the_split_is_refused_despite_noise(name: str) -> None:
    model = mlp().insert(1, nn.Sequential(nn.BatchNorm1d(9), nn.Dropout()))
    with pytest.raises(UserError, match=r"(?s)differs by [\d.]+%.*weight=.*microbatches=N"):
        fit(model, WRONG[name], microbatches=2)


PORTED: dict[str, tuple[Callable[..., Any], dict[str, Any]]] = {
    "vae_mean_plus_sum": (lambda model, x, _: vae(model, x, len(x), noise=1e-6), {}),
    "in_batch_negatives": (contrastive, {"microbatches": 1}),
    "masked_mean_plus_penalty": (masked, {"weight": lambda x, _: (x[:, :4] > 0).sum()}),
    "summed_loss": (WRONG["summed_loss"], {"reduction": "sum"}),
    "normalized_advantages": (lambda model, x, y: ppo(model, x, y, x[:, 0]), {}),
}


@pytest.mark.parametrize("name", PORTED)
def test_a_ported_loss_has_the_gradient_of_the_whole_batch(
    name: str, caplog: pytest.LogCaptureFixture
) -> None:
    loss, options = PORTED[name]
    model = mlp()
    batches = list(labeled())
    fit(model, loss, batches, **options)
    assert_gradient(model, loss(model, *batches[-1]))
    assert not caplog.messages


class Attach(torch.autograd.Function):
    """Gives an auxiliary loss its gradient, whatever the scale of the main loss is."""

    @staticmethod
    def forward(context: Any, output: Any, auxiliary: Any) -> Any:
        return output.view_as(output)

    @staticmethod
    def backward(context: Any, grad: Any) -> Any:
        return grad, torch.ones(())


@pytest.mark.parametrize("options", [{}, {"microbatches": 4, "weight": lambda x, _: 500 * len(x)}])
def test_an_injected_auxiliary_loss_is_refused(options: dict[str, Any]) -> None:
    def loss(model: Any, x: Any, y: Any) -> Any:
        return cross_entropy(Attach.apply(model(x), 0.01 * model[0](x).square().mean()), y)

    with pytest.raises(UserError, match="split check has failed"):
        fit(mlp(), loss, **options)


def test_all_targets_ignored(caplog: pytest.LogCaptureFixture) -> None:
    model = mlp()
    batches = list(labeled())
    batches[-1][1][:8] = -100
    fit(model, classify, batches, weight=lambda _, y: (y >= 0).sum())
    assert_gradient(model, classify(model, *batches[-1]))
    assert not caplog.messages
    fit(model, classify, [batches[0], *batches])  # no check is due at that step
    assert "number of targets as weight=" in caplog.text
    with pytest.raises(UserError, match=r"(?s)only some of the results are finite.*weight="):
        fit(model, classify, batches[-1:])


def test_halves_of_equal_weight_do_not_hide_ignored_targets() -> None:
    x, y = next(iter(labeled()))
    y[[4, 11]] = -100
    with pytest.raises(UserError, match="weight="):
        fit(mlp(), classify, [(x, y)])


@pytest.mark.parametrize("reduce", [torch.sum, torch.mean])
def test_a_term_that_starts_at_zero_is_checked_in_step_17(
    reduce: Any, caplog: pytest.LogCaptureFixture
) -> None:
    def loss(x: Any, y: Any) -> Any:
        return classify(model, x, y) + reduce((model(x) - frozen(x)).square())

    model = mlp()
    frozen = copy.deepcopy(model).requires_grad_(False)
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    batches = list(labeled()) * 6
    run = paramserver.torch.prepare(model, optimizer)
    for batch in run.steps(batches):
        optimizer.step()
        optimizer.zero_grad()
        for x, y in batch:
            run.backward(loss(x, y))
    assert_gradient(model, loss(*batches[-1]))
    assert ("steps 0 to 16 may have been wrong" in caplog.text) == (reduce is torch.sum)


def test_a_loss_scale_that_overflows_hides_nothing() -> None:
    scaler = torch.amp.GradScaler("cpu", init_scale=2.0**30)
    half = torch.autocast("cpu", torch.float16)
    fit(mlp(), lambda *all: scaler.scale(half(classify)(*all)), objects=(scaler,))
    with pytest.raises(UserError, match="the loss differs"):
        fit(mlp(), lambda *all: scaler.scale(half(WRONG["summed_loss"])(*all)), objects=(scaler,))


# No false alarms


class Noisy(nn.Module):
    """Has the noise of an image classifier, and like Inception a second output only in training."""

    def __init__(self) -> None:
        super().__init__()
        self.block = nn.Sequential(nn.Linear(6, 6), nn.BatchNorm1d(6), nn.ReLU(), nn.Dropout())
        self.attention = nn.TransformerEncoderLayer(3, 1, 8, batch_first=True)
        self.rnn = nn.LSTM(3, 2, 2, dropout=0.3, batch_first=True)

    def forward(self, x: Any) -> Any:
        drop_path = x.new_empty(len(x), 1).bernoulli_(0.8)
        x = x + drop_path * checkpoint(self.block, x, use_reentrant=False)
        logits = self.rnn(self.attention(x.view(-1, 2, 3)))[0].flatten(1)
        return (logits, x) if self.training else logits


def noisy(model: Any, x: Any, y: Any) -> Any:
    logits, features = model.train()(x)
    return cross_entropy(logits, y) + features.square().mean()


def diffusion(model: Any, x: Any, _: Any) -> Any:
    level = torch.randint(10, (len(x), 1)) / 10
    noise = torch.randn(x.shape)
    return (model(x + level * noise) - noise[:, :4]).square().mean()


def sampling(model: Any, x: Any, _: Any) -> Any:
    logits = model(torch.native_dropout(torch.normal(x, 1.0) * torch.rand_like(x), 0.5, True)[0])
    actions = torch.distributions.Categorical(logits=logits).sample()
    return cross_entropy(gumbel_softmax(logits), actions)


def augment(examples: Any) -> Any:
    return default_collate([(x + random.random(), y) for x, y in examples])


def pad(examples: Any) -> Any:
    """Return sequences of random features, whose lengths depend on the labels."""
    inputs = [x + torch.rand(y + 1, 6) for x, y in examples]
    targets = [y.repeat(y + 1) for _, y in examples]
    return pad_sequence(inputs, True), pad_sequence(targets, True, -100)


def per_token(model: Any, x: Any, y: Any) -> Any:
    return classify(model, x.flatten(0, 1), y.flatten())


class Clips(torch.utils.data.Dataset):
    """Has augmented sequences of several lengths, with one label each."""

    def __len__(self) -> int:
        return 32

    def __getitem__(self, index: int) -> Any:
        return torch.randn(1 + index % 7, 6), index % 4


def pad_clips(examples: Any) -> Any:
    inputs, labels = zip(*examples, strict=True)
    return pad_sequence(list(inputs), True), torch.tensor(labels)


def with_cache(model: Any, x: Any, y: Any) -> Any:
    masks = vars(model).setdefault("masks", {})
    return classify(model, x * masks.setdefault(len(x), torch.ones(len(x), 1)), y)


RIGHT: dict[str, Callable[[], None]] = {
    "noisy_layers": lambda: fit(Noisy(), noisy, microbatches=2),
    "augmented_clips": lambda: fit(
        mlp(),
        lambda model, x, y: classify(model, x.sum(1), y),
        DataLoader(Clips(), 16, collate_fn=pad_clips),
    ),
    "cache_for_each_size": lambda: fit(mlp(), with_cache),
    "untracked_statistics": lambda: fit(
        mlp().insert(1, nn.BatchNorm1d(9, track_running_stats=False)), classify, microbatches=2
    ),
    "vae": lambda: fit(mlp(), lambda model, x, _: vae(model, x, len(x))),
    "diffusion": lambda: fit(mlp(), diffusion),
    "sampling": lambda: fit(mlp(), sampling),
    "bfloat16": lambda: fit(mlp(), torch.autocast("cpu")(classify)),
    "float16": lambda: fit(mlp(), torch.autocast("cpu", torch.float16)(classify)),
    "zero_gradient": lambda: fit(
        mlp(), lambda model, x, _: classify(model, x, model(x).detach().softmax(1))
    ),
    "augmentation": lambda: fit(mlp(), classify, labeled(collate_fn=augment)),
    "padding": lambda: fit(
        mlp(), per_token, labeled(collate_fn=pad), weight=lambda _, y: (y >= 0).sum()
    ),
}


@pytest.mark.parametrize("name", RIGHT)
def test_a_right_loss_passes(name: str, caplog: pytest.LogCaptureFixture) -> None:
    RIGHT[name]()
    assert "in the loop" not in caplog.text


def test_a_dataset_with_its_own_generator_passes() -> None:
    def simulate(examples: Any) -> Any:
        return default_collate([(x + generator.normal(), y) for x, y in examples])

    generator = np.random.default_rng(0)
    fit(mlp(), classify, labeled(collate_fn=simulate))


def test_random_and_padded_examples_do_not_hide_a_missing_weight() -> None:
    with pytest.raises(UserError, match="weight="):
        fit(mlp(), per_token, labeled(collate_fn=pad))


def test_the_gradient_of_sparse_rows_is_checked_too() -> None:
    def step(reduce: Any) -> None:
        table = paramserver.torch.Embedding(
            4, optimizer=paramserver.SparseOptimizer(learning_rate=0.1)
        )
        optimizer = torch.optim.SGD(table.parameters())
        with script_with():
            fit(
                table,
                lambda table, _, y: reduce((table(y) - 1).square()),
                [batch],
                objects=(optimizer,),
                microbatches=2,
            )

    batch = next(iter(labeled()))
    step(torch.mean)
    with pytest.raises(UserError, match="the loss differs"):
        step(torch.sum)


def test_mixup_needs_whole_batches(caplog: pytest.LogCaptureFixture) -> None:
    def mixup(model: Any, x: Any, y: Any) -> Any:
        share = np.random.beta(0.8, 0.8)
        targets = one_hot(y, 4).float()
        return noisy(model, x.lerp(x.flip(0), share), targets.lerp(targets.flip(0), share))

    with pytest.raises(UserError, match=r"(?s)mixup.*accumulate=N.*microbatches=N"):
        fit(Noisy(), mixup, microbatches=2)
    model = Noisy()
    run = paramserver.torch.prepare(model, microbatches=3)
    for batch in run.steps(labeled(), accumulate=3):
        for x, y in batch:
            assert len(x) == 16
            run.backward(mixup(model, x, y))
    assert not caplog.messages


def test_a_compiled_model_is_compiled_once_and_stays_compiled() -> None:
    graphs = []
    calls = []

    def backend(graph: Any, _: Any) -> Any:
        graphs.append(graph)
        return lambda *inputs: (calls.append(1), graph(*inputs))[1]

    fit(torch.compile(mlp().insert(1, nn.BatchNorm1d(9)), backend=backend), classify)
    assert len(graphs) == 1
    assert len(calls) == 3  # each step has one microbatch of 16 examples


def test_probes_leave_no_trace(monkeypatch: pytest.MonkeyPatch) -> None:
    def result() -> Any:
        torch.manual_seed(0)
        model = Noisy()
        unregistered = torch.ones(6, requires_grad=True)
        with new_script():
            fit(model, lambda model, x, y: noisy(model, x * unregistered, y), microbatches=2)
        return model.state_dict(), [one.grad for one in (*model.parameters(), unregistered)]

    checked = result()
    monkeypatch.setattr(
        "nodes.frameworks.loop.checks.microbatches.LoopChecks.run_if_due", lambda _: ()
    )
    torch.testing.assert_close(checked, result(), rtol=0, atol=0)


# The repeat check


class Centered(nn.Module):
    """A criterion with a running center, which ``forward`` updates through ``.data``."""

    def __init__(self) -> None:
        super().__init__()
        self.register_buffer("center", torch.zeros(4))

    def forward(self, model: Any, x: Any, _: Any) -> Any:
        loss = (model(x) - self.center).square().mean()
        self.center.data.lerp_(x[:, :4].mean(0), 0.5)
        return loss


def test_center_in_the_criterion_is_refused_unless_it_is_registered() -> None:
    with pytest.raises(UserError, match=r"(?s)when it is repeated .* prepare\(\).*`fit.loss`"):
        fit(mlp(), Centered())


def test_codebook_through_data() -> None:
    model = mlp()
    batches = list(labeled())
    criterion = Centered()
    plain = Centered()
    run = paramserver.torch.prepare(model, criterion, microbatches=1)
    for batch in run.steps(batches):
        model.zero_grad()
        for x, y in batch:
            run.backward(criterion(model, x, y))
        assert_gradient(model, plain(model, x, y))
        for one in (criterion, plain):
            one.center.data.mul_(0.9)
    torch.testing.assert_close(criterion.center, plain.center)
    with pytest.raises(UserError, match=r"buffer Centered.center different values"):
        fit(model, criterion, objects=(criterion,))


def test_graph_shared_by_microbatches() -> None:
    def step(**options: Any) -> None:
        run = paramserver.torch.prepare(model, microbatches=2)
        for batch in run.steps([torch.arange(8)]):
            nodes = model(features)
            for rows in batch:
                run.backward(nodes[rows].square().mean(), **options)

    model = mlp()
    features = torch.randn(8, 6)
    step(retain_graph=True)
    assert_gradient(model, model(features).square().mean())
    with pytest.raises(UserError, match=r"second backward pass .* retain_graph=True"):
        step()


def test_a_generator_of_the_script_must_be_registered() -> None:
    def loss(model: Any, x: Any, y: Any) -> Any:
        return classify(model, x + torch.randn(x.shape, generator=generator), y)

    generator = torch.Generator()
    fit(mlp(), loss, objects=(generator,))
    with pytest.raises(UserError, match="pass the random generators"):
        fit(mlp(), loss)


def test_all_findings_come_in_one_message() -> None:
    def loss(model: Any, x: Any, y: Any) -> Any:
        model.calls += 1
        model.last_input = x
        teacher[0].bias.data.lerp_(model[0].bias.data, 0.01)
        return classify(model, x, y, reduction="sum")

    model = mlp()
    teacher = mlp()
    model.calls = 0
    with pytest.raises(
        UserError, match=r"(?s)`Sequential_2.0.bias`, `Sequential.calls`, but .* split check"
    ):
        fit(model, loss, objects=(teacher,))


# Metrics


def test_metric_object_is_called(caplog: pytest.LogCaptureFixture) -> None:
    class Accuracy(nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.counts = torch.zeros(2)

        def forward(self, hits: Any) -> None:
            self.counts += hits.long().bincount(minlength=2)

    inside = Accuracy()
    after = Accuracy()
    history = defaultdict(list)
    run = paramserver.torch.prepare(model := mlp())
    for batch in run.steps([torch.arange(8)] * 2):
        for rows in batch:
            run.backward(model(torch.ones(6)).mean())
            inside(rows < 4)
            history["hits"].append(rows < 4)
            run.output(rows < 4)
        after(torch.cat(batch.outputs))
    (warning,) = caplog.messages
    assert [name.split(".")[-1] for name in warning.split("`")[1::2]] == ["inside", "history"]
    assert after.counts.tolist() == [8, 8]


def test_metric_weighted_by_the_loss() -> None:
    run = paramserver.torch.prepare(w := torch.ones((), requires_grad=True))
    for batch in run.steps([torch.tensor([1.0, 1, 1, 1, 6, 0, 0, 0])]):
        for x in batch:
            chosen = x > 0
            run.backward((w * x)[chosen].mean(), weight=chosen.sum())
            run.log(share=chosen.float().mean())
            run.log(value=x[chosen].mean(), weight=chosen.sum())
            run.log(empty=x[:0].mean(), weight=0)
        expected = {"loss": 2, "share": 0.625, "value": 2, "empty": np.nan}
        assert batch.metrics == pytest.approx(expected, nan_ok=True)
