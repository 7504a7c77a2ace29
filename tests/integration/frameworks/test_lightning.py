"""Lightning's trainer computes with the strategy what it does without, also under faults."""

from __future__ import annotations

import contextlib
import csv
import itertools
import math
import re
import shlex
import signal
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import torchmetrics
from lightning.pytorch import LightningModule, Trainer, callbacks
from lightning.pytorch.cli import LightningCLI
from lightning.pytorch.loggers import CSVLogger
from lightning.pytorch.utilities import rank_zero_only
from torch.nn.functional import cross_entropy

from nodes.frameworks.adapters import decisions
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.torch.state.conversion import TORCH
from paramserver.errors import UserError
from paramserver.lightning import Strategy
from tests.harness.previews import long_except, results_of_newcomers
from tests.harness.script_threads import Threads
from tests.harness.scripts import SavingGroup, new_script, train_with_faults
from tests.integration.frameworks import lightning_patterns
from tests.integration.frameworks.lightning_patterns import (
    PATTERNS,
    Accumulating,
    Classifier,
    fit,
    loader,
)

# Lightning gives much advice, such as to use more processes for loading.
pytestmark = pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")
assert_same = partial(torch.testing.assert_close, rtol=0, atol=0, equal_nan=True)


@pytest.fixture(autouse=True)
def alone(tmp_path: Path) -> Iterator[None]:
    """Work in an empty directory, with as many threads as a worker has."""
    threads = torch.get_num_threads()
    torch.set_num_threads(1)
    with contextlib.chdir(tmp_path), mock.patch.object(rank_zero_only, "rank", 0):
        yield
    torch.set_num_threads(threads)


def execute(script: Callable[[Any], Any], group: Any = None, strategy: Any = None) -> Any:
    """Run a script in a thread, so that the test's own variables are not part of its state."""
    torch.manual_seed(0)
    with new_script(group), ThreadPoolExecutor(1) as pool:
        return pool.submit(script, strategy or Strategy(microbatches=4)).result()


def files(directory: Path) -> list[str]:
    return sorted(str(path.relative_to(directory)) for path in directory.rglob("*"))


def rows(directory: Path) -> list[dict[str, float]]:
    lines = (directory / "lightning_logs/version_0/metrics.csv").read_text().splitlines()
    return [{k: float(v) for k, v in row.items() if v} for row in csv.DictReader(lines)]


@pytest.mark.parametrize("name", PATTERNS)
def test_a_pattern_gives_the_result_of_plain_lightning_also_from_a_boundary(
    name: str, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    (plain := tmp_path / "plain").mkdir()
    with contextlib.chdir(plain):
        expected = execute(PATTERNS[name], strategy="auto")
    found = execute(PATTERNS[name], group := SavingGroup(tmp_path))
    assert "in the loop at" not in caplog.text  # so the batches were split
    tolerance = 0.02 if name == "bfloat16" else 2e-5
    torch.testing.assert_close(found, expected, rtol=tolerance, atol=tolerance)
    if name == "everything":
        assert files(tmp_path / "logs") == files(plain / "logs")
        torch.testing.assert_close(rows(tmp_path / "logs"), rows(plain / "logs"), rtol=1e-4, atol=0)
    count = len(group.saved)
    for index in sorted({count // 3, count // 2, count * 3 // 4, count - 1}):
        again = execute(PATTERNS[name], SavingGroup(start=group.saved[index]))
        assert_same(again, found, msg=f"boundary {index}: {{}}".format)
    assert not (tmp_path / "logs/lightning_logs/version_1/checkpoints").exists()


# The previous test starts from boundaries, and test_torch_runs.py has the same faults.
@pytest.mark.long
@pytest.mark.timeout(900)
@pytest.mark.usefixtures("no_orphans")
def test_a_death_while_saving_a_join_and_a_resume_change_no_bit(tmp_path: Path) -> None:
    (cluster := tmp_path / "cluster").mkdir()
    result = train_with_faults(cluster, Path(lightning_patterns.__file__), kills_itself=True)
    assert (cluster / "died").exists()
    assert (result["steps"], result["examples"]) == (50, 800)
    expected = execute(partial(lightning_patterns.everything, dropout=0.2, epochs=5))
    (found,) = map(torch.load, cluster.glob("result-*.pt"))
    assert_same(found, expected)
    epochs = [one.sort().values for one in found[1] if isinstance(one, torch.Tensor)]
    assert_same(epochs, [torch.arange(160)] * 5)
    assert files(cluster / "logs") == files(tmp_path / "logs")
    for path in (tmp_path / "logs").rglob("*.ckpt"):
        saved = torch.load(cluster / path.relative_to(tmp_path))
        assert_same(saved["state_dict"], torch.load(path)["state_dict"])
    assert rows(cluster / "logs") == rows(tmp_path / "logs")


def test_the_older_package_and_a_summed_loss(caplog: pytest.LogCaptureFixture) -> None:
    import pytorch_lightning

    class Model(pytorch_lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.net = torch.nn.Linear(6, 4)

        def training_step(self, batch: Any) -> Any:
            return cross_entropy(self.net(batch[0]), batch[1], reduction="sum")

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), 0.01)

    def script(strategy: Any) -> Any:
        options = {"max_epochs": 2, "accelerator": "cpu", "logger": False}
        options["accumulate_grad_batches"] = 2
        pytorch_lightning.Trainer(strategy=strategy, **options).fit(model := Model(), loader())
        return model.state_dict()

    found = execute(script, strategy=Strategy(microbatches=4, reduction="sum"))
    torch.testing.assert_close(found, execute(script, strategy="auto"))
    assert "stays whole" not in caplog.text
    torch.testing.assert_close(execute(script), found)
    assert 'reduction="sum"' in caplog.text


def test_sigterm_is_left_to_the_worker() -> None:
    class Model(Classifier):
        def on_train_epoch_start(self) -> None:
            assert signal.getsignal(signal.SIGTERM) is handler

    handler = signal.getsignal(signal.SIGTERM)
    with new_script():
        script_of(TORCH).is_local = False
        fit(Strategy(), Model(), max_epochs=1)


def test_what_is_not_supported_is_refused_together() -> None:
    class Model(Classifier):
        automatic_optimization = False

        def training_step(self, dataloader_iter: Any) -> None:
            pass

        def backward(self, loss: Any) -> None:
            pass

    options = {"devices": 2, "val_check_interval": timedelta(minutes=1)}
    options["callbacks"] = [callbacks.BackboneFinetuning()]
    names = (
        "devices=1.*manual opt.*dataloader_iter.*backward.*val_check_interval.*BackboneFinetuning"
    )
    with pytest.raises(UserError, match=names):
        execute(lambda strategy: fit(strategy, Model(), **options))


def assert_stays_whole(script: Callable[[Any], Any], caplog: pytest.LogCaptureFixture) -> None:
    (group := SavingGroup()).microbatches = 2
    torch.testing.assert_close(execute(script, group, Strategy()), execute(script, strategy="auto"))
    assert re.search("(?s)each batch stays whole.*loss_weight", caplog.text)


def test_lightning_in_batch_negatives(caplog: pytest.LogCaptureFixture) -> None:
    class Towers(Classifier):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            scores = self(batch) @ batch[0][:, :4].T
            return cross_entropy(scores, torch.arange(len(scores)))

    assert_stays_whole(lambda strategy: fit(strategy, Towers()), caplog)


def test_the_second_split_check_waits_for_updates(caplog: pytest.LogCaptureFixture) -> None:
    """Each batch is a step of the run here, so its step 17 follows only five updates."""

    class LateSum(Classifier):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            reduction = "sum" if self.global_step >= 6 else "mean"
            return cross_entropy(self(batch), batch[1], reduction=reduction)

    options = {"accumulate_grad_batches": 3, "max_epochs": 1}
    execute(lambda strategy: fit(strategy, LateSum(), loader(448, 8), **options))
    assert "steps 0 to 52 may have been wrong" in caplog.text


def test_lightning_hook_cuts_collated_batch(caplog: pytest.LogCaptureFixture) -> None:
    class Reward(Classifier):
        def training_step(self, batch: Any, batch_idx: int) -> Any:
            good, bad = self.net(batch).chunk(2)
            return -torch.nn.functional.logsigmoid(good - bad).mean()

        def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
            self.history.append(len(batch))

    def stack(examples: list[Any]) -> Any:
        return torch.stack([x + 1 for x, _, _ in examples] + [x - 1 for x, _, _ in examples])

    assert_stays_whole(
        lambda strategy: fit(strategy, Reward(), loader(32, 16, collate_fn=stack)), caplog
    )


def test_the_batches_that_hooks_get_differ_in_their_augmentation() -> None:
    class Model(Classifier):
        def on_train_batch_end(self, outputs: Any, batch: Any, batch_idx: int) -> None:
            self.history.append(float(batch[0][0, 0]))

    def noise(examples: list[Any]) -> Any:
        return torch.rand(len(examples), 6), torch.zeros(len(examples), dtype=torch.long)

    _, history = execute(lambda strategy: fit(strategy, Model(), loader(collate_fn=noise)))
    assert len({one for one in history if isinstance(one, float)}) == 9


def exchanged(threads: Threads) -> list[str]:
    """Return the labels of the collectives that have added up gradients."""
    calls = [next(iter(one.calls.values()))[0] for one in threads.collectives.values()]
    return [label for label, _, sizes in calls if sizes]


@pytest.mark.usefixtures("several_runs")
@pytest.mark.parametrize(("has_hook", "exchanges"), [(False, 6), (True, 14)])
def test_accumulated_batches_share_an_exchange_unless_a_hook_runs_between_them(
    has_hook: bool, exchanges: int, tmp_path: Path
) -> None:
    """An epoch has windows of 3, 3 and 1 batches. One worker joins, and one dies within a window."""

    class Model(Accumulating):
        fails = False

        def training_step(self, batch: Any, batch_idx: int) -> Any:
            if self.fails and (self.current_epoch, batch_idx) == (1, 1):
                raise ConnectionError
            return super().training_step(batch, batch_idx)

    def shrink(_: Any, module: Any) -> None:
        module.net[0].bias.data.mul_(0.9)

    def script(strategy: Any, worker: str = "") -> Any:
        torch.manual_seed(0)
        model = Model()
        model.fails = worker == "b"
        own = [callbacks.LambdaCallback(on_after_backward=shrink)] if has_hook else []
        options = {"accumulate_grad_batches": 3, "max_epochs": 2, "gradient_clip_val": 0.3}
        return fit(strategy, model, loader(53, 8), callbacks=own, **options)

    threads = Threads(tmp_path, b=("prepare", 1), c=("step", 1))
    workers = threads.run(lambda name: script(Strategy(microbatches=9), name))
    assert isinstance(workers["b"].exception(), ConnectionError)
    torch.testing.assert_close([workers[name].result() for name in "ac"], [script("auto")] * 2)
    assert len(exchanged(threads)) == exchanges
    assert all(threads.computed.values())


def test_a_limit_on_the_size_also_splits_accumulated_batches_with_unequal_weights() -> None:
    sizes = set()

    class Model(lightning_patterns.Logging):
        on_train_batch_end = LightningModule.on_train_batch_end

        def training_step(self, batch: Any, batch_idx: int) -> Any:
            sizes.add(len(batch[0]))
            return super().training_step(batch, batch_idx)

    def script(strategy: Any) -> Any:
        return fit(strategy, Model(), loader(64, 16), accumulate_grad_batches=2, max_epochs=1)

    execute(script, strategy=Strategy(max_microbatch_size=4))
    assert max(sizes) == 4


def test_accumulated_batches_with_unequal_weights_stay_whole(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    """The script's hooks only observe, so each batch is logged as in one process."""
    (plain := tmp_path / "plain").mkdir()
    with contextlib.chdir(plain):
        expected = execute(lightning_patterns.everything, strategy="auto")
    strategy = Strategy(microbatches=6, sync_each_batch=False)
    found = execute(lightning_patterns.everything, strategy=strategy)
    assert "at most 3 workers" in caplog.text
    torch.testing.assert_close(found, expected, rtol=2e-5, atol=2e-5)
    torch.testing.assert_close(rows(tmp_path / "logs"), rows(plain / "logs"), rtol=1e-4, atol=0)


class Average(callbacks.Callback):
    """Averages a weight in rank zero only, and stops there after 12 steps."""

    def __init__(self, *, fails: bool) -> None:
        self.fails = fails
        self.mean = torch.zeros(9)
        self.steps = 0

    def on_train_batch_start(self, trainer: Any, *_: Any) -> None:
        if self.fails and trainer.global_step == 10:
            raise ConnectionError

    @rank_zero_only
    def on_train_batch_end(self, trainer: Any, module: Any, *_: Any) -> None:
        self.mean = self.mean.lerp(module.net[0].bias.detach(), 0.2)
        self.steps += 1
        trainer.should_stop = self.steps == 12


def average(strategy: Any, worker: str = "") -> Any:
    torch.manual_seed(0)
    callback = Average(fails=worker == "a")
    weights, _ = fit(strategy, Classifier(), loader(120, 8), callbacks=[callback])
    return weights, callback.mean, callback.steps


@pytest.mark.usefixtures("several_runs")
def test_lightning_rank_zero_average(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(decisions, "NEGLIGIBLE_SECONDS", math.inf)
    expected = average("auto")
    threads = Threads(tmp_path, b=("prepare", 1), c=("step", 3))
    workers = threads.run(lambda name: average(Strategy(), name))
    assert isinstance(workers["a"].exception(), ConnectionError)
    torch.testing.assert_close([workers["b"].result(), workers["c"].result()], [expected] * 2)


@pytest.mark.usefixtures("several_runs")
def test_the_run_rolls_back_if_a_large_state_of_rank_zero_is_lost(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def short_budget() -> Any:
        allowed = itertools.chain([True] * 5, itertools.repeat(False))
        return mock.Mock(allows=lambda: next(allowed))

    monkeypatch.setattr(decisions, "Budget", short_budget)
    threads = Threads(tmp_path, b=("prepare", 1))
    monkeypatch.setattr(threads.workers["b"], "roll_back", mock.Mock(side_effect=InterruptedError))
    workers = threads.run(lambda name: average(Strategy(), name))
    assert isinstance(workers["b"].exception(), InterruptedError)


@pytest.mark.parametrize(
    ("hook", "is_setup"),
    [
        (lambda trainer, _: trainer.log_dir, False),
        (lambda trainer, _: trainer.is_global_zero, True),
        (rank_zero_only(lambda *_: None), True),
    ],
)
def test_only_the_scripts_reads_of_the_rank_are_set_up(hook: Any, is_setup: bool) -> None:
    options = dict.fromkeys(["logger", "enable_checkpointing", "enable_model_summary"], True)
    own = [callbacks.LambdaCallback(on_train_start=hook)]
    with (
        new_script(group := SavingGroup()),
        mock.patch.object(group, "require_main_setup") as required,
    ):
        fit(Strategy(), Classifier(), max_epochs=1, callbacks=own, **options)
    assert required.called == is_setup


@pytest.mark.filterwarnings("ignore::DeprecationWarning")  # of the parser, about LightningCLI
def test_lightning_cli_strategy_flag(monkeypatch: pytest.MonkeyPatch) -> None:
    class Model(Classifier):
        def train_dataloader(self) -> Any:
            return loader()

    guide = Path(__file__).parents[3] / "docs/how-to/lightning.md"
    (flag,) = re.findall(r"`(--trainer.strategy.*?)`", guide.read_text())
    monkeypatch.setattr(sys, "argv", ["train.py", "fit", *shlex.split(flag)])
    defaults = {"max_epochs": 1, "limit_val_batches": 0}
    with new_script():
        script_of(TORCH).is_local = False
        cli = LightningCLI(Model, trainer_defaults=defaults, seed_everything_default=False)
        assert script_of(TORCH).progress.steps == 3
        assert Path(cli.trainer.log_dir, "config.yaml").exists()


class Meter:
    total = 0.0


class Annealing(torch.nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.calls = 0

    def forward(self) -> None:
        self.calls += 1


@pytest.mark.parametrize(
    ("effect", "named"),
    [
        (lambda model, x: setattr(model, "hidden", x), "self.hidden"),
        (lambda model, x: setattr(model, "count", model.count + len(x)), "self.count"),
        (lambda model, x: model.total.add_(x.sum()), "total"),
        (lambda model, x: setattr(model.meter, "total", float(x.sum())), "meter.total"),
        (lambda model, x: (model.mean.update(x), model.mean.compute()), r"mean\.compute\(\)"),
        (lambda model, x: model.pearson.update(x[:, 0], x[:, 1]), "PearsonCorrCoef"),
        (lambda model, x: model.by_stage["train"].update(x), "by_stage.train"),
        (lambda model, x: model.sums.add_(x.sum(0)), "Model.sums"),
        (lambda model, x: model.history.clear(), "Model.history"),
        (lambda model, x: model.lr_schedulers().step(), r"lr_schedulers\(\)"),
        (lambda model, x: model.teacher.weight.data.mul_(0.9), "teacher.weight"),
        (lambda model, x: model.annealing(), "annealing.calls"),
    ],
)
def test_an_effect_that_only_one_worker_would_have_is_refused(effect: Any, named: str) -> None:
    class Model(Classifier):
        def __init__(self) -> None:
            super().__init__()
            self.count = 0
            self.total = torch.zeros(())
            self.meter = Meter()
            self.mean = torchmetrics.MeanMetric()
            self.pearson = torchmetrics.PearsonCorrCoef()
            self.meter.total = 0.0
            self.by_stage = {"train": torchmetrics.MeanMetric()}
            self.sums = torch.zeros(6)
            self.teacher = torch.nn.Linear(2, 2).requires_grad_(False)
            self.annealing = Annealing()

        def configure_optimizers(self) -> Any:
            optimizer = super().configure_optimizers()
            return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1)]

        def training_step(self, batch: Any, batch_idx: int) -> Any:
            effect(self, batch[0])
            return super().training_step(batch, batch_idx)

    with pytest.raises(UserError, match=named):
        execute(lambda strategy: fit(strategy, Model()))


@pytest.mark.parametrize("root", ["first", "second"])
def test_a_new_main_worker_continues_in_the_first_directory(root: str, tmp_path: Path) -> None:
    def script(directory: str, strategy: Any) -> Any:
        script_of(TORCH).is_local = False  # as in a worker, whose loggers wait for the run
        logger = CSVLogger(directory)
        trainer = Trainer(max_epochs=2, logger=logger, strategy=strategy)
        trainer.fit(Classifier(), loader())
        return logger.log_dir

    group = SavingGroup(tmp_path)
    first = execute(partial(script, "first"), group)
    assert execute(partial(script, root), SavingGroup(start=group.saved[3])) == first
    assert list(tmp_path.glob("*/lightning_logs/*")) == [tmp_path / first]


@pytest.mark.parametrize("name", long_except("a_stream", PATTERNS))
def test_a_newcomer_that_gets_ready_from_a_preview_ends_with_the_same_bits(
    name: str, tmp_path: Path
) -> None:
    expected, results = results_of_newcomers(tmp_path, lambda group: execute(PATTERNS[name], group))
    for found in results:
        assert_same(found, expected)
