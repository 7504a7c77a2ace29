"""The `Strategy` through which Lightning's ``Trainer`` trains on the workers of a run.

To Lightning, each worker is the only process, with one device and the script's own batches. This module
has what the strategy's public hooks can do: it refuses what cannot be right, lets the main worker write
the files, and makes the workers decide alike. `lightning_fit` has the loops and the step.
"""

from __future__ import annotations

import contextlib
import csv
import inspect
import sys
import warnings
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from nodes.frameworks.adapters.checks import check_whole_model, warn_if_untested
from nodes.frameworks.adapters.files import copy_to_all_hosts, in_main_worker, staged
from nodes.frameworks.loop.script import Script, script_of
from nodes.frameworks.worker import host_first
from paramserver.base import import_optional
from paramserver.errors import UserError

_NEW, _OLD = "lightning.pytorch", "pytorch_lightning"
"""Lightning is published under two names, whose classes are unrelated."""
_pl = import_optional(
    _OLD if find_spec(_OLD) and not find_spec("lightning") else _NEW,
    "paramserver.lightning",
    "lightning",
)

from nodes.frameworks.adapters.lightning_fit import Fit, Unopened  # noqa: E402
from nodes.frameworks.torch.state import TORCH  # noqa: E402

REFUSED_CALLBACKS = (
    *("BaseFinetuning", "ModelPruning", "StochasticWeightAveraging"),
    *("BatchSizeFinder", "LearningRateFinder"),
)
"""The callbacks that rebuild the model or the optimizer, which a joining worker would miss."""


def _script() -> Script:
    return script_of(TORCH)


def _has_joined() -> bool:
    return bool(_script().progress.phases)


def _is_from_lightning() -> bool:
    """Return True if Lightning has called the calling method, and not the script.

    Lightning has barriers where it first sets up a loader, which a joining worker does at another time.
    """
    return str(sys._getframe(2).f_globals.get("__name__")).startswith((f"{_NEW}.", f"{_OLD}."))


class _Hooks:
    """The methods of `Strategy`, which extend ``SingleDeviceStrategy`` of either package."""

    lightning_module: Any
    checkpoint_io: Any

    def __init__(
        self,
        microbatches: int | None = None,
        max_microbatch_size: int | None = None,
        reduction: str = "mean",
    ) -> None:
        super().__init__()
        if _OLD in sys.modules and _pl.__name__ != _OLD:  # its trainer checks the class at once
            sys.modules[_OLD].strategies.SingleDeviceStrategy.register(type(self))
        self._options = {"microbatches": microbatches, "max_microbatch_size": max_microbatch_size}
        self._reduction, self._preparing = reduction, contextlib.ExitStack()
        self._fit: Fit | None = None
        self._postponed: list[Any] = []
        self.parallel_devices: list[Any] = []  # the trainer sets this and the number of nodes
        self.num_nodes = 1

    @property
    def _base(self) -> Any:
        return super()

    @property
    def root_device(self) -> Any:
        return self.parallel_devices[0]

    @property
    def is_global_zero(self) -> Any:
        """True in the main worker, and in every worker until the run has begun."""
        return self._fit.run.is_main if self._fit else not _has_joined() or _script().is_main

    def connect(self, model: Any) -> None:
        is_old = any(base.__module__.startswith(_OLD) for base in type(model).__mro__)
        base = import_module(_OLD if is_old else _NEW).strategies.SingleDeviceStrategy
        if base not in type(self).__mro__:
            self.__class__ = type("Strategy", (_Hooks, base), {})
        self._base.connect(model)

    def setup_environment(self) -> None:
        trainer = self.lightning_module.trainer
        warn_if_untested("lightning", _pl.__version__)
        if trainer.state.fn == "fit" and (problems := list(self._problems(trainer))):
            raise UserError(f"paramserver.lightning does not support {'; '.join(problems)}")
        self._base.setup_environment()
        self._follow_main(is_new=True)
        if not (_has_joined() or _script().is_local):
            # LightningCLI saves its configuration among the logs, whose directory is not known yet.
            for callback in trainer.callbacks:
                if getattr(callback, "already_saved", True) is False:
                    callback.already_saved = True
                    self._postponed.append(callback)
        self._preparing.enter_context(host_first())  # for prepare_data()

    def _problems(self, trainer: Any) -> Iterator[str]:
        module, settings = self.lightning_module, _script().settings
        if len(self.parallel_devices) > 1 or self.num_nodes > 1:
            yield "several devices or nodes: pass devices=1, and start a worker for each device"
        if not module.automatic_optimization:
            yield "manual optimization: write that loop with paramserver.torch"
        if "dataloader_iter" in inspect.signature(module.training_step).parameters:
            yield "a training_step with dataloader_iter: take the batch instead"
        if not module.backward.__module__.endswith(".core.module"):
            yield "a module's own backward(): use on_before_backward or on_after_backward"
        if getattr(trainer, "_val_check_time_interval", None) is not None:
            yield "a time as val_check_interval: pass a number of batches"
        if settings is not None and settings.mode == "diloco":
            yield "DiLoCo: write the loop with paramserver.torch"
        for callback in trainer.callbacks:
            if any(base.__name__ in REFUSED_CALLBACKS for base in type(callback).__mro__):
                yield f"{type(callback).__name__}, whose changes a joining worker would miss"

    def barrier(self, name: str | None = None) -> None:
        self._preparing.close()  # the first barrier follows prepare_data()
        if not _is_from_lightning():
            self._exchange(None)

    def on_exception(self, exception: BaseException) -> None:
        self._preparing.__exit__(type(exception), exception, None)

    def setup(self, trainer: Any) -> None:
        self._base.setup(trainer)
        if trainer.state.fn != "fit":
            return
        check_whole_model(self.lightning_module)
        for one in self.lightning_module.modules():
            if hasattr(one, "_enable_compute_groups"):  # each worker would find other groups
                one._enable_compute_groups = one._groups_checked = False
        self._fit = Fit(trainer, self._reduction, **self._options)
        trainer.fit_loop.run = partial(self._run, self._fit, trainer)
        self._follow_main(is_new=True)
        while self._postponed and not _script().is_catching_up:
            (callback := self._postponed.pop()).already_saved = False
            callback.setup(trainer, self.lightning_module, "fit")

    def _run(self, fit: Fit, trainer: Any) -> None:
        if not (script := _script()).is_local:
            trainer._signal_connector.teardown()  # on SIGTERM, the worker leaves at a boundary instead
        fit.loop(self._follow_main)
        # The script may load the best checkpoint next, also in a worker that has skipped this fit.
        for index, callback in enumerate(trainer.checkpoint_callbacks):
            for name in ("best_model_path", "last_model_path"):
                key = f"{name} {index} of loop {script.loops[0].children}"
                if not script.is_catching_up:
                    fit.run.state[key] = getattr(callback, name, "")
                if path := getattr(fit.run.state, key, ""):
                    setattr(callback, name, path)
                    copy_to_all_hosts(script, Path(path))
        self._follow_main()

    def process_dataloader(self, dataloader: Any) -> Any:
        trainer = self.lightning_module.trainer
        # In any other epoch, Lightning begins the pass twice, and the first time draws a seed too.
        is_first = not trainer.current_epoch or trainer.fit_loop.is_resuming
        return Unopened(dataloader) if trainer.training and is_first else dataloader

    def training_step(self, batch: Any, *index: int) -> Any:
        assert self._fit is not None
        output = self._fit.step(batch, lambda part: self._base.training_step(part, *index))
        self._follow_main()
        return output

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the main worker's value. Lightning's own are equal already, except its decisions."""
        return self._exchange(obj)[0] if isinstance(obj, bool) or not _is_from_lightning() else obj

    def reduce_boolean_decision(self, decision: Any, all: bool = True) -> bool:
        return bool((min if all else max)(self._exchange(bool(decision))))

    def _exchange(self, value: Any) -> list[Any]:
        if not _has_joined() or self.lightning_module.trainer.interrupted:
            return [value]
        values = _script().exchange("a broadcast, barrier or decision of the trainer", value)
        self._follow_main()
        return list(values.values())

    def save_checkpoint(self, checkpoint: Any, filepath: Any, storage_options: Any = None) -> None:
        def save() -> None:
            io = self.checkpoint_io
            if type(io).__name__ != "TorchCheckpointIO" or "://" in str(filepath):
                io.save_checkpoint(checkpoint, filepath, storage_options=storage_options)
                return
            with staged(Path(filepath).parent) as new:
                io.save_checkpoint(checkpoint, new / Path(filepath).name, storage_options)

        self._in_main_worker("Trainer.save_checkpoint()", save)

    def remove_checkpoint(self, filepath: Any) -> None:
        remove = partial(self.checkpoint_io.remove_checkpoint, filepath)
        self._in_main_worker("the removal of a checkpoint", remove)

    def _in_main_worker(self, label: str, work: Callable[[], None]) -> None:
        if not _has_joined():
            with host_first() as is_first:
                if is_first:
                    work()
        elif self.lightning_module.trainer.interrupted:  # the other workers may not come here
            if _script().is_main:
                work()
        elif not _script().is_catching_up:
            in_main_worker(_script(), label, work)
            self._follow_main()

    def _follow_main(self, *, is_new: bool = False) -> None:
        """Let only the main worker's loggers work. Unless ``is_new``, they continue their files."""
        script, ranked = _script(), _pl.utilities.rank_zero_only
        is_main = script.is_main if _has_joined() else script.is_local
        was_main, ranked.rank = not ranked.rank, int(not is_main or script.is_catching_up)
        if not (ranked.rank or was_main or is_new):
            for logger in self.lightning_module.trainer.loggers:
                if any(base.__name__ == "CSVLogger" for base in type(logger).__mro__):
                    _continue_csv(logger)


class Strategy(_Hooks, _pl.strategies.SingleDeviceStrategy):  # type: ignore[name-defined]
    """Trains on the workers of a run. Start the script with ``paramserver run``, or with ``python``.

    It works with both ``lightning`` and ``pytorch_lightning``. A batch has the examples that it has in
    one process, however many workers there are.

    Args:
        microbatches: The number of parts in which a batch is computed; by default the run chooses it. A
            fixed number makes the result bit-identical for any number of workers.
        max_microbatch_size: The most examples that this worker computes at a time.
        reduction: "mean", or "sum" if the loss is a sum over the examples.

    Raises:
        UserError: In ``Trainer.fit``, if the module or a setting is not supported. The message names
            all such problems.

    Example:
        ```python
        trainer = Trainer(max_epochs=10, strategy=paramserver.lightning.Strategy())
        trainer.fit(model, loader)
        ```
    """


def _continue_csv(logger: Any) -> None:
    """Open a ``CSVLogger`` on the rows that an earlier main worker wrote. It would delete them."""
    if (path := Path(logger.log_dir, "metrics.csv")).exists():
        header = next(csv.reader(path.read_text().splitlines()[:1]), [])
        kept, logger._experiment = path.replace(path.with_suffix(".kept")), None
        with warnings.catch_warnings(action="ignore"):  # that the directory is not empty
            logger.experiment.metrics_keys = header
        kept.replace(path)
