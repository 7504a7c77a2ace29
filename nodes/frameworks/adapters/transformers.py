"""Trains with Hugging Face's ``Trainer``, or a subclass of it, on the workers of a run.

The trainer keeps its own loop, and every worker executes it. `prepare` changes what that loop is given:

- ``get_batch_samples`` draws the step from `Run.steps`, and returns placeholders for its batches.
- ``training_step`` computes this worker's microbatches for the first placeholder, with the trainer's
  own method. Clipping, the optimizer and the callbacks then have the whole step's gradient.
- The callbacks' events tell where the loop is. A joining worker gets no batches and no events for what
  is finished, so its loop passes quickly to the others' step.
- The methods that write files do so in the main worker.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import math
import shutil
import sys
from collections import Counter
from collections.abc import Callable, Generator, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import torch
import transformers
from torch.utils.data import IterableDataset
from tqdm import tqdm  # type: ignore[import-untyped]
from transformers import ProgressCallback, Trainer, TrainerControl
from transformers.trainer import TRAINER_STATE_NAME
from transformers.trainer_utils import PREFIX_CHECKPOINT_DIR, has_length, sort_checkpoints

from nodes.frameworks.adapters.attributes import Attributes, Tallies
from nodes.frameworks.adapters.checks import check_whole_model, refuse_sharding, warn_if_untested
from nodes.frameworks.adapters.files import in_main_worker, remove, staged
from nodes.frameworks.data import Uncollated
from nodes.frameworks.loop import Batch
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.state.framework import LOCAL
from nodes.frameworks.state.trees import is_user_defined
from nodes.frameworks.torch import run as torch_run
from nodes.frameworks.torch.losses import analyze
from nodes.frameworks.torch.state import TORCH
from paramserver.errors import UserError

GENERATING_TRAINERS = ("GRPO", "RLOO", "PPO", "OnlineDPO", "Distillation", "GOLD", "SDPO", "SDFT")
"""TRL's trainers that keep generated samples from one step to the next, by the start of their names."""
COMPARING_TRAINERS = ("SentenceTransformerTrainer", "SparseEncoderTrainer", "KTOTrainer")
"""The trainers whose losses compare the examples of a batch, so that a batch must stay whole."""
_COUNTERS = ("current_flos", "num_input_tokens_seen", "_total_train_tokens")


def prepare(
    trainer: Any, *, microbatches: int | None = None, max_microbatch_size: int | None = None
) -> Any:
    """Connect a ``Trainer`` to its run. Start the script with ``paramserver run``, or with ``python``.

    A step has the examples that it has in one process, however many workers there are:
    ``per_device_train_batch_size`` times ``gradient_accumulation_steps``.

    Args:
        trainer: A ``transformers.Trainer``, or an instance of a subclass. It is changed in place.
        microbatches: The number of parts in which a step is computed, which is rounded up to a multiple
            of ``gradient_accumulation_steps``; by default the run chooses it. A fixed number makes the
            result bit-identical for any number of workers.
        max_microbatch_size: The most examples that this worker computes at a time.

    Returns:
        The trainer.

    Raises:
        UserError: The trainer or one of its arguments is not supported. The message names it.

    Example:
        ```python
        trainer = Trainer(model, args, train_dataset=data)
        paramserver.transformers.prepare(trainer)
        trainer.train()
        ```
    """
    warn_if_untested("transformers", transformers.__version__)
    if not isinstance(trainer, Trainer) or isinstance(trainer, _ElasticTrainer):
        raise UserError("prepare() needs a transformers.Trainer that it has not been given before")
    refuse_sharding(fsdp=trainer.is_fsdp_enabled, deepspeed=trainer.is_deepspeed_enabled)
    check_whole_model(trainer.model)
    if problems := list(_problems(trainer)):
        raise UserError(f"{type(trainer).__name__} cannot train in a run: {'; '.join(problems)}")
    batches = trainer.args.gradient_accumulation_steps
    names = {cls.__name__ for cls in type(trainer).__mro__}
    if microbatches is None and (trainer.can_return_loss or names & {*COMPARING_TRAINERS}):
        microbatches = batches  # `return_loss` is an argument of contrastive models, such as CLIP
    trainer._join = partial(
        torch_run.prepare,
        microbatches=microbatches and -(-microbatches // batches) * batches,
        max_microbatch_size=max_microbatch_size,
    )
    trainer._join(trainer.model)  # from here on, a worker knows whether it is the main one
    own = [] if type(trainer) is Trainer else [type(trainer)]
    _extend(trainer, _ElasticTrainer, *own, _StagingTrainer)
    _extend(trainer.args, _Arguments, type(trainer.args))
    _extend(trainer.accelerator, _Accelerator, type(trainer.accelerator))
    trainer._attributes = Attributes(partial(_owners, trainer), partial(_is_registered, trainer))
    trainer.callback_handler.call_event = trainer._call_event
    return trainer


def _problems(trainer: Any) -> Iterator[str]:
    args, classes = trainer.args, type(trainer).__mro__
    subclasses = classes[: classes.index(Trainer)]
    names = [one.__name__.removeprefix("Async") for one in subclasses if "trl" in one.__module__]
    if any(name.startswith(GENERATING_TRAINERS) for name in names):
        yield "it keeps generated samples between steps, which other workers would lack"
    if any({"_inner_training_loop", "_run_epoch"} & vars(one).keys() for one in subclasses):
        yield "it replaces the training loop"
    steps = [vars(one)["training_step"] for one in subclasses if "training_step" in vars(one)]
    if any("grad" in getattr(getattr(one, "__code__", None), "co_names", ()) for one in steps):
        yield "its training_step uses .grad: do that in a callback's on_pre_optimizer_step"
    if args.world_size > 1 or args.n_gpu > 1:
        yield "it uses several devices: start one worker for each, without torchrun or accelerate"
    if args.auto_find_batch_size:
        yield "auto_find_batch_size would give the workers different batches"
    if "lomo" in args.optim or "layerwise" in args.optim:
        yield f"the optimizer {args.optim.value} steps before the gradients are added up"


def _extend(value: Any, *bases: type) -> None:
    """Give an object a new class with these bases, unless it has the first one already."""
    if not isinstance(value, bases[0]):
        value.__class__ = type(type(value).__name__, bases, {})


def _is_main(_: object = None) -> bool:
    return script_of(TORCH).is_main


def _reports(callback: object) -> bool:
    """Return True for the library's callbacks that report, which run only in the main worker."""
    modules = [cls.__module__ for cls in type(callback).__mro__]
    is_tracker = any(module.startswith("transformers.integrations") for module in modules)
    return is_tracker or isinstance(callback, ProgressCallback)


def _owners(trainer: Any) -> dict[str, Any]:
    """Return the objects whose attributes all workers must share, by name."""
    owners, seen = {"trainer": trainer}, Counter[str]()
    for callback in trainer.callback_handler.callbacks:
        seen[name := type(callback).__name__] += 1
        owners |= {} if _reports(callback) else {f"{name} {seen[name]}": callback}
    return owners


def _is_registered(trainer: Any, value: Any) -> bool:
    names = ("model", "model_wrapped", "optimizer", "lr_scheduler", "state", "_training")
    return value is not None and any(value is getattr(trainer, name) for name in names)


class _Arguments:
    should_save = property(_is_main)

    def __reduce_ex__(self, protocol: object) -> tuple[Any, ...]:
        """Keep this class out of training_args.bin, so that the file can be read without it."""
        return object.__new__, (type(self).__bases__[1],), self.__getstate__()


class _Accelerator:
    is_main_process = is_local_main_process = property(_is_main)


class _ElasticTrainer(Trainer):
    """The methods that `prepare` overrides in a trainer of any class."""

    _training: _Training | None = None
    _staging: Path | None = None
    is_world_process_zero = is_local_process_zero = _is_main

    def train(self, resume_from_checkpoint: Any = None, *arguments: Any, **options: Any) -> Any:
        if options.get("trial", arguments[0] if arguments else None) is not None:
            raise UserError("hyperparameter_search is not supported: start one run for each trial")
        if script_of(TORCH).is_catching_up:  # the run's state is newer, or the same
            resume_from_checkpoint = None
        self._training = _Training(self)
        with contextlib.closing(self._training):
            return super().train(resume_from_checkpoint, *arguments, **options)

    def get_batch_samples(self, epoch_iterator: Any, num_batches: int, device: Any) -> Any:
        assert self._training is not None
        return self._training.draw(), None

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
        assert self._training is not None
        if inputs.batch is None:
            return torch.zeros((), device=self.args.device)
        sample = partial(super().get_batch_samples, num_batches=1, device=self.args.device)
        try:
            return self._training.compute(
                inputs.batch, partial(super().training_step, model), sample
            )
        except UserError as error:
            if not str(error).startswith("the loss is"):
                raise
            raise UserError(  # the loop's advice is about run.backward(), which this script lacks
                f"{str(error).partition(': pass')[0]}: keep the batches whole, with "
                f"prepare(trainer, microbatches={self.args.gradient_accumulation_steps})"
            ) from None

    def floating_point_ops(self, inputs: Any) -> Any:
        return 0 if isinstance(inputs, _Placeholder) else super().floating_point_ops(inputs)

    def log(self, logs: dict[str, float], *arguments: Any, **options: Any) -> None:
        if self._training is not None and self._training.logs is not None:
            self._training.logs.append(logs)
        else:
            super().log(logs, *arguments, **options)

    def _maybe_log_save_evaluate(
        self, loss: Any, norm: Any, *arguments: Any, **options: Any
    ) -> None:
        # A worker that joins at the end of an epoch lacks the last step's norm and learning rate.
        if norm is not None:
            self._last_step = norm, options
        norm, options = getattr(self, "_last_step", (norm, options))
        super()._maybe_log_save_evaluate(loss, norm, *arguments, **options)

    def evaluation_loop(self, *arguments: Any, **options: Any) -> Any:
        """Give all workers the main one's metrics, so that unlike devices decide alike on them."""
        if self._training is None or not (self.is_in_train and self.control.should_evaluate):
            return super().evaluation_loop(*arguments, **options)
        self._training.run._end_round()
        output, script = super().evaluation_loop(*arguments, **options), script_of(TORCH)
        numbers = {k: v for k, v in output.metrics.items() if isinstance(v, int | float)}
        numbers, *_ = script.exchange(f"evaluating step {self.state.global_step}", numbers).values()
        output.metrics.update(numbers)
        script.group.report_metrics({name: float(value) for name, value in numbers.items()})
        return output

    def _call_event(self, event: str, args: Any, state: Any, control: Any, **options: Any) -> Any:
        def call(event: str, wanted: Callable[[Any], bool]) -> Any:
            state.is_world_process_zero = state.is_local_process_zero = _is_main()
            handler = copy.copy(self.callback_handler)
            handler.callbacks = list(filter(wanted, handler.callbacks))
            return type(handler).call_event(handler, event, args, state, control, **options)

        if self._training is None or not self.is_in_train:
            return call(event, lambda one: _is_main() or not _reports(one))
        return self._training.on_event(event, call)

    # Files

    def save_model(self, output_dir: str | None = None, _internal_call: bool = False) -> None:
        if _is_main():
            # PEFT adds to an existing model card.
            with self._staged(output_dir or self.args.output_dir, "README.md") as directory:
                super().save_model(directory, _internal_call=True)
            if self.args.push_to_hub and not _internal_call:
                self.push_to_hub(commit_message="Model save", revision=self.args.hub_revision)

    def save_metrics(self, *arguments: Any, **options: Any) -> None:
        self._write(partial(super().save_metrics, *arguments, **options), "all_results.json")

    def save_state(self) -> None:
        self._write(super().save_state)

    def _write(self, write: Callable[[], None], *updated: str) -> None:
        if _is_main():
            output_dir = self.args.output_dir
            try:
                with self._staged(output_dir, *updated) as self.args.output_dir:
                    write()
            finally:
                self.args.output_dir = output_dir

    @contextlib.contextmanager
    def _staged(self, directory: str, *updated: str) -> Iterator[str]:
        with staged(directory) as staging:
            for path in (Path(directory, name) for name in updated):
                if path.exists():
                    shutil.copy(path, staging)
            yield str(staging)

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        assert self._training is not None
        state, save = self.state, partial(super()._save_checkpoint, model, trial)
        self._training.run._end_round()
        self.store_flos()
        if state.best_global_step == state.global_step:
            state.best_model_checkpoint = str(_checkpoint_path(self))
            self._training.keep_best()
        in_main_worker(script_of(TORCH), f"saving step {state.global_step}", save)

    def _get_output_dir(self, trial: Any) -> str:
        return str(self._staging or super()._get_output_dir(trial))

    def _push_from_checkpoint(self, checkpoint_folder: str) -> None:
        if self._staging is None:
            super()._push_from_checkpoint(checkpoint_folder)

    def _load_best_model(self) -> None:
        assert self._training is not None
        if (best := self._training.best) is None:  # it is from before resume_from_checkpoint
            super()._load_best_model()
            return
        self.model.load_state_dict(best, strict=False)
        best.clear()
        if _is_main() and not Path(self.state.best_model_checkpoint).exists():
            self.save_model(self.state.best_model_checkpoint, _internal_call=True)


class _StagingTrainer(Trainer):
    """Comes directly before ``Trainer``, so that a subclass can add files to a checkpoint."""

    def _save_checkpoint(self, model: Any, trial: Any) -> None:
        state, args, path = self.state, self.args, _checkpoint_path(self)
        best = state.best_model_checkpoint
        with staged(args.output_dir) as staging:
            self._staging: Path | None = staging
            super()._save_checkpoint(model, trial)
            self._staging, state.best_model_checkpoint = (
                None,
                best,
            )  # the trainer looked in `staging`
            state.save_to_json(staging / path.name / TRAINER_STATE_NAME)
        if args.push_to_hub:
            self._push_from_checkpoint(str(path))
        if (args.save_total_limit or 0) > 0:
            # By step: the clocks of successive main workers may disagree, or be set back.
            found = sort_checkpoints(args.output_dir, use_mtime=False, best_model_checkpoint=best)
            ordered = [one for one in found if _is_written_by(one, state.global_step)]
            for old in ordered[: -args.save_total_limit]:
                if Path(old) not in (path, best and Path(best)):
                    remove(old)


def _is_written_by(folder: str, step: int) -> bool:
    """Return False for a user's copy of a checkpoint, and for that of a run that has got further."""
    number = Path(folder).name.removeprefix(f"{PREFIX_CHECKPOINT_DIR}-")
    return number.isdecimal() and int(number) <= step


def _checkpoint_path(trainer: Any) -> Path:
    return Path(trainer.args.output_dir, f"{PREFIX_CHECKPOINT_DIR}-{trainer.state.global_step}")


class _Placeholder(dict[str, Any]):
    """Stands for one of a step's batches in the trainer's loop. The first one carries the step."""

    batch: Batch | None = None


class _Training:
    """One call of ``train``. It is registered with the run, for the state of trainer and callbacks.

    Attributes:
        run: The run, from the event ``on_train_begin`` on.
        logs: In a microbatch, what the trainer has logged in it, and otherwise None.
        best: The weights of the best checkpoint, because not every worker may see its files. It is None
            before there is one, and empty once it has been loaded.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer, self._script = trainer, script_of(TORCH)
        self.run: torch_run.TorchRun
        self.logs: list[Any] | None = None
        self.best: dict[str, Any] | None = None
        self._epochs: Generator[int] | None = None
        self._steps: Generator[Batch] | None = None
        self._has_joined = self._is_reporting = self._should_stop = False
        self._opening: tuple[float, int] = (
            0,
            0,
        )  # state.epoch and global_step at the epoch's start
        self._progress: float | None = (
            None  # state.epoch after the step, once this epoch has had one
        )
        self._logged: int | None = None  # the length of the log when the loop ended
        self._attributes: Attributes = trainer._attributes
        self._attributes.watch()
        logging.getLogger(Trainer.__module__).addFilter(self._shows)

    def _shows(self, record: logging.LogRecord) -> bool:
        """Drop the trainer's warning that an epoch is empty, if this worker has skipped the epoch."""
        return not (self._has_joined and "a single sample" in str(record.msg))

    def state_dict(self) -> dict[str, Any]:
        attributes = self._attributes.get(everything=self._script.is_catching_up)
        local = self._trainer.state, attributes, self.best, self._opening, self._logged
        return {"max_steps": self._max_steps, LOCAL: local}

    def load_state_dict(self, saved: dict[str, Any]) -> None:
        if saved["max_steps"] != self._max_steps:
            raise UserError(
                f"the run was started for {saved['max_steps']} steps, but this trainer has "
                f"{self._max_steps}: to change that, start a new run with resume_from_checkpoint"
            )
        self._trainer.state, attributes, self.best, self._opening, logged = saved[LOCAL]
        self._attributes.set(attributes)
        if logged is not None:  # the code after the loop runs again
            del self._trainer.state.log_history[logged:]

    def keep_best(self) -> None:
        trainer = self._trainer
        if trainer.args.load_best_model_at_end:
            trained = {one for group in trainer.optimizer.param_groups for one in group["params"]}
            self.best = {
                name: one.detach().to("cpu", copy=True)
                for name, one in trainer.model.state_dict(keep_vars=True).items()
                if torch.is_tensor(one)
                and (one in trained or not isinstance(one, torch.nn.Parameter))
            }

    def close(self) -> None:
        for loop in (self._steps, self._epochs):
            if loop is not None:
                loop.close()
        logging.getLogger(Trainer.__module__).removeFilter(self._shows)

    # The trainer's loop

    def on_event(self, event: str, call: Callable[[str, Callable[[Any], bool]], Any]) -> Any:
        """Follow the trainer's loop, pass an event to the callbacks, and return the control."""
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
        if _is_main() and not self._is_reporting:  # also after another main worker has failed
            self._is_reporting = True
            call("on_train_begin", _reports)
        reports = self._is_reporting and _is_main() and event != "on_train_begin"
        control = call(event, lambda one: reports or not _reports(one))
        if event == "on_train_begin":
            self._begin()
        return control

    def _begin(self) -> None:
        trainer, args, state = self._trainer, self._trainer.args, self._trainer.state
        loader, batches = (
            trainer.callback_handler.train_dataloader,
            args.gradient_accumulation_steps,
        )
        self._max_steps, self._has_length = state.max_steps, has_length(loader)
        self._length = len(loader) if self._has_length else state.max_steps * batches
        # After resume_from_checkpoint, the trainer skips these epochs, and expects a shorter one.
        first, self._start = divmod(state.global_step, max(-(-self._length // batches), 1))
        self._start *= not args.ignore_data_skip
        self._epoch, self._run_epoch = first - 1, -1.0
        self._loader = getattr(loader, "base_dataloader", loader)
        if (
            isinstance(getattr(self._loader, "dataset", None), IterableDataset)
            and loader.batch_size
        ):
            self._loader = copy.copy(self._loader)
            self._loader.collate_fn = partial(Uncollated, self._loader.collate_fn)
        epochs, scaler = min(state.num_train_epochs, state.max_steps), trainer.accelerator.scaler
        optimizer = getattr(trainer.optimizer, "optimizer", trainer.optimizer)
        objects = [trainer.model, optimizer, trainer.lr_scheduler, self, *filter(None, [scaler])]
        self.run = trainer._join(*objects)
        if not self._script.is_catching_up:
            self.run._phase["step"] = state.global_step  # which seeds the microbatches
        self._epochs = iter(self.run.epochs(epochs))
        if _is_main() and not self._script.is_local:
            size = args.train_batch_size
            tqdm.write(  # the trainer's bar is already on the current line
                f"paramserver: a step has {size * batches} examples ({batches} x {size}), on any "
                "number of workers",
                file=sys.stderr,
            )

    def _begin_epoch(self) -> None:
        assert self._epochs is not None
        self._epoch += 1
        while self._run_epoch < self._epoch:
            self._run_epoch = next(self._epochs, math.inf)
        state, self._should_stop, self._progress = self._trainer.state, False, None
        self._has_joined = self._script.is_catching_up or self._run_epoch > self._epoch
        if not self._has_joined:
            self._opening = state.epoch, state.global_step
        if self._run_epoch == self._epoch:
            state.epoch, state.global_step = self._opening
            batches = self._trainer.args.gradient_accumulation_steps
            steps = self.run.steps(self._loader, accumulate=batches, start=self._start)
            self._steps, self._start = iter(steps), 0  # type: ignore[assignment]

    def draw(self) -> list[_Placeholder]:
        """Begin the next step, and return a placeholder for each of its batches, or none."""
        trainer, script = self._trainer, self._script
        batch = next(self._steps, None) if self._steps is not None else None
        self._should_stop = trainer.control.should_training_stop
        batches, index = trainer.args.gradient_accumulation_steps, script.loops[-1].index
        if batch is None or index * batches >= self._length:  # a stream may exceed its length
            return []
        if self._progress is None:
            steps = script.progress.steps + self._max_steps - trainer.state.global_step
            script.group.report_length(steps, None)
        self._progress = self._epoch + (index * batches + len(batch.sizes)) / self._length
        # The trainer steps the optimizer after so many batches, or at the end of an epoch if it has
        # counted all batches of that epoch.
        if self._has_length and not (self._has_joined and index):
            batches = len(batch.sizes)
        name = getattr(trainer.model, "main_input_name", "input_ids")
        placeholders = [_Placeholder({name: torch.zeros(0)}) for _ in range(batches)]
        placeholders[0].batch = batch
        return placeholders

    def _end_epoch(self) -> None:
        trainer = self._trainer
        if self._has_joined and self._progress is None:
            trainer.control.should_training_stop = self._should_stop  # the epoch only seemed empty
        if self._steps is not None:
            if self._has_length and self._progress == self._epoch + 1:
                next(self._steps, None)  # passes the boundary after the last step
            self._steps.close()
            self._steps = None

    def _end(self) -> None:
        self.close()
        # The trainer has just logged its summary, and added the last losses to their total.
        self._logged = len(self._trainer.state.log_history) - 1
        self._trainer._tr_loss.zero_()
        if self.run._rounds is None:
            self._script.compare(always=True)

    # A step

    def compute(self, batch: Batch, step: Callable[..., Any], sample: Callable[..., Any]) -> Any:
        """Compute a step together with the other workers, and return its loss.

        The trainer adds up the losses of a step's batches. Depending on the model and the subclass, a
        loss is a mean over its batch, or a sum that is divided by ``num_items_in_batch``. A whole batch
        is computed exactly as in one process. For a part of one, both that number and the loss are
        multiplied by the part's share. That weights a mean, and leaves the quotient as it is.

        The share is that of the examples, because halving is exact, and bfloat16 amplifies rounding.
        The script's own loss may be a mean over tokens without saying so, and gets their share instead.

        Args:
            batch: The step's examples.
            step: The trainer's own ``training_step``, for the inputs and ``num_items_in_batch``.
            sample: The trainer's own ``get_batch_samples``, for an iterator over one batch.
        """
        trainer, accelerator, total = self._trainer, self._trainer.accelerator, 0
        trainer.current_gradient_accumulation_steps = batches = len(batch.sizes)
        if trainer.model_accepts_loss_kwargs or trainer.compute_loss_func is not None:
            total = batch.add_up(lambda loaded: int(sample(iter([loaded]))[1] or 0))
        tallies = Tallies({type(trainer).__name__: trainer, "state": trainer.state}, _COUNTERS)
        wanted = self.run._description.microbatches
        batch._is_strict = wanted is None
        is_own = any(map(is_user_defined, [trainer.compute_loss, type(trainer.model)]))
        is_own |= bool(trainer.compute_loss_func or trainer.label_smoother)
        for loaded in batch.microbatches("Trainer.training_step"):
            microbatch = self.run._current_microbatch("training_step")
            (inputs,), items = sample(iter([copy.copy(loaded)]))  # the trainer may pop the labels
            share, tokens = microbatch.fraction, None if items is None else int(items)
            if tokens is not None and total and not microbatch.is_probe:
                share = tokens * batches / total if is_own and share < 1 else share
                items = items * 0 + total * share
            accelerator.backward = partial(self._backward, batches, share, tokens, is_own)
            self.logs = []
            try:
                step(inputs, items)
            finally:
                logs, self.logs = self.logs, None
                del accelerator.backward
            trainer.current_flos += float(trainer.floating_point_ops(loaded))
            trainer._track_num_input_tokens(loaded)
            # If a later step may split a batch, the run checks that the loss is a mean.
            microbatch.is_known = wanted == trainer.args.gradient_accumulation_steps
            microbatch.output = tallies.take_back(), logs
        trainer.model.train()  # as training_step has done, unless this worker had no microbatch
        trainer.optimizer.train()
        for changes, logs in batch.outputs:
            tallies.apply(changes)
            if "num_tokens" in getattr(trainer, "_metrics", {}).get("train", ()):  # as TRL sets it
                trainer._metrics["train"]["num_tokens"] = [trainer._total_train_tokens]
            for one in logs:
                trainer.log(one)
        loss = batch.loss * accelerator.gradient_accumulation_steps  # see `_backward`
        return loss.to(trainer.args.device, torch.float32)

    def _backward(
        self,
        batches: int,
        share: float,
        tokens: int | None,
        is_own: bool,
        loss: Any,
        **options: Any,
    ) -> None:
        """Stand in for ``accelerator.backward`` in one of the microbatches of so many batches."""
        microbatch, accelerator = (
            self.run._current_microbatch("backward()"),
            self._trainer.accelerator,
        )
        divisor = torch_run.divisor_of(loss, microbatch.examples)
        if divisor is None and is_own and batches == 1:  # it may divide by a sum of weights
            divisor = analyze(loss).weight or tokens
        weight = tokens if divisor is None else divisor
        loss = loss / accelerator.gradient_accumulation_steps  # which is not 1 in transformers 5.3
        if accelerator.scaler is not None:
            loss = accelerator.scaler.scale(loss)
        # The run weights the parts of a step's only batch by their divisors, whose sum it learns last.
        is_mean = batches == 1 and (divisor is not None or tokens is None)
        if microbatch.is_probe or (microbatch.fraction < 1 and (is_mean or weight == 0)):
            self.run.backward(loss, weight=weight, **options)
        else:
            share = share if divisor is None else microbatch.fraction
            self.run.backward(loss * share, reduction="sum", **options)
