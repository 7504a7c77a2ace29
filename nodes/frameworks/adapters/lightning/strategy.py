"""The `Strategy` through which Lightning's ``Trainer`` trains on the workers of a run.

It refuses what cannot be right, lets the main worker write the files, and passes on its decisions.
"""

from __future__ import annotations

import contextlib
import inspect
import sys
import weakref
from collections.abc import Callable, Iterator
from functools import partial
from importlib import import_module
from pathlib import Path
from typing import Any

from nodes.frameworks.adapters.checks import check_whole_model
from nodes.frameworks.adapters.files import copy_to_all_hosts, in_main_worker, staged
from nodes.frameworks.adapters.lightning import hooks, internals, logs
from nodes.frameworks.adapters.lightning.fit import Fit
from nodes.frameworks.adapters.lightning.hooks import NEW, OLD, pl
from nodes.frameworks.loop.script import Script, script_of
from nodes.frameworks.settings import OR_SYNCHRONOUS
from nodes.frameworks.state.trees import is_kind
from nodes.frameworks.torch.state.conversion import TORCH
from nodes.frameworks.versions import warn_if_untested
from nodes.frameworks.worker import host_first
from paramserver.errors import UserError

REFUSED_CALLBACKS = (
    *("BaseFinetuning", "ModelPruning", "StochasticWeightAveraging"),
    *("BatchSizeFinder", "LearningRateFinder"),
)
"""The callbacks that rebuild the model or the optimizer, which a joining worker would miss."""


def _script() -> Script:
    return script_of(TORCH)


def _has_joined() -> bool:
    return bool(_script().progress.phases)


class _Rank(int):
    """An integer for ``rank_zero_only.rank`` that calls ``on_read`` when it is compared with ``==``.

    The run thereby learns that the script has code which only the main worker executes.
    """

    on_read: weakref.WeakMethod[Callable[[], None]]
    __hash__ = int.__hash__

    def __eq__(self, other: object) -> bool:
        if (note_read := self.on_read()) is not None:
            note_read()
        return int(self) == other


class _LocalLogDirectory:
    """A mixin for ``Trainer`` whose ``log_dir`` skips its broadcast, so one worker can read it."""

    strategy: Any

    @property
    def log_dir(self) -> Any:
        with self.strategy.without_collectives():
            return super().log_dir  # type: ignore[misc]


class _Hooks:
    """The methods of `Strategy`, which extend ``SingleDeviceStrategy`` of either package."""

    lightning_module: Any
    checkpoint_io: Any

    def __init__(
        self,
        microbatches: int | None = None,
        max_microbatch_size: int | None = None,
        reduction: str = "mean",
        hooks_use_batch: bool = True,
        sync_each_batch: bool | None = None,
    ) -> None:
        super().__init__()
        if OLD in sys.modules and pl.__name__ != OLD:  # its trainer checks the class at once
            sys.modules[OLD].strategies.SingleDeviceStrategy.register(type(self))
        self._options: dict[str, Any] = {
            "microbatches": microbatches,
            "max_microbatch_size": max_microbatch_size,
            "reduction": reduction,
            "hooks_use_batch": hooks_use_batch,
            "sync_each_batch": sync_each_batch,
        }
        self._preparing = contextlib.ExitStack()
        self._surrounded = contextlib.ExitStack()
        self._in_script_setup = False
        self._avoids_collectives = False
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
    def is_global_zero(self) -> bool:
        """True in the main worker, and in every worker until the run has begun."""
        self._note_read()
        return not _has_joined() or _script().is_main

    def _note_read(self) -> None:
        """Record a read of the rank as a read of ``is_main``.

        During the set-up, only reads in the script's own hooks are recorded, and not Lightning's.
        """
        if self._in_script_setup or not _script().main.in_setup:
            _script().main.read_is_main()

    @contextlib.contextmanager
    def _script_setup(self) -> Iterator[None]:
        """Wrap a set-up hook of the script, so that a new main worker has rank zero while it runs.

        Outside such hooks, a worker that is still catching up never has rank zero.
        """
        self._in_script_setup = True
        self._update_rank()
        try:
            yield
        finally:
            self._in_script_setup = False
            self._update_rank()

    def connect(self, model: Any) -> None:
        is_old = any(base.__module__.startswith(OLD) for base in type(model).__mro__)
        base = import_module(OLD if is_old else NEW).strategies.SingleDeviceStrategy
        if base not in type(self).__mro__:
            self.__class__ = type("Strategy", (_Hooks, base), {})
        self._base.connect(model)

    def setup_environment(self) -> None:
        trainer = self.lightning_module.trainer
        warn_if_untested("lightning", pl.__version__)
        if trainer.state.fn == "fit":
            problems = list(self._problems(trainer))
            if problems:
                raise UserError(f"paramserver.lightning does not support {'; '.join(problems)}")
        self._base.setup_environment()
        if not isinstance(trainer, _LocalLogDirectory):
            trainer.__class__ = type(
                type(trainer).__name__, (_LocalLogDirectory, type(trainer)), {}
            )
        self._update_rank(is_new=True)
        if not (_has_joined() or _script().is_local):
            # LightningCLI saves its configuration among the logs, whose directory is not known yet.
            for callback in trainer.callbacks:
                if getattr(callback, "already_saved", True) is False:
                    callback.already_saved = True
                    self._postponed.append(callback)
        self._preparing.enter_context(host_first())  # for prepare_data()

    def _problems(self, trainer: Any) -> Iterator[str]:
        module = self.lightning_module
        settings = _script().settings
        if len(self.parallel_devices) > 1 or self.num_nodes > 1:
            yield "several devices or nodes: pass devices=1, and start a worker for each device"
        if not module.automatic_optimization:
            yield "manual optimization: write that loop with paramserver.torch"
        if "dataloader_iter" in inspect.signature(module.training_step).parameters:
            yield "a training_step with dataloader_iter: take the batch instead"
        if not hooks.is_from_lightning(module.backward):
            yield "a module's own backward(): use on_before_backward or on_after_backward"
        if internals.validates_by_time(trainer):
            yield "a time as val_check_interval: pass a number of batches"
        if settings is not None and settings.takes_local_steps:
            yield f"--local-steps: write the loop with paramserver.torch, {OR_SYNCHRONOUS}"
        for callback in trainer.callbacks:
            if is_kind(callback, *REFUSED_CALLBACKS):
                yield f"{type(callback).__name__}, whose changes a joining worker would miss"

    def barrier(self, name: str | None = None) -> None:
        self._preparing.close()  # the first barrier follows prepare_data()
        if self._is_collective and name not in internals.OWN_BARRIERS:
            _script().barrier()
            self._update_rank()

    def on_exception(self, exception: BaseException) -> None:
        self._preparing.__exit__(type(exception), exception, None)
        self._surrounded.close()

    def setup(self, trainer: Any) -> None:
        self._base.setup(trainer)
        if trainer.state.fn != "fit":
            return
        check_whole_model(self.lightning_module)
        logs.disable_compute_groups(self.lightning_module)
        self._fit = Fit(trainer, self._update_rank, **self._options)
        internals.replace_fit_loop(trainer, partial(self._run, self._fit, trainer))
        for owner, name in hooks.defined_by_script(trainer, hooks.SETUP_HOOKS):
            self._surrounded.callback(hooks.surround_next_call(owner, name, self._script_setup))
        self._update_rank(is_new=True)
        while self._postponed and not _script().is_catching_up:
            callback = self._postponed.pop()
            callback.already_saved = False
            with self.without_collectives():  # which a worker that catches up would not make
                callback.setup(trainer, self.lightning_module, "fit")
            callback.already_saved = True

    def _run(self, fit: Fit, trainer: Any) -> None:
        script = _script()
        if not script.is_local:
            internals.remove_signal_handlers(trainer)  # on SIGTERM, the worker leaves at a boundary
        with self._surrounded:
            fit.loop()
        # The script may load the best checkpoint next, also in a worker that has skipped this fit.
        if script.is_catching_up:
            script.share_files("the end of fit()")
        for index, callback in enumerate(trainer.checkpoint_callbacks):
            for name in ("best_model_path", "last_model_path"):
                key = f"{name} {index} of loop {script.loops[0].children}"
                if not script.is_catching_up:
                    fit.run.state[key] = getattr(callback, name, "")
                if path := getattr(fit.run.state, key, ""):
                    setattr(callback, name, path)
                    copy_to_all_hosts(script, Path(path))
        self._update_rank()

    def process_dataloader(self, dataloader: Any) -> Any:
        trainer = self.lightning_module.trainer
        # In any other epoch, Lightning begins the pass twice, and the first time draws a seed too.
        is_first = not trainer.current_epoch or internals.is_resuming(trainer)
        return internals.Unopened(dataloader) if trainer.training and is_first else dataloader

    def training_step(self, batch: Any, *index: int) -> Any:
        assert self._fit is not None

        def training_step(microbatch: Any, ahead: int) -> Any:
            return self._base.training_step(microbatch, *(one + ahead for one in index))

        output = self._fit.steps.compute(batch, training_step)
        self._update_rank()
        return output

    @contextlib.contextmanager
    def without_collectives(self) -> Iterator[None]:
        """Let the broadcasts and barriers of a block return at once."""
        before = self._avoids_collectives
        self._avoids_collectives = True
        try:
            yield
        finally:
            self._avoids_collectives = before

    @property
    def _is_collective(self) -> bool:
        if self._avoids_collectives or self.lightning_module is None:
            return False
        return _has_joined() and not self.lightning_module.trainer.interrupted

    def broadcast(self, obj: Any, src: int = 0) -> Any:
        """Return the main worker's value."""
        if not self._is_collective:
            return obj
        value = _script().broadcast(obj)
        self._update_rank()
        return value

    def reduce_boolean_decision(self, decision: Any, all: bool = True) -> bool:
        if not self._is_collective:
            return bool(decision)
        decisions = _script().exchange("a decision of the trainer", bool(decision)).values()
        self._update_rank()
        return bool(min(decisions) if all else max(decisions))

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
            self._update_rank()

    def _update_rank(self, *, is_new: bool = False) -> None:
        """Set ``rank_zero_only.rank`` to 0 in the main worker, and to 1 in the others.

        If this worker has just become rank zero, its CSV loggers append to their existing files,
        unless ``is_new`` is True.
        """
        script = _script()
        ranked = pl.utilities.rank_zero_only
        is_main = script.is_main if _has_joined() else script.is_local
        is_active = is_main and (self._in_script_setup or not script.is_catching_up)
        was_active = not ranked.rank
        ranked.rank = _Rank(not is_active)
        ranked.rank.on_read = weakref.WeakMethod(self._note_read)
        if is_active and not (was_active or is_new):
            for logger in self.lightning_module.trainer.loggers:
                if is_kind(logger, "CSVLogger"):
                    internals.continue_csv(logger)


class Strategy(_Hooks, pl.strategies.SingleDeviceStrategy):
    """Trains on the workers of a run. Start the script with ``paramserver run``, or with ``python``.

    It works with both ``lightning`` and ``pytorch_lightning``. A batch has the examples that it has in
    one process, however many workers there are.

    Args:
        microbatches: The number of parts in which the batches of one exchange are computed, rounded up
            to a multiple of their number; by default the run chooses it. A fixed number makes the
            result bit-identical for any number of workers.
        max_microbatch_size: The most examples that this worker computes at a time.
        reduction: "mean", or "sum" if the loss is a sum over the examples.
        hooks_use_batch: False if hooks such as ``on_train_batch_end`` use neither the batch nor any
            output but the loss. They then get an empty tensor, and each worker loads only its own
            microbatches, as it does if the script has no such hook.
        sync_each_batch: True to exchange the gradient of each accumulated batch, and False to exchange
            one for each step of the optimizer. By default, it is True only with a
            ``max_microbatch_size``, or if the script has a hook that runs between two batches. With
            False, such hooks get an empty tensor for the batch, and must change neither the gradients
            nor anything that ``training_step`` uses.

    Raises:
        UserError: In ``Trainer.fit``, if the module or a setting is not supported. The message names
            all such problems.

    Example:
        ```python
        trainer = Trainer(max_epochs=10, strategy=paramserver.lightning.Strategy())
        trainer.fit(model, loader)
        ```
    """
