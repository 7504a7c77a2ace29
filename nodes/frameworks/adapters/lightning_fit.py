"""One call of Lightning's ``Trainer.fit``, with its epochs and batches drawn from the run's loops.

Lightning has no extension point for its loops, and its own resumption neither continues a data loader
nor keeps an epoch's metrics. So `Fit.loop` replaces the two ``while`` statements of those loops, and
calls Lightning's methods for their bodies. Every hook then runs in every worker, as in one process,
except ``training_step``, which runs once for each of a worker's microbatches.
"""

from __future__ import annotations

import contextlib
import dis
import inspect
import math
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from nodes.frameworks.adapters import lightning_logs as logs
from nodes.frameworks.adapters.attributes import Attributes, Tallies
from nodes.frameworks.data import Part
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.state import decode, encode
from nodes.frameworks.state.framework import LOCAL
from nodes.frameworks.state.trees import is_user_defined
from nodes.frameworks.torch.run import prepare
from nodes.frameworks.torch.state import TORCH
from paramserver.errors import UserError

MAX_EPOCHS = 1_000_000
"""Stands for ``max_epochs=-1``."""
_TRANSFER_HOOKS = (
    "on_before_batch_transfer",
    "transfer_batch_to_device",
    "on_after_batch_transfer",
)
_NOT_DATA = {"self", "trainer", "pl_module", "batch_idx"}
_NOT_STATE = {"_metric_attributes", "_start_time", "_end_time", "_last_time_checked", "_offset"}
"""Lightning's attributes that hold an address or a reading of this process's clock."""
_END = object()
_changed: weakref.WeakKeyDictionary[Any, set[Any]] = weakref.WeakKeyDictionary()
"""The attributes that earlier fits of a module have changed, also those of the callbacks."""


class Unopened:
    """Stands in for a training loader while Lightning sets it up, which would begin a pass over it."""

    def __init__(self, loader: Any) -> None:
        self.loader = loader

    def __getattr__(self, name: str) -> Any:
        return getattr(self.loader, name)

    def __len__(self) -> int:
        return len(self.loader)

    def __iter__(self) -> Iterator[Any]:
        return iter(())


class _Batches:
    """The whole batches of a ``CombinedLoader``. Without a length, it looks ahead as Lightning does."""

    def __init__(self, loader: Any, *, looks_ahead: bool) -> None:
        self._loader, self._looks_ahead, self.is_last = loader, looks_ahead, False
        for name in ("dataset", "sampler", "batch_sampler", "num_workers"):  # for their generators
            setattr(self, name, getattr(loader.iterables, name, None))

    def __iter__(self) -> Iterator[Any]:
        batches = (batch for batch, _, _ in self._loader)
        following = next(batches, _END) if self._looks_ahead else _END
        while (batch := following) is not _END:
            following = next(batches, _END)
            self.is_last = following is _END
            yield batch
        yield from batches


class Fit:
    """Joins the run for one ``Trainer.fit``, and has the state that the trainer's objects lack.

    Args:
        trainer: A trainer whose model is on its device, and has its optimizer.
        reduction: See `TorchRun.backward`.
        **options: The arguments of `prepare`.

    Attributes:
        done: True if the latest batch is its epoch's last. Lightning reads it from its data fetcher,
            for which this object stands in.
    """

    def __init__(self, trainer: Any, reduction: str, **options: Any) -> None:
        self._trainer, self._module, self._reduction = trainer, trainer.lightning_module, reduction
        self._script, self._loop, self._scaler = script_of(TORCH), trainer.fit_loop, trainer.scaler
        self._offered: list[Any] = []
        self._saved: Any = None
        self._first_epoch: int | None = None
        self._has_begun = self.done = False
        owners = [self._module, *trainer.callbacks, *filter(None, [trainer.datamodule])]
        self._owners = {f"{type(one).__name__} {i}": one for i, one in enumerate(owners)}
        self._read = set().union(*map(_data_read_by, owners))
        objects = [self._module, *trainer.optimizers, *filter(None, [self._scaler])]
        objects += [config.scheduler for config in trainer.lr_scheduler_configs]
        own = map(vars(self._module).get, ("_parameters", "_buffers", "_modules"))
        registered = set(map(id, [*objects, *own]))
        carried = {k: v for k, v in self._owners.items() if v is not trainer.progress_bar_callback}
        self._attributes = Attributes(lambda: carried, lambda value: id(value) in registered)
        # What an earlier fit has changed is no set-up, because a joining worker skips that fit.
        self._attributes.include(_changed.get(self._module, ()))
        self.run = prepare(*objects, self, **options)
        self._set_places(
            next(iter(self._script.exchange("the logs' place", self._places()).values()))
        )

    # The loops

    def loop(self, after_exchange: Callable[[], None]) -> None:
        """Run the epochs, and call ``after_exchange`` wherever the main worker may have changed."""
        trainer, loop, run, script = self._trainer, self._loop, self.run, self._script
        self._set_up_data()
        # A joining worker may have skipped an earlier fit of this trainer, so its counters say nothing.
        if self._first_epoch is None and loop.skip:
            return
        loop.reset()
        loop.on_run_start()
        self._has_begun = True
        if (first := self._first_epoch) is None:
            first = self._first_epoch = trainer.current_epoch
        last = trainer.max_epochs if trainer.max_epochs >= 0 else MAX_EPOCHS
        for epoch in run.epochs(range(first, last)):
            if script.is_catching_up:  # the epoch's opening hooks need its number
                self.load_state_dict(self._saved)
                if epoch > first and loop._last_train_dl_reload_epoch == epoch:
                    loop._last_train_dl_reload_epoch = -math.inf
            elif loop.done:
                break
            after_exchange()
            self._set_up_data()
            loop.on_advance_start()
            self._train_epoch(after_exchange)
            after_exchange()
            loop.on_advance_end()
            loop.on_iteration_done()
            run.log(**{k: v for k, v in trainer.callback_metrics.items() if v.numel() == 1})
        else:
            loop.done  # noqa: B018 (it prints why training has stopped)
        after_exchange()
        loop._restarting = False
        loop.on_run_end()
        _changed[self._module] = set(self._attributes.get(everything=False))

    def _set_up_data(self) -> None:
        self._loop.setup_data()
        if (data := self._loop._combined_loader) is not None:
            data.flattened = [x.loader if isinstance(x, Unopened) else x for x in data.flattened]

    def _train_epoch(self, after_exchange: Callable[[], None]) -> None:
        loop, length, combined = (
            self._loop.epoch_loop,
            self._loop.max_batches,
            self._loop._combined_loader,
        )
        data = batches = _Batches(combined, looks_ahead=length == math.inf)
        if combined.iterables is combined.flattened[0] and length < math.inf and not self._is_whole:
            data = combined.iterables  # each worker then loads only its own microbatches
        loop.reset()
        self._batch: Any = None
        for batch in self.run.steps(data, until=lambda: bool(loop.done)):
            after_exchange()
            if self._batch is None:
                self._report_length()
            self._batch, self.done = batch, batches.is_last
            self.done |= loop.batch_progress.current.ready + 1 >= length
            # Without examples, the tensor still tells self.log() the size of the batch.
            whole = Part(0, batch.size, 0)
            self._offered = [batch.load(whole) if self._is_whole else torch.empty(batch.size, 0)]
            while (
                self._offered and not loop.done
            ):  # after ckpt_path, the first call may only validate
                with contextlib.suppress(StopIteration):  # on_train_batch_start has ended the epoch
                    loop.advance(self)
                    loop.on_advance_end(self)
                loop.on_iteration_done()

    def __next__(self) -> tuple[Any, int, int]:
        return self._offered.pop(), 0, 0

    @property
    def _is_whole(self) -> bool:
        """True if a hook uses the batch, so that every worker must load all of it."""
        return bool(self._read - {"outputs"})

    def _report_length(self) -> None:
        trainer, progress = self._trainer, self._script.progress
        length, ready = trainer.num_training_batches, self._loop.batch_idx + 1
        epochs = trainer.max_epochs - trainer.current_epoch if trainer.max_epochs >= 0 else math.inf
        steps = trainer.max_steps - trainer.global_step if trainer.max_steps >= 0 else math.inf
        left = min(epochs * length - ready, steps * trainer.accumulate_grad_batches)
        epochs = min(epochs, -(-(left + ready) // length))
        totals = progress.steps + left, progress.epochs + epochs
        self._script.group.report_length(*(int(n) if math.isfinite(n) else None for n in totals))

    # A step

    def step(self, batch: Any, training_step: Callable[[Any], Any]) -> Any:
        """Compute a batch in microbatches, and return the output that one process would have had.

        Lightning clears the gradients between ``training_step`` and its backward pass. So the batch's
        gradient is set aside here, and the backward pass of the returned loss adds it to ``.grad``.
        """
        run, step = self.run, self.run.split(batch) if self._is_whole else self._batch
        step._is_strict = run._description.microbatches is None
        helpers = {k: v for k, v in vars(self._module).items() if _is_plain_object(v)}
        for index, config in enumerate(self._trainer.lr_scheduler_configs):
            helpers[f"lr_schedulers()[{index}]"] = config.scheduler
        earlier = _swap_gradients(dict.fromkeys(run._names))
        with contextlib.closing(logs.StepLogs(self._module)) as held:
            tallies = Tallies({type(self._module).__name__: self._module} | helpers, ())
            for microbatch in step.microbatches("training_step"):
                current = run._current_microbatch("training_step")
                loss, extra = self._compute(microbatch, training_step)
                logged = held.take_back(loss, current.examples)
                extra = (current.examples, extra) if loss is not None else None
                current.output = logged, tallies.take_back(), self._trainer.should_stop, extra
        gradients = _swap_gradients(earlier)
        logged, changes, stops, extras = zip(*step.outputs, strict=True)
        held.apply(logged, step.metrics["loss"])
        tallies.apply(change for own in changes for change in own)
        self._trainer.should_stop = any(stops)
        if not any(extras):
            return None
        scale = self._scaler.get_scale() if self._scaler else 1.0
        loss = step.loss.to(torch.float32).to(self._module.device).requires_grad_()
        loss.register_hook(lambda factor: _add_gradients(gradients, float(factor) / scale))
        return {**_merge(*zip(*filter(None, extras), strict=True)), "loss": loss}

    def _compute(self, microbatch: Any, training_step: Callable[[Any], Any]) -> tuple[Any, Any]:
        """Return a microbatch's loss, and the rest of its output if a hook uses that."""
        strategy, before = self._trainer.strategy, dict(vars(self._module))
        if not self._is_whole:
            microbatch = strategy.batch_to_device(
                strategy.precision_plugin.convert_input(microbatch)
            )
        output = training_step(microbatch)
        for name, value in vars(self._module).items():
            old = before.get(name, _END)
            is_equal = type(value) is type(old) and type(old) in (int, float, str) and value == old
            if not (value is old or is_equal or isinstance(value, list)):
                raise UserError(
                    f"training_step sets self.{name}, but each worker computes only some of the "
                    "examples: append to a list instead, or set it in a hook such as on_train_batch_end"
                )
        extra = dict(output) if isinstance(output, Mapping) else {"loss": output}
        if (loss := extra.pop("loss")) is not None:
            scaled = self._scaler.scale(loss) if self._scaler else loss
            self.run.backward(scaled, weight=extra.get("loss_weight"), reduction=self._reduction)
        return loss, extra if self._read else {}

    # The state

    def _places(self) -> Any:
        """Return the versions of the logs' directories, and the directories of the checkpoints."""
        loggers = [
            one.version if hasattr(one, "_version") else None for one in self._trainer.loggers
        ]
        return loggers, [
            getattr(one, "dirpath", None) for one in self._trainer.checkpoint_callbacks
        ]

    def _set_places(self, places: Any) -> None:
        owners = self._trainer.loggers, self._trainer.checkpoint_callbacks
        for name, group, values in zip(("_version", "dirpath"), owners, places, strict=True):
            for owner, value in zip(group, values, strict=True):
                if value is not None:
                    setattr(owner, name, value)

    def _counters(self) -> Iterator[tuple[Any, str]]:
        """Yield the owner and name of each attribute that Lightning's checkpoints omit."""
        connector, loop = self._trainer._logger_connector, self._loop
        yield from ((connector, name) for name in vars(connector) if name != "trainer")
        yield from ((loop, name) for name in ("_last_train_dl_reload_epoch", "_restarting"))
        yield from (
            (loop.epoch_loop.val_loop, n) for n in ("_seen_batches_per_dataloader", "_has_run")
        )
        yield from ((self._trainer, name) for name in ("should_stop", "accumulate_grad_batches"))

    def _metrics(self) -> Iterator[tuple[str, Any]]:
        """Yield the torchmetrics of the module and of the callbacks, with their names."""
        for label, owner in self._owners.items():
            for key, value in ({"": owner} if owner is self._module else vars(owner)).items():
                if isinstance(value, torch.nn.Module):
                    yield from (
                        (f"{label}.{key}.{k}", v) for k, v in logs.metrics_of(value).items()
                    )

    def state_dict(self) -> dict[str, Any]:
        """Return the state. The workers do not compare it, because callbacks may measure times."""
        loops = self._loop.state_dict()
        loops["state_dict"].pop("combined_loader", None)  # the run itself positions the data
        tree = {
            "places": self._places(),
            "first_epoch": self._first_epoch,
            "loops": loops,
            "counters": [getattr(owner, name) for owner, name in self._counters()],
            "results": logs.save_results(self._loop.epoch_loop._results),
            "metrics": {name: logs.state_of(one) for name, one in self._metrics()},
            "owners": [one.state_dict() for one in list(self._owners.values())[1:]],
        }
        attributes = self._attributes.get(everything=self._script.is_catching_up)
        attributes = {key: value for key, value in attributes.items() if key[1] not in _NOT_STATE}
        return {LOCAL: (encode(tree, TORCH, "the trainer's state"), attributes)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Adopt another worker's state. The set-up before the epochs still sees the initial one."""
        self._saved, loop, tree = state, self._loop, decode(state[LOCAL][0], TORCH)
        self._set_places(tree["places"])
        self._first_epoch = tree["first_epoch"]
        self._module._metric_attributes = None  # the module's state has another worker's addresses
        if not self._has_begun:
            return
        loop.load_state_dict(tree["loops"])
        for one in (loop, loop.epoch_loop, loop.epoch_loop.val_loop):
            one.restarting = False
            one.on_iteration_done()
        for (owner, name), value in zip(self._counters(), tree["counters"], strict=True):
            setattr(owner, name, value)
        for name, metric in self._metrics():
            vars(metric).update(tree["metrics"].get(name, {}))
        logs.load_results(loop.epoch_loop._results, tree["results"], self._module)
        for owner, values in zip(list(self._owners.values())[1:], tree["owners"], strict=True):
            if values:
                owner.load_state_dict(values)
        self._attributes.set(state[LOCAL][1])


def _data_read_by(owner: Any) -> set[str]:
    """Return the parameters that an object's hooks use, among those with a batch or its outputs."""
    read = set()
    for name in (*_TRANSFER_HOOKS, "on_train_batch_start", "on_train_batch_end"):
        hook = inspect.unwrap(getattr(owner, name, lambda: None))
        if not hasattr(hook, "__code__"):
            read.add("batch")
        elif not hook.__module__.endswith(".core.hooks"):
            code = dis.get_instructions(hook.__code__)
            used = {n for i in code for n in (i.argval if type(i.argval) is tuple else [i.argval])}
            read |= used & set(inspect.signature(hook).parameters) - _NOT_DATA
    return read


def _is_plain_object(value: Any) -> bool:
    """Return True for an object of the user's such as a meter, but not for a dataset."""
    is_data = hasattr(value, "__getitem__") or hasattr(value, "__iter__")
    return is_user_defined(type(value)) and hasattr(value, "__dict__") and not is_data


def _swap_gradients(gradients: dict[Any, Any]) -> dict[Any, Any]:
    old = {parameter: parameter.grad for parameter in gradients}
    for parameter, grad in gradients.items():
        parameter.grad = grad
    return old


def _add_gradients(gradients: dict[Any, Any], factor: float) -> None:
    while gradients:
        parameter, grad = gradients.popitem()
        if grad is not None:
            grad = grad if factor == 1 else grad.mul_(factor)
            parameter.grad = grad if parameter.grad is None else parameter.grad.add_(grad)


def _merge(examples: tuple[int, ...], outputs: tuple[Any, ...]) -> Any:
    """Return a batch's output from its microbatches': rows are concatenated, and scalars averaged."""
    first = outputs[0]
    if isinstance(first, Mapping):
        return {key: _merge(examples, tuple(one[key] for one in outputs)) for key in first}
    if isinstance(first, torch.Tensor) and first.dim():
        return torch.cat(outputs)
    if isinstance(first, torch.Tensor | float | int):
        return logs.weighted_mean(outputs, examples)
    return [item for one in outputs for item in one] if isinstance(first, list) else first
