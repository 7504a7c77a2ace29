"""Every use of Lightning's private names and loops. Check this module for each new version."""

from __future__ import annotations

import contextlib
import csv
import math
import sys
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from torchmetrics import Metric

NOT_STATE = (
    *("_metric_attributes", "_current_fx_name", "_device", "_trainer"),
    *("_start_time", "_end_time", "_last_time_checked", "_offset"),
    "dirpath",  # which `set_directories` sets, and which must not return to this worker's first value
)
"""The attributes of modules and callbacks that describe this process, or read its clock."""
OWN_BARRIERS = (
    *("pre_setup", "post_setup", "run-stage", "download_model_from_registry"),
    *("train_dataloader()", "val_dataloader()", "test_dataloader()", "predict_dataloader()"),
    *("Trainer.save_checkpoint", "_CheckpointConnector.resume_end"),
)
"""The names of Lightning's own barriers. A joining worker sets up its loaders at other times."""
_OPTIONS = (
    *("prog_bar", "logger", "on_step", "on_epoch"),
    *("enable_graph", "add_dataloader_idx", "metric_attribute"),
)
_TOTALS = ("value", "cumulated_batch_size", "_forward_cache", "has_reset", "_update_count")


class Unopened:
    """Wraps a training loader during Lightning's set-up, so that no pass over it starts yet."""

    def __init__(self, loader: Any) -> None:
        self.loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self.loader, name)

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Iterator[Any]:
        return iter(())


class Loops:
    """Lets the adapter advance Lightning's epoch and batch loops itself, and save their state.

    Attributes:
        done: True if the latest batch is its epoch's last. Lightning reads it from its data fetcher,
            for which this object stands in.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._epochs = trainer.fit_loop
        self._batches = trainer.fit_loop.epoch_loop
        self._offered: list[Any] = []
        self.done = False

    @property
    def loader(self) -> Any:
        """The ``CombinedLoader`` of the training."""
        return self._epochs._combined_loader

    @property
    def batches_begun(self) -> int:
        """The number of batches that this epoch has begun."""
        return int(self._batches.batch_progress.current.ready)

    def batches_left(self) -> int:
        """Return the most batches that this epoch may still draw, if `is_epoch_done` is false."""
        left = min(self._trainer.num_training_batches - self.batches_begun, sys.maxsize)
        return max(int(left), 1)  # after ckpt_path, only a validation may be left

    @contextlib.contextmanager
    def ahead(self, batches: int, *, is_last: bool) -> Iterator[None]:
        """Let a block see the loop's progress as it will be so many ``batches`` later."""
        progress = self._batches.batch_progress
        was_last = progress.is_last_batch
        progress.increment_by(batches, is_last)
        try:
            yield
        finally:
            progress.increment_by(-batches, was_last)

    def only_accumulates(self) -> bool:
        """Return True if neither a step of the optimizer nor a validation follows the current batch."""
        return self._batches._should_accumulate() and not self._batches._should_check_val_fx(self)

    def has_nothing_to_do(self) -> bool:
        """Return True if the fit would end before its first epoch."""
        return bool(self._epochs.skip)

    def is_fit_done(self) -> bool:
        """Return True if no epoch follows. Lightning then prints the reason."""
        return bool(self._epochs.done)

    def is_epoch_done(self) -> bool:
        """Return True if no batch follows in this epoch."""
        return bool(self._batches.done)

    def set_up_data(self) -> None:
        """Let Lightning create or reload the training loader if needed, and unwrap any `Unopened`."""
        self._epochs.setup_data()
        if (data := self.loader) is not None:
            data.flattened = [x.loader if isinstance(x, Unopened) else x for x in data.flattened]

    def repeat_reload(self, epoch: int) -> None:
        """Make a joining worker reload its training loader in ``epoch`` if the others have done so."""
        if self._epochs._last_train_dl_reload_epoch == epoch:
            self._epochs._last_train_dl_reload_epoch = -math.inf

    def begin_fit(self) -> None:
        """Call the hooks before the first epoch."""
        self._epochs.reset()
        self._epochs.on_run_start()

    def begin_epoch(self) -> None:
        """Call the hooks before an epoch's first batch."""
        self.set_up_data()
        self._epochs.on_advance_start()
        self._batches.reset()

    def end_epoch_after(self, batches: int) -> None:
        """End the epoch after so many further ``batches``, without skipping its validation.

        This shortens the epochs as ``limit_train_batches`` would.
        """
        length = self.batches_begun + batches
        self._epochs.max_batches = length
        self._trainer.val_check_batch = min(self._trainer.val_check_batch, length)

    def train_batch(self, batch: Any, *, is_last: bool, after_hooks: Callable[[], None]) -> None:
        """Train on a batch, validate if that is due, and call ``after_hooks`` after each of those."""
        loop = self._batches
        self._offered = [batch]
        self.done = is_last
        while self._offered and not loop.done:  # after ckpt_path, the first round may only validate
            try:
                loop.advance(self)
            except StopIteration:  # on_train_batch_start has ended the epoch
                after_hooks()
            else:
                after_hooks()
                validates = loop._should_check_val_fx(self)
                loop.on_advance_end(self)
                if validates:
                    after_hooks()
            loop.on_iteration_done()

    def __next__(self) -> tuple[Any, int, int]:
        return self._offered.pop(), 0, 0

    def end_epoch(self) -> None:
        """Call the hooks after an epoch's last batch."""
        self._epochs.on_advance_end()
        self._epochs.on_iteration_done()

    def end_fit(self) -> None:
        """Call the hooks after the last epoch."""
        self._epochs._restarting = False
        self._epochs.on_run_end()

    def save(self) -> dict[str, Any]:
        """Return the loops' progress, and the running totals of what was logged."""
        progress = self._epochs.state_dict()
        progress["state_dict"].pop("combined_loader", None)  # the run itself positions the data
        return {
            "progress": progress,
            "counters": [getattr(owner, name) for owner, name in self._counters()],
            "results": _save_results(self._batches._results),
        }

    def load(self, saved: dict[str, Any]) -> None:
        """Restore the loops' progress and the logged totals from the result of `save`."""
        self._epochs.load_state_dict(saved["progress"])
        for loop in (self._epochs, self._batches, self._batches.val_loop):
            loop.restarting = False
            loop.on_iteration_done()
        for (owner, name), value in zip(self._counters(), saved["counters"], strict=True):
            setattr(owner, name, value)
        _load_results(self._batches._results, saved["results"], self._trainer.lightning_module)

    def _counters(self) -> Iterator[tuple[Any, str]]:
        """Yield the owner and name of each attribute that Lightning's checkpoints omit."""
        connector = self._trainer._logger_connector
        loop = self._epochs
        yield from ((connector, name) for name in vars(connector) if name != "trainer")
        yield from ((loop, name) for name in ("_last_train_dl_reload_epoch", "_restarting"))
        yield from (
            (loop.epoch_loop.val_loop, n) for n in ("_seen_batches_per_dataloader", "_has_run")
        )
        yield from ((self._trainer, name) for name in ("should_stop", "accumulate_grad_batches"))


def replace_fit_loop(trainer: Any, run: Callable[[], None]) -> None:
    """Let the trainer call ``run`` instead of its loop over the epochs."""
    trainer.fit_loop.run = run


def is_resuming(trainer: Any) -> bool:
    """Return True in the first epoch after ``fit(ckpt_path=...)``."""
    return bool(trainer.fit_loop.is_resuming)


def validates_by_time(trainer: Any) -> bool:
    """Return True if ``val_check_interval`` is a time."""
    return getattr(trainer, "_val_check_time_interval", None) is not None


def remove_signal_handlers(trainer: Any) -> None:
    """Restore the handlers that the process had before the fit."""
    trainer._signal_connector.teardown()


def forget_metric_addresses(module: Any) -> None:
    """Clear Lightning's cache of a module's metrics, after loading another worker's state.

    The cache identifies metrics by their memory addresses, which differ between processes.
    """
    module._metric_attributes = None


def root_directories(trainer: Any) -> dict[str, tuple[object, str]]:
    """Return the attributes that name the directories above ``version_N``, each with its owner."""
    attributes = {}
    for index, logger in enumerate(trainer.loggers):
        for name in ("root_dir", "save_dir", "name"):
            # The default is the working directory, which is each worker's own.
            if getattr(logger, f"_{name}", None) != str(Path.cwd()):
                attributes[f"{name} of logger {index}"] = (logger, f"_{name}")
    return attributes


def get_directories(trainer: Any) -> tuple[list[Any], list[Any]]:
    """Return the versions of the logs' directories, and the directories of the checkpoints."""
    versions = [one.version if hasattr(one, "_version") else None for one in trainer.loggers]
    return versions, [getattr(one, "dirpath", None) for one in trainer.checkpoint_callbacks]


def set_directories(trainer: Any, versions: list[Any], paths: list[Any]) -> None:
    """Make the trainer write to the directories that `get_directories` returned in another worker."""
    for logger, version in zip(trainer.loggers, versions, strict=True):
        if version is not None:
            logger._version = version
    for callback, path in zip(trainer.checkpoint_callbacks, paths, strict=True):
        if path is not None:
            callback.dirpath = path


def continue_csv(logger: Any) -> None:
    """Make a ``CSVLogger`` append to an earlier main worker's file, instead of deleting it."""
    path = Path(logger.log_dir, "metrics.csv")
    if path.exists():
        header = next(csv.reader(path.read_text().splitlines()[:1]), [])
        kept = path.replace(path.with_suffix(".kept"))
        logger._experiment = None
        with warnings.catch_warnings(action="ignore"):  # that the directory is not empty
            logger.experiment.metrics_keys = header
        kept.replace(path)


def _save_results(results: Any) -> list[Any]:
    """Return the epoch's running totals of what was logged, which Lightning's checkpoints omit."""
    saved = []
    for one in results.values():
        meta = one.meta
        options = {name: getattr(meta, name) for name in _OPTIONS}
        options |= {"reduce_fx": meta.reduce_fx.__name__, "sync_dist": meta.sync.should}
        options |= {"rank_zero_only": meta.sync.rank_zero_only}
        totals = {k: v for k, v in vars(one).items() if k in _TOTALS and not isinstance(v, Metric)}
        saved.append((meta.fx, meta.name, options, totals))
    return saved


def _load_results(results: Any, saved: list[Any], module: Any) -> None:
    """Replace the running totals by the result of `_save_results`."""
    results.clear()
    for hook, name, options, totals in saved:
        value = (
            totals["value"]
            if "value" in totals
            else module.get_submodule(options["metric_attribute"])
        )
        results.log(hook, name, value, sync_dist_fn=module.trainer.strategy.reduce, **options)
        vars(results[f"{hook}.{name}"]).update(totals)
