"""`Accelerator`, with which an accelerate script takes part in a run.

The script has the two loops of `paramserver.torch`. `Accelerator.steps` yields the steps, and the loop
over a step's microbatches takes the place of ``with accelerator.accumulate(model)``. The other code
runs once per step in every worker, so ``sync_gradients`` is always true. accelerate sees one process.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import accelerate
from accelerate.utils import parse_flag_from_env, send_to_device

from nodes.frameworks.adapters import files
from nodes.frameworks.adapters.checks import check_whole_model, refuse_sharding
from nodes.frameworks.adapters.run import AdapterRun
from nodes.frameworks.loop import AdapterOptions, Batch
from nodes.frameworks.loop.run import IsMain, Iterations
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.state import Attributes
from nodes.frameworks.torch.run import TorchRun
from nodes.frameworks.torch.state.conversion import TORCH
from nodes.frameworks.versions import warn_if_untested
from nodes.frameworks.worker import host_first
from paramserver.errors import UserError

_PORT_THE_LOOP = (
    "the training loop must say which code runs for each microbatch: write `for step in "
    "accelerator.steps(loader):` instead of the loop over the loader, put the forward pass and "
    "accelerator.backward() in `for batch in step:` instead of `with accelerator.accumulate():`, and "
    "leave optimizer.step() and all the rest after that inner loop"
)
_DECLARATION = (
    'give accelerator.backward() the weight= of a mean over tokens, or reduction="sum" with a sum'
)
_REPEAT_REMEDY = (
    "pass the random generators and the modules that the loop uses to accelerator.register(), and "
    "update running values after the loop"
)
_set_up = contextlib.ExitStack()
"""Holds back the other workers of this machine until the first one has set up its training."""


class _Prepared(NamedTuple):
    """The objects that a script has registered with accelerate.

    ``others`` are those with a ``state_dict`` that are neither models nor loaders, such as
    optimizers.
    """

    models: list[Any]
    others: list[Any]
    loaders: list[Any]


def _prepared_by(accelerator: accelerate.Accelerator) -> _Prepared:
    """Return an accelerator's objects. Only this function uses private names of accelerate."""
    others = [*accelerator._optimizers, *accelerator._schedulers, *accelerator._custom_objects]
    return _Prepared(accelerator._models, others, accelerator._dataloaders)


@functools.cache
def _is_first_on_host() -> bool:
    """Return True in the machine's first worker. The others wait here until it starts to train."""
    is_first = _set_up.enter_context(host_first())
    if not is_first:
        _set_up.close()
    return is_first


class _IsLocalMain(IsMain):
    def __bool__(self) -> bool:
        return super().__bool__() or (not self._script.has_joined and _is_first_on_host())


class _LoaderEpochs:
    """The number of passes over each training loader, which seeds its sampler or its stream.

    The other loaders are left out, because a script may validate in the main worker alone.

    Args:
        loaders: All prepared loaders. The list may still grow.
    """

    def __init__(self, loaders: list[Any]) -> None:
        self._loaders = loaders
        self._training: set[int] = set()

    def add(self, loader: Any) -> None:
        if loader in self._loaders:
            self._training.add(self._loaders.index(loader))

    def state_dict(self) -> dict[str, int]:
        return {str(index): self._loaders[index].iteration for index in sorted(self._training)}

    def load_state_dict(self, state: dict[str, int]) -> None:
        for index, loader in enumerate(self._loaders):
            if str(index) in state:
                self._training.add(index)
                loader.set_epoch(state[str(index)])


class Accelerator(accelerate.Accelerator):
    """Replaces ``accelerate.Accelerator``. Start the script with ``paramserver run`` or ``python``.

    A step trains on the same batches for any number of workers, so ``num_processes`` is always 1. The
    workers divide only the microbatches of `steps` among themselves. Each of them executes any other
    loop in full, such as a validation, so ``gather_for_metrics`` already has all results.

    Args:
        *arguments: As for ``accelerate.Accelerator``.
        microbatches: The number of parts in which a batch is computed; by default the run chooses it.
            With ``gradient_accumulation_steps``, each batch is one microbatch, and this may only be
            that number. A fixed number makes the result bit-identical for any number of workers.
        max_microbatch_size: The most examples that this worker computes at a time.
        **options: As for ``accelerate.Accelerator``.

    Raises:
        UserError: The settings ask for sharding, for further processes, or for steps that span epochs.
    """

    log_with: list[Any]
    trackers: list[Any]
    local_main_process_first = staticmethod(host_first)

    def __init__(
        self,
        *arguments: Any,
        microbatches: int | None = None,
        max_microbatch_size: int | None = None,
        **options: Any,
    ) -> None:
        warn_if_untested("accelerate", accelerate.__version__)
        refuse_sharding(
            fsdp=options.get("fsdp_plugin") or parse_flag_from_env("ACCELERATE_USE_FSDP"),
            deepspeed=any(map(options.get, ("deepspeed_plugin", "deepspeed_plugins")))
            or parse_flag_from_env("ACCELERATE_USE_DEEPSPEED"),
        )
        super().__init__(*arguments, **options)
        if self.num_processes > 1:
            raise UserError("start the script with `paramserver run`, not with another launcher")
        if self.gradient_accumulation_steps > 1:
            if microbatches not in (None, self.gradient_accumulation_steps):
                raise UserError(
                    "each accumulated batch is one microbatch: remove microbatches=, or make it "
                    "equal to gradient_accumulation_steps"
                )
            if max_microbatch_size:
                raise UserError("remove max_microbatch_size=, and accumulate smaller batches")
            if not self.gradient_state.sync_with_dataloader:
                raise UserError("a step ends with its epoch: remove sync_with_dataloader=False")
        self._script = script_of(TORCH)
        self._microbatches = microbatches
        self._max_microbatch_size = max_microbatch_size
        self._run: AdapterRun | None = None
        self._objects_of_run: list[Any] = []
        self._registered: list[Any] = []
        self._loader_epochs: _LoaderEpochs
        # This maps each result of `skip_first_batches` to the arguments of that call.
        self._skipping = weakref.WeakKeyDictionary[Any, tuple[Any, int]]()
        self._in_step = False
        self._init_trackers: Callable[[], None] | None = None
        self._has_trackers = False
        self._script.begin_setup()
        if not self._script.has_joined:
            _is_first_on_host()

    def register(self, *objects: Any) -> None:
        """Add objects to the state that joining workers and the run's checkpoints get.

        That state already has the objects of ``prepare`` and of ``register_for_checkpointing``. Call
        this method before the loop. It does not change what ``save_state`` writes.

        Args:
            *objects: Whatever `paramserver.torch.prepare` takes, such as a moving average of the
                model, or the script's own trainer.
        """
        self._registered += objects

    @property
    def run(self) -> TorchRun:
        """The script's `TorchRun`, which is created when it is first used.

        Use it only after ``prepare`` and `register`, whose objects become its registered state.
        """
        prepared = _prepared_by(self)
        objects = [*prepared.models, *prepared.others, *self._registered]
        if self._run is not None and [*map(id, objects)] == [*map(id, self._objects_of_run)]:
            return self._run
        for model in prepared.models:
            check_whole_model(model)
        _set_up.close()
        accumulates = self.gradient_accumulation_steps > 1
        self._objects_of_run = objects
        self._loader_epochs = _LoaderEpochs(prepared.loaders)
        options = AdapterOptions(
            splits_batches=not accumulates,
            falls_back_to_whole_batches=True,
            accumulation="gradient_accumulation_steps={}",
            declaration=_DECLARATION,
            split_causes=(
                "a loss that needs whole batches: to use several workers, set "
                "gradient_accumulation_steps",
            ),
            metrics_remedy="pass values to accelerator.run.log(), and use step.metrics afterward",
            repeat_remedy=_REPEAT_REMEDY,
        )
        self._run = AdapterRun(
            *objects,
            self._loader_epochs,
            Attributes(self.project_configuration),  # which counts the calls of `save_state`
            scaler=self.scaler,
            options=options,
            microbatches=self._microbatches,
            max_microbatch_size=self._max_microbatch_size,
        )
        self._continue_directories()
        return self._run

    def _continue_directories(self) -> None:
        project = self.project_configuration
        attributes = {name: (project, name) for name in ("project_dir", "logging_dir")}
        if files.continue_directories(self._script, attributes) and self._has_trackers:
            self._move_trackers()

    # The training loop

    def steps(self, loader: Any) -> Iterations[Batch]:
        """Iterate over the steps of one pass over a loader. A joining worker skips the finished steps.

        Args:
            loader: A prepared loader, a result of ``skip_first_batches``, or any iterable of batches.

        Returns:
            An iterable with a `Batch` for every ``gradient_accumulation_steps`` batches. Iterate over
            each for this worker's microbatches. Its ``index`` counts the skipped steps too.

        Raises:
            UserError: The loader skips a part of a step.
        """
        skipped = getattr(loader, "skip_batches", 0)
        if _is_prepared(loader):
            loader, skipped = self._skipping.get(loader, (loader, skipped))
        batches = self.gradient_accumulation_steps
        if skipped % batches:
            raise UserError(f"skip whole steps of {batches} batches, not {skipped} batches")
        # Without accelerate's wrapper, each worker can load only its own microbatches.
        data = loader.base_dataloader if _is_prepared(loader) else loader
        steps = self.run.steps(data, accumulate=batches, start=skipped // batches)
        return Iterations(lambda: self._take_steps(loader, steps), steps.__len__)

    def _take_steps(self, loader: Any, steps: Iterations[Batch]) -> Iterator[Batch]:
        """Yield the steps. Like a prepared loader, set the epoch and move the batches to the device."""
        device = None
        if _is_prepared(loader):
            self._loader_epochs.add(loader)
            loader.set_epoch(loader.iteration)
            device = getattr(loader, "device", self.device)  # a stream's loader has none of its own
        for step in steps:
            if device is not None:
                step.map(lambda batch: send_to_device(batch, device, self.non_blocking))
            self._in_step = True
            try:
                yield step
            finally:
                self._in_step = False
        if _is_prepared(loader):
            loader.iteration += 1

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        """Return a loader without its first batches, which `steps` counts as finished."""
        shortened = super().skip_first_batches(dataloader, num_batches)
        self._skipping[shortened] = dataloader, num_batches
        return shortened

    @contextlib.contextmanager
    def accumulate(self, *models: Any) -> Iterator[None]:
        """Let a script keep its ``with accelerator.accumulate(model):`` block, which has no effect.

        The run accumulates the gradients itself. Outside a loop over `steps`, the block raises a
        `UserError` that explains how to port the loop.
        """
        if not self._in_step:
            raise UserError(_PORT_THE_LOOP)
        yield

    def backward(self, loss: Any, **options: Any) -> None:
        """Compute a microbatch's gradient.

        Args:
            loss: The microbatch's loss. As in accelerate, it is divided by
                ``gradient_accumulation_steps``, and scaled for mixed precision.
            **options: As for `paramserver.torch.TorchRun.backward`. ``weight`` and ``reduction`` say
                how the parts of one batch add up, so they have no effect on accumulated batches.

        Raises:
            UserError: It is called outside the loop over a step of `steps`.
        """
        if self._run is None or not self._run.in_microbatch or not self._in_step:
            raise UserError(_PORT_THE_LOOP)
        if self.gradient_accumulation_steps > 1:
            # As in accelerate, all batches count alike, whatever their sizes.
            loss = loss / self.gradient_accumulation_steps
            options |= {"weight": None, "reduction": "sum"}
        self._run.backward(loss if self.scaler is None else self.scaler.scale(loss), **options)

    def unscale_gradients(self, optimizer: Any = None) -> None:
        """Undo the scaling of the step's gradient. accelerate's clipping begins with this call."""
        self._refuse_in_microbatch("clip or unscale the gradients")
        super().unscale_gradients(optimizer)

    def _refuse_in_microbatch(self, action: str) -> None:
        if self._run is not None and self._run.in_microbatch:
            raise UserError(
                f"{action} after `for batch in step:`, which a worker executes any number of times"
            )

    # Working together

    @property
    def is_main_process(self) -> IsMain:
        """Like ``run.is_main``, but also before the run has begun."""
        return IsMain(self._script)

    @property
    def is_local_main_process(self) -> IsMain:
        """Like `is_main_process`. During the set-up, it is also true in each machine's first worker."""
        return _IsLocalMain(self._script)

    def on_main_process(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that calls ``function`` only if `is_main_process`."""
        return _only_if(self.is_main_process, function)

    def on_local_main_process(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that calls ``function`` only if `is_local_main_process`."""
        return _only_if(self.is_local_main_process, function)

    on_last_process = on_main_process

    def wait_for_everyone(self) -> None:
        """Wait until all workers have called this method, as ``run.barrier`` does.

        Before the script has joined its run, the call returns at once, because the main worker
        completes its set-up ahead of the others.
        """
        self._refuse_in_microbatch("wait for the other workers")
        if self._script.has_joined:
            self._script.barrier()
        else:
            self._script.group.offer_files()

    def main_process_first(self) -> contextlib.AbstractContextManager[object]:
        """Let the main worker run a block first, and give its files to the others before they do.

        Before the script has joined its run, one worker of each machine goes first instead.
        """
        self._refuse_in_microbatch("wait for the other workers")
        return self._main_first() if self._script.has_joined else host_first()

    @contextlib.contextmanager
    def _main_first(self) -> Iterator[None]:
        label = "accelerator.main_process_first()"
        if self._script.is_main:
            yield
            self._script.share_files(label)
        else:
            self._script.share_files(label)
            with host_first():  # the block may fill a cache outside the project
                yield

    def set_trigger(self) -> None:
        """Make the next `check_trigger` return True in all workers. A probe's call is ignored."""
        run = self._run
        if run is None or not (run.in_microbatch and run.microbatch.is_probe):
            super().set_trigger()

    def check_trigger(self) -> bool:
        """Return True if any worker has called `set_trigger` since the last check."""
        self._refuse_in_microbatch("call accelerator.check_trigger()")
        is_set: bool = super().check_trigger()
        if not self._script.has_joined:
            return is_set
        return any(self._script.exchange("accelerator.check_trigger()", is_set).values())

    # Trackers

    def init_trackers(self, *arguments: Any, **options: Any) -> None:
        """Start the trackers in the main worker, and later in any worker that takes its role."""
        self._init_trackers = functools.partial(super().init_trackers, *arguments, **options)
        self._has_trackers = False
        self._start_trackers()

    def _start_trackers(self) -> None:
        if self._init_trackers is not None and self._script.is_main and not self._has_trackers:
            self._init_trackers()
            self._has_trackers = True

    def _move_trackers(self) -> None:
        """Restart the trackers that write files, so that they use the run's logging directory.

        A new main worker starts its trackers before it learns which directory the run has been using.
        """
        assert self._init_trackers is not None
        kinds = self.log_with
        kept = []
        self.log_with = []
        for tracker in self.trackers:
            if tracker not in kinds and tracker.requires_logging_directory:
                tracker.finish()
                self.log_with.append(tracker.name)
            else:
                kept.append(tracker)
        self.trackers = []
        self._init_trackers()
        self.trackers += kept
        self.log_with = kinds

    def get_tracker(self, *arguments: Any, **options: Any) -> Any:
        """Return a tracker in the main worker, and elsewhere one that does nothing."""
        self._start_trackers()
        return super().get_tracker(*arguments, **options)

    def log(self, *arguments: Any, **options: Any) -> None:
        """Pass values to the main worker's trackers."""
        self._refuse_in_microbatch("pass step.loss or step.metrics to accelerator.log()")
        self._start_trackers()
        self._script.main.note_library_code()
        if self._script.is_main:
            super().log(*arguments, **options)

    # Files. A script may call these methods in all workers or in the main one alone, so they are no
    # collectives. They count as the script's own `if is_main_process:`, which a barrier can wait for.

    def save(self, obj: Any, f: Any, safe_serialization: bool = False) -> None:
        """Save an object in the main worker."""
        if not self._should_save():
            return
        if isinstance(f, str | Path):
            with files.staged(Path(f).parent) as new:
                super().save(obj, new / Path(f).name, safe_serialization)
        else:
            super().save(obj, f, safe_serialization)

    def save_model(self, model: Any, save_directory: Any, *arguments: Any, **options: Any) -> None:
        """Save a model's weights in the main worker."""
        if self._should_save():
            with _writing(Path(save_directory)) as new:
                super().save_model(model, new, *arguments, **options)

    def save_state(self, output_dir: Any = None, *arguments: Any, **options: Any) -> Path:
        """Save accelerate's checkpoint in the main worker, and return its directory."""
        project = self.project_configuration
        is_numbered = project.automatic_checkpoint_naming
        should_save = self._should_save()
        if is_numbered:
            parent = Path(self.project_dir, "checkpoints")
            numbers = _checkpoint_numbers(parent) if should_save else []
            if numbers:
                # An earlier main worker may have counted alone, and `load_state` takes the highest.
                project.iteration = max(project.iteration, numbers[-1] + 1)
            output_dir = parent / f"checkpoint_{project.iteration}"
        if not should_save:
            project.iteration += 1
            return Path(output_dir)
        project.automatic_checkpoint_naming = False  # or accelerate would ignore the directory
        try:
            with _writing(Path(output_dir)) as new:
                super().save_state(new, *arguments, **options)
        finally:
            project.automatic_checkpoint_naming = is_numbered
        if is_numbered and project.total_limit:
            for number in _checkpoint_numbers(parent)[: -project.total_limit]:
                files.remove(parent / f"checkpoint_{number}")
        return Path(output_dir)

    def _should_save(self) -> bool:
        self._refuse_in_microbatch("save")
        return self._script.main.read_is_main()

    def load_state(self, *arguments: Any, **options: Any) -> None:
        """Load accelerate's checkpoint in every worker, once the main worker has finished saving."""
        self.wait_for_everyone()
        super().load_state(*arguments, **options)


def _is_prepared(loader: Any) -> bool:
    return hasattr(loader, "base_dataloader")


def _only_if(condition: IsMain, function: Callable[..., Any]) -> Callable[..., Any]:
    @functools.wraps(function)
    def guarded(*arguments: Any, **options: Any) -> Any:
        return function(*arguments, **options) if condition else None

    return guarded


@contextlib.contextmanager
def _writing(directory: Path) -> Iterator[Path]:
    """Yield a temporary path whose content is moved to ``directory`` if the block succeeds.

    A new directory appears atomically. An existing one keeps the files that were not rewritten.
    """
    if directory.exists():
        with files.staged(directory) as new:
            yield new
    else:
        with files.staged(directory.parent) as new:
            yield new / directory.name


def _checkpoint_numbers(parent: Path) -> list[int]:
    return sorted(int(path.name.rpartition("_")[2]) for path in parent.glob("checkpoint_*[0-9]"))
