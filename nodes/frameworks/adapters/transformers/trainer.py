"""`prepare`, and the public methods of ``Trainer`` that it overrides.

- ``get_batch_samples`` draws the step from `Run.steps`, and returns placeholders for its batches.
- ``training_step`` computes this worker's microbatches for the first placeholder. Clipping, the
  optimizer and the callbacks then have the whole step's gradient.
- The methods that write files do so in the main worker.
"""

from __future__ import annotations

import contextlib
import copy
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import cache, partial, wraps
from pathlib import Path
from typing import Any

import torch
import transformers
from transformers import Trainer
from transformers.integrations.integration_utils import TensorBoardCallback, default_logdir

from nodes.frameworks.adapters.checks import check_whole_model, refuse_sharding
from nodes.frameworks.adapters.files import continue_directories, staged
from nodes.frameworks.adapters.run import AdapterRun
from nodes.frameworks.adapters.transformers import evaluation, internals, ranks
from nodes.frameworks.adapters.transformers.step import OPTIONS, LossWeight, TrainerSteps
from nodes.frameworks.adapters.transformers.training import (
    Placeholder,
    Training,
    attributes_of_callbacks,
    is_from_library,
    is_reporter,
)
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.state.trees import is_kind
from nodes.frameworks.torch.state.conversion import TORCH
from nodes.frameworks.versions import warn_if_untested
from paramserver.errors import UserError

GENERATING_TRAINERS = ("GRPO", "RLOO", "PPO", "OnlineDPO", "Distillation", "GOLD", "SDPO", "SDFT")
"""TRL's trainers that keep generated samples from one step to the next, by the start of their names."""
COMPARING_TRAINERS = ("SentenceTransformerTrainer", "SparseEncoderTrainer", "KTOTrainer")
"""The trainers whose batches stay whole, because their losses compare examples.

The split check could miss that: each dataset may have its own loss, and KTO's comparison starts at 0.
"""


def prepare(
    trainer: Any,
    *,
    microbatches: int | None = None,
    max_microbatch_size: int | None = None,
    loss_weight: LossWeight | None = None,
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
        loss_weight: Takes a collated batch, and returns the number by which its summed loss is divided,
            such as the sum of its class weights. The default is the number of labels other than -100
            or, without labels, that of the examples. If the weight is wrong, batches stay whole.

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
    options = OPTIONS
    if is_kind(trainer, *COMPARING_TRAINERS):
        if max_microbatch_size is not None:
            raise UserError(
                f"{type(trainer).__name__} needs whole batches: remove max_microbatch_size=, and "
                "lower per_device_train_batch_size"
            )
        options = replace(OPTIONS, splits_batches=False)
    if microbatches is not None:  # round up to a multiple of the step's batches
        microbatches = -(-microbatches // batches) * batches
    join = partial(
        AdapterRun,
        options=options,
        microbatches=microbatches,
        max_microbatch_size=max_microbatch_size,
    )
    # From here on, a worker knows whether it is the main one.
    join(trainer.model, *attributes_of_callbacks(trainer), scaler=trainer.accelerator.scaler)
    _continue_directories(trainer)
    own = [] if type(trainer) is Trainer else [type(trainer)]
    ranks.extend(trainer, _ElasticTrainer, *own, internals.StagingTrainer)
    ranks.extend(trainer.args, ranks.Arguments, type(trainer.args))
    ranks.extend(trainer.accelerator, ranks.AcceleratorMixin, type(trainer.accelerator))
    trainer.connect_to_run(join, loss_weight)
    return trainer


def _continue_directories(trainer: Any) -> None:
    attributes = {"output_dir": (trainer.args, "output_dir")}
    for index, callback in enumerate(trainer.callback_handler.callbacks):
        if isinstance(callback, TensorBoardCallback):
            # Otherwise each main worker would choose this name when it begins to report.
            default = str(Path(trainer.args.output_dir, default_logdir()))
            callback.logging_dir = callback.logging_dir or default
            attributes[f"logging_dir of callback {index}"] = (callback, "logging_dir")
    continue_directories(script_of(TORCH), attributes)


def _problems(trainer: Any) -> Iterator[str]:
    args = trainer.args
    classes = type(trainer).__mro__
    subclasses = classes[: classes.index(Trainer)]
    names = [one.__name__.removeprefix("Async") for one in subclasses if "trl" in one.__module__]
    if any(name.startswith(GENERATING_TRAINERS) for name in names):
        yield "it keeps generated samples between steps, which other workers would lack"
    if any(internals.LOOP_METHODS & vars(one).keys() for one in subclasses):
        yield "it replaces the training loop"
    if args.world_size > 1 or args.n_gpu > 1:
        yield "it uses several devices: start one worker for each, without torchrun or accelerate"
    if args.auto_find_batch_size:
        yield "auto_find_batch_size would give the workers different batches"
    if "lomo" in args.optim or "layerwise" in args.optim:
        yield f"the optimizer {args.optim.value} steps before the gradients are added up"


@cache
def _keep_saved_models(model_class: Any) -> None:
    """Keep ``save_pretrained`` from replacing a model in a worker that has skipped its training.

    Scripts rarely guard that call, because all ranks have the same weights under ``torchrun``.
    """
    if (save := getattr(model_class, "save_pretrained", None)) is None:
        return

    @wraps(save)
    def save_unless_repeated(model: Any, *arguments: Any, **options: Any) -> Any:
        directory = arguments[0] if arguments else options.get("save_directory")
        if script_of(TORCH).main.is_repeating and directory and any(Path(directory).glob("*")):
            return None
        return save(model, *arguments, **options)

    model_class.save_pretrained = save_unless_repeated


class _ElasticTrainer(internals.PrivateOverrides):
    """The public methods that `prepare` overrides in a trainer of any class."""

    is_world_process_zero = ranks.is_main
    is_local_process_zero = ranks.is_main

    def connect_to_run(
        self, join: Callable[..., AdapterRun], loss_weight: LossWeight | None
    ) -> None:
        """Stand in for ``__init__``, which has already run when `prepare` adds this class."""
        self._join = join
        self._declared_weight = loss_weight
        self.callback_handler.call_event = self._call_event

    def train(self, resume_from_checkpoint: Any = None, *arguments: Any, **options: Any) -> Any:
        if options.get("trial", arguments[0] if arguments else None) is not None:
            raise UserError("hyperparameter_search is not supported: start one run for each trial")
        if script_of(TORCH).is_catching_up:  # the run's state is newer, or the same
            resume_from_checkpoint = None
            _keep_saved_models(self.model.__class__)
        create_steps = partial(TrainerSteps, self, super(), loss_weight=self._declared_weight)
        self._training = Training(self, self._join, create_steps)
        with contextlib.closing(self._training), ranks.read_by("library"):
            output = super().train(resume_from_checkpoint, *arguments, **options)
        if self.args.load_best_model_at_end:  # the script may read the best checkpoint next
            script_of(TORCH).share_files("the end of train()")
        return output

    def evaluate(self, *arguments: Any, **options: Any) -> Any:
        with ranks.read_by("library"):
            return super().evaluate(*arguments, **options)

    def get_batch_samples(self, epoch_iterator: Any, num_batches: int, device: Any) -> Any:
        return self._training.draw(), None

    def training_step(self, model: Any, inputs: Any, num_items_in_batch: Any = None) -> Any:
        if inputs.batch is None:
            return torch.zeros((), device=self.args.device)
        return self._training.steps.compute(model, inputs.batch, inputs.batches)

    def floating_point_ops(self, inputs: Any) -> Any:
        return 0 if isinstance(inputs, Placeholder) else super().floating_point_ops(inputs)

    def log(self, logs: dict[str, float], *arguments: Any, **options: Any) -> None:
        training = self._training
        if training and training.steps and training.steps.logs is not None:
            training.steps.logs.append(logs)
        elif training and training.all_workers_log:
            training.all_workers_log = False  # a callback may log in the main worker alone
            super().log(logs, *arguments, **options)
            training.follow_main()
        else:
            super().log(logs, *arguments, **options)

    def evaluation_loop(self, *arguments: Any, **options: Any) -> Any:
        """Share an evaluation that the training loop has begun. Only there, all workers surely come.

        All get the main worker's metrics, so that unlike devices decide alike on them.
        """
        training = self._training
        prefix = options.get("metric_key_prefix")
        if not (
            training
            and self.is_in_train
            and (self.control.should_evaluate or prefix in training.due_prefixes)
        ):
            return super().evaluation_loop(*arguments, **options)
        training.due_prefixes.discard(prefix)
        training.run.synchronize()
        output = evaluation.share(self, training, super().evaluation_loop, *arguments, **options)
        script = script_of(TORCH)
        numbers = {k: v for k, v in output.metrics.items() if isinstance(v, int | float)}
        numbers = script.from_main(f"evaluating step {self.state.global_step}", numbers)
        output.metrics.update(numbers)
        script.group.report_metrics({name: float(value) for name, value in numbers.items()})
        return output

    def _call_event(self, event: str, args: Any, state: Any, control: Any, **options: Any) -> Any:
        """Stand in for ``callback_handler.call_event``."""
        script = script_of(TORCH)

        def call(event: str, wanted: Callable[[Any], bool]) -> Any:
            is_main = script.is_main
            state.is_world_process_zero = is_main
            state.is_local_process_zero = is_main
            handler = copy.copy(self.callback_handler)
            result = control
            for callback in list(filter(wanted, handler.callbacks)):
                handler.callbacks = [callback]
                is_setup = event == "on_train_begin" and not (
                    is_from_library(callback) or is_reporter(callback)
                )
                with ranks.in_script_setup(state) if is_setup else ranks.read_by("library"):
                    result = type(handler).call_event(
                        handler, event, args, state, result, **options
                    )
            return result

        if self._training is None or not self.is_in_train:
            return call(event, lambda one: script.is_main or not is_reporter(one))
        return self._training.on_event(event, call)

    def save_metrics(self, *arguments: Any, **options: Any) -> None:
        self._write(partial(super().save_metrics, *arguments, **options), "all_results.json")

    def save_state(self) -> None:
        self._write(super().save_state)

    @ranks.read_by("library")
    def _write(self, write: Callable[[], None], *updated: str) -> None:
        if ranks.is_main():
            output_dir = self.args.output_dir
            try:
                with staged(output_dir, updated=updated) as staging:
                    self.args.output_dir = str(staging)
                    write()
            finally:
                self.args.output_dir = output_dir
