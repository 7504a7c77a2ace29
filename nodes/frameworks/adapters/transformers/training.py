"""Follows the loop of ``Trainer.train`` through its events, and draws its steps from the run.

A joining worker gets no batches and no events for what is finished, so its loop passes quickly to the
others' step.
"""

from __future__ import annotations

import copy
import logging
import math
import sys
from collections.abc import Callable, Generator
from functools import partial
from typing import Any

import torch
from torch.utils.data import IterableDataset
from tqdm import tqdm  # type: ignore[import-untyped]
from transformers import ProgressCallback, Trainer, TrainerControl
from transformers.trainer_utils import has_length

from nodes.frameworks.adapters.decisions import Decisions, HookAttributes
from nodes.frameworks.adapters.run import AdapterRun
from nodes.frameworks.adapters.transformers import internals
from nodes.frameworks.adapters.transformers.step import TrainerSteps
from nodes.frameworks.data import Uncollated
from nodes.frameworks.loop import Batch
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.state import Attributes
from nodes.frameworks.state.framework import LOCAL
from nodes.frameworks.state.trees import package_of
from nodes.frameworks.torch.state.conversion import TORCH
from paramserver.errors import UserError

_NOT_ATTRIBUTES = ("model_wrapped", "optimizer", "state", "is_in_train", "_staging")
"""The attributes of a trainer that are saved in another way, or that describe this process."""
_STOP_FLAGS = ("should_epoch_stop", "should_training_stop")


def is_from_library(callback: object) -> bool:
    """Return True for one of transformers' own callbacks."""
    return type(callback).__module__.startswith("transformers.")


def is_reporter(callback: object) -> bool:
    """Return True for a tracker's or a progress bar's callback, which only the main worker runs."""
    modules = [cls.__module__ for cls in type(callback).__mro__]
    is_tracker = any(module.startswith("transformers.integrations") for module in modules)
    return is_tracker or isinstance(callback, ProgressCallback)


def attributes_of_callbacks(trainer: Any) -> list[Attributes]:
    """Return the state of the callbacks that run in all workers."""
    callbacks = trainer.callback_handler.callbacks
    return [HookAttributes(one, trainer.model) for one in callbacks if not is_reporter(one)]


class Placeholder(dict[str, Any]):
    """What the trainer's loop gets instead of a batch, so that workers load only their microbatches.

    Attributes:
        batch: In a step's first placeholder, its examples.
        batches: The number of its batches that lie within the loader's length.
    """

    batch: Batch | None = None
    batches = 0


class Training:
    """Keeps the loop of one ``Trainer.train`` call in line with the run's epochs and steps.

    The object is itself registered state, so that ``trainer.state`` reaches joining workers and
    checkpoints.

    Args:
        trainer: The trainer.
        join: Registers some objects, and returns the run.
        create_steps: Returns the `TrainerSteps` of that run.

    Attributes:
        run: The run, from the event ``on_train_begin`` on.
        steps: Computes the steps, from the same event on.
        best: The weights of the best checkpoint, because not every worker may see its files. It is None
            before there is one, and empty once it has been loaded.
        all_workers_log: True if the next call of ``log`` is the loop's own, which all workers make.
        has_saved: True if a checkpoint has followed the latest step or epoch.
        due_prefixes: While the loop evaluates a dict of datasets, the prefixes of those that are left.
    """

    def __init__(
        self,
        trainer: Any,
        join: Callable[..., AdapterRun],
        create_steps: Callable[[AdapterRun], TrainerSteps],
    ) -> None:
        self._trainer = trainer
        self._script = script_of(TORCH)
        self._join = join
        self._create_steps = create_steps
        self._attributes = HookAttributes(trainer, trainer.model, _NOT_ATTRIBUTES)
        self._watched = {id(one.owner): one for one in attributes_of_callbacks(trainer)}
        self.run: AdapterRun
        self.steps: TrainerSteps | None = None
        self.best: dict[str, Any] | None = None
        self.all_workers_log = False
        self.has_saved = False
        self.due_prefixes: set[str] = set()
        self._epochs: Generator[int] | None = None
        self._batches: Generator[Batch] | None = None
        self._has_joined = False
        self._is_reporting = False
        self._should_stop = False
        self._postponed: set[str] = set()  # the flags that will stop the loop after this step
        self._opening: tuple[float, int] = (0, 0)  # state.epoch and global_step before this epoch
        self._progress: float | None = None  # state.epoch after the latest step of this epoch
        self._logged: int | None = None  # the length of the log when the loop ended
        logging.getLogger(Trainer.__module__).addFilter(self._shows)

    def _shows(self, record: logging.LogRecord) -> bool:
        """Filter out the trainer's warning about an empty epoch, which a skipped epoch would cause."""
        return not (self._has_joined and "a single sample" in str(record.msg))

    def state_dict(self) -> dict[str, Any]:
        """Return ``trainer.state`` and the best weights, for a joining worker or a checkpoint.

        The workers compare only the number of steps, because the trainer's log contains times.
        """
        local = self._trainer.state, self.best, self._opening, self._logged
        return {"max_steps": self._max_steps, LOCAL: local}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        """Adopt another worker's state."""
        if saved["max_steps"] != self._max_steps:
            raise UserError(
                f"the run was started for {saved['max_steps']} steps, but this trainer has "
                f"{self._max_steps}: to change that, start a new run with resume_from_checkpoint"
            )
        self._trainer.state, self.best, self._opening, logged = saved[LOCAL]
        if logged is not None:  # the code after the loop runs again
            del self._trainer.state.log_history[logged:]

    def keep_best(self) -> None:
        """Copy the present weights to `best`, if they will be loaded at the end."""
        trainer = self._trainer
        if trainer.args.load_best_model_at_end:
            trained = {one for group in trainer.optimizer.param_groups for one in group["params"]}
            # The state dict of a quantized layer also has its scales, which it cannot load.
            quantized = tuple(
                f"{name}."
                for name, layer in trainer.model.named_modules()
                if package_of(type(layer)) == "bitsandbytes"
            )
            self.best = {
                name: one.detach().to("cpu", copy=True)
                for name, one in trainer.model.state_dict(keep_vars=True).items()
                if torch.is_tensor(one)
                and (one in trained or not isinstance(one, torch.nn.Parameter))
                and (one in trained or not name.startswith(quantized))
            }

    def close(self) -> None:
        """End the run's loops."""
        for loop in (self._batches, self._epochs):
            if loop is not None:
                loop.close()
        logging.getLogger(Trainer.__module__).removeFilter(self._shows)

    # The trainer's loop

    def on_event(self, event: str, call: Callable[[str, Callable[[Any], bool]], Any]) -> Any:
        """Handle a callback event such as "on_epoch_begin", and return the ``TrainerControl``.

        The method advances the run's loops, and passes the event on to the callbacks that should run
        in this worker. ``call`` takes the event and a predicate that selects those callbacks.
        """
        trainer = self._trainer
        if event == "on_epoch_begin":
            self._begin_epoch()
        elif event == "on_step_end":
            trainer.state.epoch = self._progress
        elif event == "on_epoch_end":
            self._end_epoch()
        elif event == "on_train_end":
            self._end()
        if event.startswith("on_epoch") and self._run_epoch > self._epoch:
            return TrainerControl(should_training_stop=self._run_epoch == math.inf)
        if self._script.is_catching_up and not event.endswith("_begin"):
            return trainer.control
        # This worker may also become the main worker later, after another one has failed.
        if self._script.is_main and not self._is_reporting:
            self._is_reporting = True
            call("on_train_begin", is_reporter)
        # A callback finds its rank in a plain field of the state, whose reads cannot be noticed.
        callbacks = trainer.callback_handler.callbacks
        if event == "on_log" or not all(map(is_from_library, callbacks)):
            self._script.main.note_library_code()
        reports = self._is_reporting and self._script.is_main and event != "on_train_begin"
        control = call(event, lambda one: reports or not is_reporter(one))
        if event == "on_train_begin":
            self._begin()
        elif event in ("on_substep_end", "on_step_end"):
            self._postpone_stop(control, has_ended=event == "on_step_end")
        return control

    def _postpone_stop(self, control: Any, *, has_ended: bool) -> None:
        """Hold back a callback's request to stop until the step ``has_ended``.

        A worker must not leave the loop between two batches of a step, because the others would go
        on.
        """
        self._postponed |= {flag for flag in _STOP_FLAGS if getattr(control, flag)}
        for flag in self._postponed:
            setattr(control, flag, has_ended)
        if has_ended:
            self._postponed.clear()

    def follow_main(self) -> None:
        """Copy the main worker's flags for logging, evaluating, saving and stopping to this worker.

        All workers must call this method at the same place.
        """
        # Workers with local steps must not wait for each other in each step.
        if self._run_epoch <= self._epoch and not self._script.takes_local_steps:
            flags = vars(self._trainer.control)
            label = f"the trainer's control flags after step {self._trainer.state.global_step}"
            flags.update(self._decisions.follow(label, flags))

    def _begin(self) -> None:
        trainer = self._trainer
        args = self._trainer.args
        state = self._trainer.state
        loader = trainer.callback_handler.train_dataloader
        batches = args.gradient_accumulation_steps
        self._max_steps = state.max_steps
        self._has_length = has_length(loader)
        self._length = len(loader) if self._has_length else state.max_steps * batches
        # After resume_from_checkpoint, the trainer skips these epochs, and expects a shorter one.
        first, self._start = divmod(state.global_step, max(-(-self._length // batches), 1))
        self._start *= not args.ignore_data_skip
        self._epoch = first - 1
        self._run_epoch = -1.0
        self._loader = getattr(loader, "base_dataloader", loader)
        if (
            isinstance(getattr(self._loader, "dataset", None), IterableDataset)
            and loader.batch_size
        ):
            self._loader = copy.copy(self._loader)
            self._loader.collate_fn = partial(Uncollated, self._loader.collate_fn)
        self._register()
        self.run.start_at(state.global_step)
        epochs = self.run.epochs(min(state.num_train_epochs, state.max_steps))
        self._epochs = iter(epochs)  # type: ignore[assignment]
        if self._script.is_main and not self._script.is_local:
            size = args.train_batch_size
            tqdm.write(  # the trainer's bar is already on the current line
                f"paramserver: a step has {size * batches} examples ({batches} x {size}), on any "
                "number of workers",
                file=sys.stderr,
            )

    def _register(self) -> None:
        trainer = self._trainer
        optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
        objects = [trainer.model, optimizer, trainer.lr_scheduler, self]
        callbacks = [
            self._watched.get(id(one.owner), one) for one in attributes_of_callbacks(trainer)
        ]
        for attributes in callbacks:
            if id(attributes.owner) not in self._watched:  # resume_from_checkpoint has created it
                for name in vars(attributes.owner):
                    attributes.include(name)
        self.run = self._join(
            *objects, self._attributes, *callbacks, scaler=trainer.accelerator.scaler
        )
        self._script.preload()  # the trainer uses its state before the first epoch begins
        self.steps = self._create_steps(self.run)
        self._decisions = Decisions(self._script, [one.owner for one in callbacks])

    def _begin_epoch(self) -> None:
        assert self._epochs is not None
        if not self._script.is_catching_up:
            self._opening = self._trainer.state.epoch, self._trainer.state.global_step
        self._epoch += 1
        while self._run_epoch < self._epoch:
            self._run_epoch = next(self._epochs, math.inf)
        state = self._trainer.state
        self._should_stop = False
        self._progress = None
        self._has_joined = self._script.is_catching_up or self._run_epoch > self._epoch
        if self._run_epoch == self._epoch:
            state.epoch, state.global_step = self._opening
            batches = self._trainer.args.gradient_accumulation_steps
            steps = self.run.steps(
                self._loader,
                accumulate=batches,
                start=self._start,
                until=lambda: self._batches_left() <= 0,
            )
            self._batches = iter(steps)  # type: ignore[assignment]
            self._start = 0

    def _batches_left(self) -> int:
        """Return the number of this epoch's batches from the current step on.

        A sampler or a stream may yield more batches than its length. The trainer ignores those.
        """
        steps = self._script.loops[-1].index
        return int(self._length - steps * self._trainer.args.gradient_accumulation_steps)

    def draw(self) -> list[Placeholder]:
        """Begin the next step, and return a `Placeholder` for each of its batches.

        The list is empty at the end of the epoch.
        """
        trainer = self._trainer
        script = self._script
        batch = next(self._batches, None) if self._batches is not None else None
        self._should_stop = trainer.control.should_training_stop
        if batch is None:
            return []
        if self._progress is None:
            steps = script.progress.steps + self._max_steps - trainer.state.global_step
            script.report_length(steps, None)
        batches = trainer.args.gradient_accumulation_steps
        used = min(len(batch.sizes), self._batches_left())
        self._progress = self._epoch + (batch.index * batches + used) / self._length
        # The trainer steps the optimizer after so many batches, or at the end of an epoch if it has
        # counted all batches of that epoch.
        if self._has_length and not (self._has_joined and batch.index):
            batches = used
        name = getattr(trainer.model, "main_input_name", "input_ids")
        placeholders = [Placeholder({name: torch.zeros(0)}) for _ in range(batches)]
        placeholders[0].batch = batch
        placeholders[0].batches = used
        return placeholders

    def _end_epoch(self) -> None:
        trainer = self._trainer
        if self._has_joined and self._progress is None:
            trainer.control.should_training_stop = self._should_stop  # the epoch only seemed empty
        if self._batches is not None:
            if self._has_length and self._progress == self._epoch + 1:
                next(self._batches, None)  # passes the boundary after the last step
            self._batches.close()
            self._batches = None

    def _end(self) -> None:
        # The trainer has just logged its summary, and added the last losses to their total.
        self._logged = len(self._trainer.state.log_history) - 1
        internals.clear_running_loss(self._trainer)
        self.close()  # only now, because a finished run resumes with the attributes of this moment
        if not self._script.takes_local_steps:
            self._script.compare(always=True)
