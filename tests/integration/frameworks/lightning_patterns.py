"""Lightning scripts, each as a function that takes the trainer's strategy and returns its results.

As a script, this file runs `everything` through faults, and each worker saves its own results.
"""

from __future__ import annotations

import gc
import os
import signal
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import lightning.pytorch as pl
import torch
import torchmetrics
from lightning.fabric.plugins.io import torch_io
from lightning.pytorch import callbacks
from lightning.pytorch.loggers import CSVLogger
from torch import nn
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, IterableDataset, TensorDataset

import paramserver.lightning
from tests.harness.gate import gate

PATTERNS: dict[str, Callable[[Any], Any]] = {}
"""The patterns whose result must be that of plain Lightning."""


def pattern(function: Callable[[Any], Any]) -> Callable[[Any], Any]:
    PATTERNS[function.__name__] = function
    return function


def loader(examples: int = 41, batch_size: int = 15, **options: Any) -> DataLoader:
    """Return a loader of inputs, labels and indices. Its batches do not divide evenly."""
    x = torch.randn(examples, 6, generator=torch.Generator().manual_seed(examples))
    data = TensorDataset(x, x[:, :4].argmax(1), torch.arange(examples))
    # With a generator of its own, a loader shuffles as it does without a run.
    options.setdefault("generator", torch.Generator().manual_seed(0))
    return DataLoader(data, batch_size, **options)


class Classifier(pl.LightningModule):
    """A small model that records what its callbacks and loggers get."""

    def __init__(self, dropout: float = 0.0) -> None:
        super().__init__()
        self.net = nn.Sequential(nn.Linear(6, 9), nn.Tanh(), nn.Dropout(dropout), nn.Linear(9, 4))
        self.history: list[Any] = []

    def forward(self, batch: Any) -> torch.Tensor:
        return self.net(batch[0])

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        loss = cross_entropy(self(batch), batch[1])
        self.log("train_loss", loss, on_epoch=True, prog_bar=True)
        return loss

    def validation_step(self, batch: Any, batch_idx: int) -> None:
        self.log("val_loss", cross_entropy(self(batch), batch[1]))

    def test_step(self, batch: Any, batch_idx: int) -> None:
        self.log("test_loss", cross_entropy(self(batch), batch[1]))

    def on_train_batch_end(self, *_: Any) -> None:
        self.history.append(dict(self.trainer.callback_metrics))

    def on_train_epoch_end(self) -> None:
        self.history.append(
            (self.current_epoch, self.global_step, {**self.trainer.callback_metrics})
        )

    def configure_optimizers(self) -> Any:
        return torch.optim.SGD(self.parameters(), 0.2, momentum=0.5)


def trainer_of(strategy: Any, **options: Any) -> pl.Trainer:
    quiet = ("logger", "enable_checkpointing", "enable_progress_bar", "enable_model_summary")
    defaults = {"max_epochs": 3, "accelerator": "cpu"} | dict.fromkeys(quiet, False)
    return pl.Trainer(strategy=strategy, **defaults | options)


def fit(strategy: Any, model: Classifier, data: Any = None, **options: Any) -> Any:
    data = loader(shuffle=True) if data is None else data
    trainer_of(strategy, **options).fit(model, data, loader(20))
    return model.state_dict(), model.history


class Logging(Classifier):
    """Logs in every way, and keeps the indices of the examples that it has trained on."""

    def __init__(self, dropout: float = 0.0) -> None:
        super().__init__(dropout)
        self.f1 = torchmetrics.F1Score("multiclass", num_classes=4, average="macro")
        self.area = torchmetrics.AUROC("multiclass", num_classes=4)
        both = [torchmetrics.Precision("binary"), torchmetrics.Recall("binary")]
        self.both = torchmetrics.MetricCollection(both)
        self.seen = []

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        logits = self(batch)
        labels = batch[1]
        loss = cross_entropy(logits, labels, ignore_index=3)
        self.f1(logits, labels)
        self.area.update(logits, labels)
        self.both.update(logits.argmax(1) > 1, labels > 1)
        self.log("f1", self.f1, on_step=True, on_epoch=True)
        self.log_dict(self.both, on_step=False, on_epoch=True)
        self.log("train_loss", loss.item(), True, on_epoch=True, sync_dist=True)
        self.log("size", logits.abs().mean(), on_epoch=True, batch_size=len(labels))
        self.log("examples", float(len(labels)), reduce_fx="sum", on_step=False, on_epoch=True)
        self.log("largest", logits.max(), reduce_fx=torch.max)
        self.seen.append(batch[2])
        return {"loss": loss, "loss_weight": (labels != 3).sum()}

    def on_train_epoch_end(self) -> None:
        assert self.trainer.strategy.broadcast([bool(self.trainer.is_global_zero)]) == [True]
        self.log("area", self.area.compute())
        self.area.reset()
        self.history.append(torch.cat(self.seen))
        self.seen.clear()
        super().on_train_epoch_end()

    def configure_optimizers(self) -> Any:
        optimizer = torch.optim.Adam(self.parameters(), 0.05)
        steps = self.trainer.estimated_stepping_batches
        scheduler = torch.optim.lr_scheduler.OneCycleLR(optimizer, 0.05, total_steps=steps)
        return [optimizer], [{"scheduler": scheduler, "interval": "step"}]


@pattern
def everything(strategy: Any, *, dropout: float = 0.0, epochs: int = 2) -> Any:
    """Train for 10 batches per epoch with the usual callbacks, and then test and predict."""
    best = callbacks.ModelCheckpoint(monitor="val_loss", save_top_k=2, save_last=True)
    others = [callbacks.LearningRateMonitor(), callbacks.EarlyStopping("val_loss", patience=50)]
    held = callbacks.LambdaCallback(on_train_batch_start=_gate)
    trainer = pl.Trainer(
        strategy=strategy,
        accelerator="cpu",
        max_epochs=epochs,
        callbacks=[best, *others, held],
        logger=CSVLogger("logs"),
        log_every_n_steps=1,
        val_check_interval=6,
        accumulate_grad_batches=3,
        gradient_clip_val=0.3,
        enable_model_summary=False,
    )
    trainer.fit(model := Logging(dropout), loader(160, 16, shuffle=True), loader(20))
    trained = {name: value.clone() for name, value in model.state_dict().items()}
    tested = trainer.test(dataloaders=loader(21), ckpt_path="best", verbose=False)
    return trained, model.history, tested, trainer.predict(model, loader(22))


def _gate(trainer: Any, *_: Any) -> None:
    gate(trainer.fit_loop.total_batch_idx)


class Accumulating(Classifier):
    """Has no hook between two batches, and depends on each batch's place in its epoch."""

    on_train_batch_end = pl.LightningModule.on_train_batch_end

    def __init__(self) -> None:
        super().__init__()
        self.accuracy = torchmetrics.Accuracy("multiclass", num_classes=4)
        self.seen = []

    def training_step(self, batch: Any, batch_idx: int) -> Any:
        if batch_idx == 3:
            return None
        self.accuracy(self(batch), batch[1])
        self.log("accuracy", self.accuracy, on_epoch=True)
        self.seen.append(batch[2])
        factor = 1 + batch_idx / 8 + self.trainer.is_last_batch
        return super().training_step(batch, batch_idx) * factor

    def on_before_optimizer_step(self, optimizer: Any) -> None:
        self.history.append((self.net[0].weight.grad.clone(), {**self.trainer.callback_metrics}))

    def on_validation_end(self) -> None:
        self.history.append(
            (torch.cat([torch.zeros(0), *self.seen]), {**self.trainer.callback_metrics})
        )


@pattern
def accumulation(strategy: Any) -> Any:
    """Validate within a window, change its size, and end each epoch with a short one."""
    windows = callbacks.GradientAccumulationScheduler({0: 3, 2: 5})
    options = {"callbacks": [windows], "val_check_interval": 4, "gradient_clip_val": 0.3}
    return fit(strategy, Accumulating(), loader(64, 8, shuffle=True), **options)


@pattern
def early_stopping_and_a_plateau(strategy: Any) -> Any:
    class Model(Classifier):
        def configure_optimizers(self) -> Any:
            optimizer = super().configure_optimizers()
            plateau = torch.optim.lr_scheduler.ReduceLROnPlateau(optimizer, "max", 0.5, 0)
            return {"optimizer": optimizer, "lr_scheduler": plateau, "monitor": "val_loss"}

    stopping = callbacks.EarlyStopping("val_loss", mode="max", patience=3)
    return fit(strategy, Model(), max_epochs=-1, callbacks=[stopping])


@pattern
def limits_and_a_generator(strategy: Any) -> Any:
    data = loader(45, 9, shuffle=True, generator=torch.Generator().manual_seed(1))
    return fit(strategy, Classifier(), data, max_epochs=None, max_steps=7, limit_train_batches=3)


@pattern
def a_stream(strategy: Any) -> Any:
    class Stream(IterableDataset):
        def __init__(self) -> None:
            self.generator = torch.Generator().manual_seed(0)

        def __iter__(self) -> Iterator[Any]:
            data = loader().dataset
            return (data[index] for index in torch.randperm(len(data), generator=self.generator))

    return fit(strategy, Accumulating(), DataLoader(Stream(), 15), accumulate_grad_batches=2)


@pattern
def several_loaders(strategy: Any) -> Any:
    class Model(Classifier):
        def training_step(self, batch: Any) -> Any:
            return sum(cross_entropy(self(one), one[1]) for one in batch.values())

    return fit(strategy, Model(), {"a": loader(45, shuffle=True), "b": loader(30)})


@pattern
def a_loader_per_epoch(strategy: Any) -> Any:
    class Model(Classifier):
        def train_dataloader(self) -> DataLoader:
            return loader(30 + 4 * self.current_epoch, shuffle=True)

    trainer_of(strategy, reload_dataloaders_every_n_epochs=1).fit(model := Model())
    return model.state_dict(), model.history


@pattern
def hooks_that_use_batches_and_gradients(strategy: Any) -> Any:
    class Mixing(pl.Callback):
        def __init__(self) -> None:
            self.count = 0
            self.outputs = []
            self.mean = torchmetrics.MeanMetric()

        def on_train_batch_start(self, trainer: Any, module: Any, batch: Any, index: int) -> None:
            self.count += 1
            self.mean.update(batch[0])
            batch[0] = batch[0] + batch[0].flip(0) / self.count

        def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, *_: Any) -> None:
            self.outputs.append(outputs)

    class Model(Classifier):
        def on_after_batch_transfer(self, batch: Any, dataloader_idx: int) -> Any:
            return [batch[0] - batch[0].mean(0), batch[1]]

        def training_step(self, batch: Any, batch_idx: int) -> Any:
            if batch_idx == 1:
                return None
            logits = self(batch)
            mask = batch[1] > 0
            loss = (cross_entropy(logits, batch[1], reduction="none") * mask).sum() / mask.sum()
            return {"loss": loss, "loss_weight": mask.sum(), "logits": logits.detach()}

        def on_after_backward(self) -> None:
            self.history.append(self.net[0].weight.grad.clone())

    result = fit(strategy, Model(), callbacks=[mixing := Mixing()])
    outputs = [(one["loss"], one["logits"]) for one in mixing.outputs if one]
    return result, outputs, mixing.mean.compute()


@pattern
def weight_averaging(strategy: Any) -> Any:
    both = [callbacks.EMAWeightAveraging(decay=0.7), callbacks.TQDMProgressBar()]
    return fit(strategy, Classifier(), callbacks=both, enable_progress_bar=True)


@pattern
def a_closure(strategy: Any) -> Any:
    class Model(Classifier):
        def configure_optimizers(self) -> Any:
            return torch.optim.LBFGS(self.parameters(), 0.1, max_iter=2)

    return fit(strategy, Model(), max_epochs=1)[0]


@pattern
def a_scaler(strategy: Any) -> Any:
    class Float32(pl.plugins.MixedPrecision):
        def autocast_context_manager(self) -> Any:
            return torch.autocast("cpu", enabled=False)

    scaler = torch.amp.GradScaler("cpu", growth_interval=2)
    options = {"accumulate_grad_batches": 2, "gradient_clip_val": 0.3}
    result = fit(strategy, Accumulating(), plugins=[Float32("16-mixed", "cpu", scaler)], **options)
    return result, scaler.get_scale()


@pattern
def bfloat16(strategy: Any) -> Any:
    return fit(strategy, Classifier(), precision="bf16-mixed", max_epochs=2)


@pattern
def a_second_fit(strategy: Any) -> Any:
    trainer = trainer_of(strategy, max_epochs=1)
    model = Classifier()
    trainer.validate(model, loader(20), verbose=False)
    trainer.fit(model, loader(shuffle=True))
    trainer.fit_loop.max_epochs = 3
    trainer.fit(model, loader(shuffle=True))
    return model.state_dict(), model.history


@pattern
def folds(strategy: Any) -> Any:
    results = []
    for fold in range(2):
        own = (
            strategy
            if strategy == "auto"
            else paramserver.lightning.Strategy(microbatches=4, hooks_use_batch=False)
        )
        trainer = trainer_of(
            own, max_epochs=2, enable_checkpointing=True, default_root_dir=str(fold)
        )
        torch.manual_seed(fold)
        trainer.fit(Classifier(), loader(30 + fold, shuffle=True))
        results += trainer.test(dataloaders=loader(21), ckpt_path="best", verbose=False)
        del trainer, own
        gc.collect()  # the run saves earlier folds only while they are alive
    return results


@pattern
def from_lightnings_checkpoint(strategy: Any) -> Any:
    saving = callbacks.ModelCheckpoint(
        ".", "start", every_n_train_steps=4, enable_version_counter=False
    )
    options = {"max_steps": 4, "callbacks": [saving], "enable_checkpointing": True}
    trainer_of("auto", **options).fit(Classifier(), loader())
    trainer_of(strategy).fit(model := Classifier(), loader(), loader(20), ckpt_path="start.ckpt")
    return model.state_dict(), model.history


def _die_in_the_first_save(checkpoint: Any, path: Any, save: Any = torch_io._atomic_save) -> None:
    if not Path("died").exists():
        Path("died").touch()
        Path(path).write_bytes(b"half")
        os.kill(os.getpid(), signal.SIGKILL)
    save(checkpoint, path)


if __name__ == "__main__":
    torch_io._atomic_save = _die_in_the_first_save
    torch.manual_seed(0)
    result = everything(paramserver.lightning.Strategy(microbatches=4), dropout=0.2, epochs=5)
    torch.save(result, f"result-{os.getpid()}.pt")
