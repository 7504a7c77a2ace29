"""One call of Lightning's ``Trainer.fit``, with its epochs and batches drawn from the run's loops.

Lightning has no extension point for its loops, and its own resumption neither continues a data loader
nor keeps an epoch's metrics. So `Fit.loop` replaces the two ``while`` statements of those loops, and
calls Lightning's methods for their bodies. Every hook then runs in every worker, as in one process,
except ``training_step``, which runs once for each of a worker's microbatches.
"""

from __future__ import annotations

import logging
import math
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import torch

from nodes.frameworks.adapters.decisions import Decisions, HookAttributes
from nodes.frameworks.adapters.files import continue_directories
from nodes.frameworks.adapters.lightning import hooks, internals, logs
from nodes.frameworks.adapters.lightning.step import LightningSteps, adapter_options
from nodes.frameworks.adapters.run import AdapterRun
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.state import Attributes, Placement, encode
from nodes.frameworks.state.framework import LOCAL
from nodes.frameworks.torch.state.conversion import TORCH

log = logging.getLogger(__name__)

MAX_EPOCHS = 1_000_000
"""Stands for ``max_epochs=-1``."""
_END = object()


class _Batches:
    """Iterates over the batches of a ``CombinedLoader``, without their indices.

    With ``looks_ahead``, it reads one batch ahead to set ``is_last``, as Lightning does for a loader
    without a length.
    """

    def __init__(self, loader: Any, *, looks_ahead: bool) -> None:
        self._loader = loader
        self._looks_ahead = looks_ahead
        self.is_last = False
        for name in ("dataset", "sampler", "batch_sampler", "num_workers"):  # for their generators
            setattr(self, name, getattr(loader.iterables, name, None))
        for index, one in enumerate(loader.flattened):
            setattr(self, f"generator_{index}", getattr(one, "generator", None))

    def __iter__(self) -> Iterator[Any]:
        batches = (batch for batch, _, _ in self._loader)
        following = next(batches, _END) if self._looks_ahead else _END
        while (batch := following) is not _END:
            following = next(batches, _END)
            self.is_last = following is _END
            yield batch
        yield from batches


class Fit:
    """Executes one call of Lightning's ``Trainer.fit`` as a worker of the run.

    The object is itself registered state, so that the loops' progress, the metrics and the callbacks
    reach joining workers and checkpoints.

    Args:
        trainer: A trainer whose model is on its device, and has its optimizer.
        update_rank: Is called wherever the main worker may have changed.
        reduction: See `Strategy`.
        hooks_use_batch: See `Strategy`.
        sync_each_batch: See `Strategy`.
        **sizes: The number and the size of the microbatches, as for `AdapterRun`.

    Attributes:
        run: The run.
        steps: Computes its steps.
    """

    def __init__(
        self,
        trainer: Any,
        update_rank: Callable[[], None],
        *,
        reduction: str,
        hooks_use_batch: bool,
        sync_each_batch: bool | None,
        **sizes: int | None,
    ) -> None:
        self._trainer = trainer
        self._module = trainer.lightning_module
        self._script = script_of(TORCH)
        self._update_rank = update_rank
        self._loops = internals.Loops(trainer)
        self._saved: Any = None
        self._first_epoch: int | None = None
        self._has_begun = False
        owners = hooks.owners_of(trainer)
        self._owners = {f"{type(one).__name__} {i}": one for i, one in enumerate(owners)}
        objects = [self._module, *trainer.optimizers]
        objects += [config.scheduler for config in trainer.lr_scheduler_configs]
        self._has_hooks = hooks.run_between_batches(trainer)
        # Batches that share an exchange may have to stay whole, which would break a limit on the size.
        is_needed = self._has_hooks or sizes.get("max_microbatch_size") is not None
        self._syncs_each_batch = is_needed if sync_each_batch is None else sync_each_batch
        if self._has_hooks and sync_each_batch is None and trainer.accumulate_grad_batches > 1:
            log.warning(
                "the workers exchange the gradient of each accumulated batch, because a hook runs "
                "between those: if it needs no batch, and changes neither the gradients nor what "
                "training_step uses, pass Strategy(sync_each_batch=False)"
            )
        hooks_use_batch = (
            hooks_use_batch and self._syncs_each_batch and hooks.receive_batches(trainer)
        )
        options = adapter_options(
            hooks_use_batch=hooks_use_batch,
            steps_per_update=trainer.accumulate_grad_batches if self._syncs_each_batch else 1,
        )
        self.run = AdapterRun(
            *objects, self, *self._attributes(), scaler=trainer.scaler, options=options, **sizes
        )
        self.run.limit_batches(self._loops.batches_left)
        self._script.preload()  # the set-up needs the run's directories and its first epoch
        self.steps = LightningSteps(trainer, self.run, reduction, hooks_use_batch=hooks_use_batch)
        callbacks = [one for one in trainer.callbacks if not hooks.is_from_lightning(type(one))]
        self._decisions = Decisions(self._script, [self._module, *callbacks])
        self._script.main.flush_logs = weakref.WeakMethod(self._flush_logs)
        continue_directories(self._script, internals.root_directories(trainer))
        directories = internals.get_directories(trainer)
        internals.set_directories(trainer, *self._script.from_main("the logs' place", directories))

    def _flush_logs(self) -> None:
        for logger in self._trainer.loggers:
            logger.save()

    def _attributes(self) -> Iterator[Attributes]:
        """Yield an `Attributes` tracker for the module, the callbacks and the data module."""
        trainer = self._trainer
        ignored = {*internals.NOT_STATE, *vars(torch.nn.Module())}
        yield HookAttributes(self._module, self._module, ignored)
        for callback in trainer.callbacks:
            if callback is not trainer.progress_bar_callback:
                yield HookAttributes(callback, self._module, internals.NOT_STATE)
        if trainer.datamodule is not None:
            yield Attributes(trainer.datamodule)

    # The loops

    def loop(self) -> None:
        """Train for all remaining epochs. Lightning calls this instead of its own fit loop."""
        trainer = self._trainer
        loops = self._loops
        loops.set_up_data()
        # A joining worker may have skipped an earlier fit of this trainer, so its counters say nothing.
        if self._first_epoch is None and loops.has_nothing_to_do():
            return
        loops.begin_fit()
        self._has_begun = True
        self._follow_main()
        if (first := self._first_epoch) is None:
            first = trainer.current_epoch
            self._first_epoch = first
        last = trainer.max_epochs if trainer.max_epochs >= 0 else MAX_EPOCHS
        for epoch in self.run.epochs(range(first, last)):
            if self._script.is_catching_up:  # the epoch's opening hooks need its number
                self.load_state_dict(self._saved)
                if epoch > first:
                    loops.repeat_reload(epoch)
            elif loops.is_fit_done():
                break
            self._update_rank()
            loops.begin_epoch()
            self._follow_main()
            self._train_epoch()
            self._update_rank()
            loops.end_epoch()
            self._follow_main()
            metrics = {k: float(v) for k, v in trainer.callback_metrics.items() if v.numel() == 1}
            self._script.group.report_metrics(metrics)
        else:
            loops.is_fit_done()  # which prints why
        self._update_rank()
        loops.end_fit()

    def _train_epoch(self) -> None:
        loops = self._loops
        combined = self._loops.loader
        length = self._trainer.num_training_batches
        batches = _Batches(combined, looks_ahead=length == math.inf)
        data = batches
        is_one_loader = combined.iterables is combined.flattened[0]
        if is_one_loader and length < math.inf and not self.steps.hooks_use_batch:
            data = combined.iterables  # each worker then loads only its own microbatches
        accumulate = 1 if self._syncs_each_batch else self._trainer.accumulate_grad_batches
        steps = self.run.steps(data, accumulate=accumulate, until=loops.is_epoch_done)
        for count, step in enumerate(steps):
            self._update_rank()
            if not count:
                self._report_length(accumulate)
            if step.index + 1 == self._script.loops[-1].stop:  # `paramserver check` cuts it here
                loops.end_epoch_after(len(step.sizes))
            ends_epoch = batches.is_last or len(step.sizes) >= loops.batches_left()
            for batch, is_last in self.steps.batches(step, ends_epoch=ends_epoch):
                loops.train_batch(batch, is_last=is_last, after_hooks=self._after_hooks)

    def _after_hooks(self) -> None:
        """Follow the main worker, unless only Lightning's code has run since the last exchange."""
        if self._has_hooks or not self.steps.is_ahead:
            self._follow_main()

    def _follow_main(self) -> None:
        """Copy ``trainer.should_stop``, and the attributes that hooks change, from the main worker."""
        label = f"trainer.should_stop in step {self.run.step}"
        self._trainer.should_stop = self._decisions.follow(label, bool(self._trainer.should_stop))
        self._update_rank()

    def _report_length(self, accumulate: int) -> None:
        """Report the expected totals of steps, each of ``accumulate`` batches, and of epochs."""
        trainer = self._trainer
        progress = self._script.progress
        length = trainer.num_training_batches
        if length < math.inf:
            length = -(-length // accumulate)
        ready = -(-self._loops.batches_begun // accumulate)
        epochs = trainer.max_epochs - trainer.current_epoch if trainer.max_epochs >= 0 else math.inf
        steps = trainer.max_steps - trainer.global_step if trainer.max_steps >= 0 else math.inf
        left = min(epochs * length - ready, steps * trainer.accumulate_grad_batches / accumulate)
        epochs = min(epochs, -(-(left + ready) // length))
        totals = progress.steps + left, progress.epochs + epochs
        self._script.report_length(*(int(n) if math.isfinite(n) else None for n in totals))

    # The state

    def _metrics(self) -> Iterator[tuple[str, Any]]:
        """Yield the torchmetrics of the module and of the callbacks, with their names."""
        for label, owner in self._owners.items():
            candidates = {"": owner} if owner is self._module else vars(owner)
            for key, value in candidates.items():
                if isinstance(value, torch.nn.Module):
                    yield from (
                        (f"{label}.{key}.{k}", v) for k, v in logs.metrics_of(value).items()
                    )

    def state_dict(self) -> dict[str, Any]:
        """Return the loops' progress, the metrics, the callbacks' state and the output directories.

        The workers do not compare this state with each other, because callbacks may measure times.
        """
        tree = {
            "directories": internals.get_directories(self._trainer),
            "first_epoch": self._first_epoch,
            "loops": self._loops.save(),
            **self._states(),
        }
        # Encoded, it is not loaded in place. As a tensor, it counts toward the limits on sizes.
        data = bytearray(encode(tree, TORCH, "the trainer's state"))
        return {LOCAL: torch.frombuffer(data, dtype=torch.uint8)}

    def _states(self) -> dict[str, Any]:
        return {
            "metrics": {name: logs.state_of(one) for name, one in self._metrics()},
            "owners": [one.state_dict() for one in list(self._owners.values())[1:]],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the result of `state_dict` from another worker or from a checkpoint.

        Before the fit has begun, only the directories and the first epoch are loaded, so that the
        hooks before the first epoch see the same initial state as in the other workers.
        """
        self._saved = state
        # Lightning keeps what was logged on the module's device.
        placement = Placement(TORCH)
        placement.observe({"loops": torch.empty(0, device=self._module.device), **self._states()})
        tree = placement.decode(TORCH.to_bytes(state[LOCAL]).tobytes())
        internals.set_directories(self._trainer, *tree["directories"])
        internals.forget_metric_addresses(self._module)
        self._first_epoch = tree["first_epoch"]
        if not self._has_begun:
            return
        for name, metric in self._metrics():
            vars(metric).update(tree["metrics"].get(name, {}))
        self._loops.load(tree["loops"])
        for owner, values in zip(list(self._owners.values())[1:], tree["owners"], strict=True):
            if values:
                owner.load_state_dict(values)
