"""`Accelerator`, with which the flat loop of an accelerate script takes part in a run.

In the training loop, a prepared loader yields this worker's microbatches. `Accelerator.backward` ends
a microbatch, and asks the run for the next one. If there is none, it has waited for the step's total,
and sets ``sync_gradients``, on which accelerate's optimizers and schedulers already wait. So the script
sees gradient accumulation with a varying number of iterations, and a takeover only adds some. A worker
without a microbatch gets one example, whose gradient is not computed, so that it reaches its optimizer.
"""

from __future__ import annotations

import contextlib
import functools
import inspect
import sys
from collections.abc import Callable, Iterator
from itertools import islice
from pathlib import Path
from types import FrameType
from typing import Any, cast

import accelerate
import torch
from accelerate.optimizer import AcceleratedOptimizer
from accelerate.scheduler import AcceleratedScheduler
from accelerate.utils import parse_flag_from_env, send_to_device

from nodes.frameworks.adapters import files
from nodes.frameworks.adapters.checks import check_whole_model, refuse_sharding, warn_if_untested
from nodes.frameworks.adapters.flat_loop import FlatLoop, find_loop, only_main_comes_to
from nodes.frameworks.loop import Batch
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.state import advance_counters, index_of, isolate_branch
from nodes.frameworks.state.trees import is_user_file
from nodes.frameworks.torch.run import TorchRun, prepare
from nodes.frameworks.torch.state import TORCH
from nodes.frameworks.worker import current_group, host_first
from paramserver.errors import UserError

_END = object()
_IN_LOOP = "in the body of a `for` loop over a prepared loader, or use paramserver.torch's loop"
_set_up = contextlib.ExitStack()
"""Holds back the other workers of this machine until the first one has set up its training."""


@functools.cache
def _is_first() -> bool:
    """Return True in the machine's first worker. The others wait here until it starts to train."""
    if not (is_first := _set_up.enter_context(host_first())):
        _set_up.close()
    return is_first


class _IsMain:
    """Like ``run.is_main``, but also before the run has a main worker."""

    def __bool__(self) -> bool:
        script, frame, group = script_of(TORCH), sys._getframe(1), current_group()
        is_set_up = group is not None and not group.joined
        if is_main := _is_first() if is_set_up else script.is_main:
            shares = not is_set_up and is_user_file(frame.f_code.co_filename)
            isolate_branch(frame, script.generators, script.state.unshared if shares else {})
        return is_main

    def __eq__(self, other: object) -> bool:
        return bool(self) == other

    def __hash__(self) -> int:
        return hash(bool(self))

    def __repr__(self) -> str:
        return repr(bool(self))


def _once_per_step(method: Callable[..., Any]) -> Callable[..., Any]:
    """Make a method do nothing between a ``backward`` and the next microbatch of the same step."""

    @functools.wraps(method)
    def gated(self: Accelerator, *arguments: Any, **options: Any) -> Any:
        return method(self, *arguments, **options) if self.sync_gradients else None

    return gated


class Accelerator(accelerate.Accelerator):
    """Replaces ``accelerate.Accelerator``. Start the script with ``paramserver run`` or ``python``.

    A step has the batches that it has in one process, so ``num_processes`` is 1. Every worker runs the
    whole of each loop that does not call `backward`, so ``gather_for_metrics`` has all results.

    Args:
        *arguments: As for ``accelerate.Accelerator``.
        microbatches: The number of parts in which a batch is computed; by default the run chooses it.
            With ``gradient_accumulation_steps``, each batch is one microbatch instead.
        **options: As for ``accelerate.Accelerator``.

    Attributes:
        batch: The current step's `Batch`, with its ``size``, ``loss`` and ``metrics``.

    Raises:
        UserError: The settings ask for sharding, or for further processes.
    """

    is_main_process = is_local_main_process = _IsMain()
    main_process_first = local_main_process_first = staticmethod(host_first)

    def __init__(self, *arguments: Any, microbatches: int | None = None, **options: Any) -> None:
        warn_if_untested("accelerate", accelerate.__version__)
        refuse_sharding(
            fsdp=options.get("fsdp_plugin") or parse_flag_from_env("ACCELERATE_USE_FSDP"),
            deepspeed=any(map(options.get, ("deepspeed_plugin", "deepspeed_plugins")))
            or parse_flag_from_env("ACCELERATE_USE_DEEPSPEED"),
        )
        super().__init__(*arguments, **options)
        if self.num_processes > 1:
            raise UserError("start the script with `paramserver run`, not with another launcher")
        if microbatches and self.gradient_accumulation_steps > 1:
            raise UserError("remove microbatches=: each accumulated batch is one microbatch")
        self.batch: Batch | None = None
        self._microbatches, self._loaded = microbatches, ""
        self._run: TorchRun | None = None
        self._objects: list[Any] = []
        self._checked: set[str] = set()
        self._parts: Iterator[Any] | None = None  # the step's microbatches, until `backward`
        self._loop: FlatLoop | None = None
        self._next, self._batches = _END, 1
        self._tracking: Callable[[], None] | None = None
        self.register_load_state_pre_hook(self._note_loaded)
        _is_first()

    @property
    def run(self) -> TorchRun:
        """The run, which has all prepared objects. It begins at its first use, or with the training."""
        objects = [*self._models, *self._optimizers, *self._schedulers, *self._custom_objects]
        if self._run is None or list(map(id, objects)) != list(map(id, self._objects)):
            for model in self._models:
                check_whole_model(model)
            _set_up.close()
            batches, scalers = self.gradient_accumulation_steps, [self.scaler] * bool(self.scaler)
            microbatches = batches if batches > 1 else self._microbatches
            self._objects = objects
            self._run = prepare(*objects, *scalers, microbatches=microbatches)
            if (first := self._run._phase.setdefault("loaded", self._loaded)) != self._loaded:
                raise UserError(
                    f"this worker has loaded the state {self._loaded!r}, but the run began with "
                    f"{first!r}: always pass load_state() the same directory, and use --resume"
                )
            project = self.project_configuration
            project.iteration = self._run._phase.get("saved", project.iteration)
            self._start_trackers()
        return self._run

    # The training loop

    def prepare_data_loader(self, *arguments: Any, **options: Any) -> Any:
        """Return a loader that yields microbatches to the ``for`` loop that calls `backward`."""
        prepared = super().prepare_data_loader(*arguments, **options)
        return _Loader(self, prepared, len(self._dataloaders))

    def skip_first_batches(self, dataloader: Any, num_batches: int = 0) -> Any:
        """Return a prepared loader without its first batches."""
        return _Loader(self, dataloader._prepared, dataloader._number, num_batches)

    @contextlib.contextmanager
    def accumulate(self, *models: Any) -> Iterator[None]:
        """Mark the loop as one whose steps have ``gradient_accumulation_steps`` batches."""
        if self._loop is None or self._batches != self.gradient_accumulation_steps:
            raise UserError(f"call accelerator.accumulate() {_IN_LOOP}")
        yield

    def backward(self, loss: Any, **options: Any) -> None:
        """Compute a microbatch's gradient, and set ``sync_gradients`` if that completes the step.

        In that case ``.grad`` has the step's gradient, and ``loss`` is changed to the whole batch's.

        Args:
            loss: The microbatch's loss.
            **options: As for `paramserver.torch.TorchRun.backward`.

        Raises:
            UserError: This is not the only call in an iteration of a loop over a prepared loader.
        """
        (parts, self._parts), run = (self._parts, None), self._run
        if parts is None or run is None or self.batch is None:
            raise UserError(f"call accelerator.backward() once, {_IN_LOOP}")
        divisor = self.gradient_accumulation_steps
        share = loss / divisor if divisor > 1 else loss
        if self._batches > 1:  # as in accelerate, all batches count alike, whatever their sizes
            options |= {"weight": None, "reduction": "sum"}
            run.output(loss.item())
        run._collecting.accept_zeroing()
        run.backward(self.scaler.scale(share) if self.scaler else share, **options)
        self._next = next(parts, _END)
        self.sync_gradients = self._next is _END
        if self.sync_gradients:
            # In DiLoCo, only the metrics are the same in all workers.
            is_last = self._batches > 1 and run._rounds is None
            loss.data.fill_(self.batch.outputs[-1] if is_last else self.batch.loss * divisor)

    def _train(self, loader: _Loader, loop: FlatLoop) -> Iterator[Any]:
        """Yield this worker's microbatches in one pass over a loader."""
        batches = self.gradient_accumulation_steps if loop.accumulates else 1
        start, rest = divmod(loader._skipped, batches)
        if rest or (batches > 1 and not self.gradient_state.sync_with_dataloader):
            raise UserError("keep sync_with_dataloader=True, and skip only whole steps")
        counters = [(index_of(one), index_of(one).value) for one in _enumerations()]
        if (place := f"{Path(loop.filename).name}:{loop.statement.lineno}") not in self._checked:
            loop.check(_is_gated, indexed=bool(counters), batches=batches)
            self._checked.add(place)
        run, script, self._batches, self._loop = self.run, self.run._script, batches, loop
        run._helpers = {"self": loop.value_of("self")}
        run._splits_batches = batches == 1  # each batch's mean over tokens needs the whole batch
        # The passes are counted in the run's state, because a joining worker skips some.
        passes, is_new = run._phase.setdefault("passes", {}), script.was_saved_in_loop
        epoch = passes.get(loader._number, 0) if loader._epoch is None else loader._epoch
        loader._prepared.set_epoch(epoch)
        loader._epoch, hidden = None, loop.hidden_flow()
        try:
            for self.batch in run.steps(loader.base_dataloader, accumulate=batches, start=start):
                index = (script.loops[-1].index - start) * batches + len(self.batch.sizes) - 1
                self.batch.check_variables(loop.frame, hidden)
                parts = self.batch.microbatches(place, never_empty=True)
                self._next = next(parts)
                while self._next is not _END:
                    # The rest of the previous iteration has run with this microbatch already open.
                    run._collecting.check_untouched()
                    seed = run._current_microbatch("the loader").seed
                    script.generators.seed(seed, self.batch._generators)
                    for counter, first in counters:
                        counter.value = first + index
                    self._parts, self.sync_gradients = parts, True  # zero_grad() may come first
                    yield loader._place(self._next)
                    if self._parts is not None:
                        raise UserError(f"call accelerator.backward() for every batch, {_IN_LOOP}")
        finally:
            if self._loop is loop:  # the script may have kept an iterator until a later pass
                self._parts, self._loop, self.sync_gradients = None, None, True
        if is_new and not script.is_catching_up:
            passes[loader._number] = epoch + 1

    def clip_grad_norm_(self, *arguments: Any, **options: Any) -> Any:
        """Clip the step's gradient, and return its norm. Until it is complete, return zero."""
        if not self.sync_gradients:
            return torch.zeros(())
        return super().clip_grad_norm_(*arguments, **options)

    clip_grad_value_ = _once_per_step(accelerate.Accelerator.clip_grad_value_)
    unscale_gradients = _once_per_step(accelerate.Accelerator.unscale_gradients)
    set_trigger = _once_per_step(accelerate.Accelerator.set_trigger)
    print = _once_per_step(accelerate.Accelerator.print)

    # Working together

    def gather(self, tensor: Any) -> Any:
        """Return ``tensor``, since every worker has all results. A part of a batch is refused."""
        self._refuse_microbatch("gather")
        return super().gather(tensor)

    def reduce(self, *arguments: Any, **options: Any) -> Any:
        """Return the tensor, as `gather` does."""
        self._refuse_microbatch("reduce")
        return super().reduce(*arguments, **options)

    def _refuse_microbatch(self, method: str) -> None:
        if self._parts is not None and self._batches == 1 and self._microbatches != 1:
            raise UserError(
                f"before backward(), accelerator.{method}() would get only a part of the batch: call "
                "it afterward, or keep the batches whole with gradient_accumulation_steps"
            )

    def _exchange(self, label: str, value: Any = None) -> list[Any]:
        """Return every worker's ``value``. Before the training, the workers have taken turns anyway."""
        if self._run is None:
            return [value]
        self._run._require_whole_step(f"accelerator.{label}()")
        return list(self._run._script.exchange(f"accelerator.{label}()", value).values())

    @_once_per_step
    def wait_for_everyone(self) -> None:
        """Wait until all workers have come here."""
        self._exchange("wait_for_everyone")

    @_once_per_step
    def check_trigger(self) -> bool:
        """Return True if any worker has called ``set_trigger`` since the last check."""
        return any(self._exchange("check_trigger", super().check_trigger()))

    def on_main_process(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Return a function that calls ``function`` only in the main worker."""

        @functools.wraps(function)
        def guarded(*arguments: Any, **options: Any) -> Any:
            if self.is_main_process:
                return function(*arguments, **options)
            return None

        return guarded

    on_local_main_process = on_last_process = on_main_process

    # Trackers

    def init_trackers(self, *arguments: Any, **options: Any) -> None:
        """Start the trackers in the main worker, and later in any worker that takes its role."""
        self._tracking = functools.partial(super().init_trackers, *arguments, **options)
        if self._run is not None:
            self._start_trackers()

    def _start_trackers(self) -> None:
        if self._tracking is not None and self.is_main_process:
            start, self._tracking = self._tracking, None
            start()

    def get_tracker(self, *arguments: Any, **options: Any) -> Any:
        """Return a tracker in the main worker, and elsewhere one that does nothing."""
        self._start_trackers()
        return super().get_tracker(*arguments, **options)

    @_once_per_step
    def log(self, *arguments: Any, **options: Any) -> None:
        """Pass values to the main worker's trackers."""
        self._start_trackers()
        if self.is_main_process:
            super().log(*arguments, **options)

    # Files

    @_once_per_step
    def save(self, obj: Any, f: Any, safe_serialization: bool = False) -> None:
        """Save an object in the main worker."""
        if self.is_main_process and not isinstance(f, str | Path):
            super().save(obj, f, safe_serialization)
        elif self.is_main_process:
            with files.staged(Path(f).parent) as new:
                super().save(obj, new / Path(f).name, safe_serialization)

    @_once_per_step
    def save_model(self, model: Any, save_directory: Any, *arguments: Any, **options: Any) -> None:
        """Save a model's weights in the main worker."""
        save = super().save_model
        self._write("save_model", save_directory, lambda to: save(model, to, *arguments, **options))

    @_once_per_step
    def save_state(self, output_dir: Any = None, *arguments: Any, **options: Any) -> Path:
        """Save accelerate's checkpoint in the main worker, and return its directory."""
        project, save = self.project_configuration, super().save_state
        number, is_numbered = project.iteration, project.automatic_checkpoint_naming
        if script_of(TORCH).is_catching_up:  # the run has saved and counted this checkpoint
            return Path(output_dir or self.project_dir)
        if is_numbered:
            parent = Path(self.project_dir, "checkpoints")
            if only_main_comes_to(sys._getframe()):  # an earlier main worker may have counted
                number = max([number, *(one + 1 for one in _checkpoints(parent))])
            output_dir = parent / f"checkpoint_{number}"
        project.automatic_checkpoint_naming = False
        self._write("save_state", output_dir, lambda new: save(new, *arguments, **options))
        project.automatic_checkpoint_naming = is_numbered
        project.iteration = number + 1
        if self._run is not None:
            self._run._phase["saved"] = project.iteration
        if is_numbered and project.total_limit and self.is_main_process:
            for old in _checkpoints(parent)[: -project.total_limit]:
                files.remove(parent / f"checkpoint_{old}")
        return Path(output_dir)

    def _write(self, label: str, directory: Any, write: Callable[[Path], object]) -> None:
        """Let the main worker write files. If all workers come here, its successor makes up for it."""

        def work() -> None:
            # A new directory appears as a whole. An existing one keeps its other files.
            is_new = not (target := Path(directory)).exists()
            with files.staged(target.parent if is_new else target) as new:
                write(new / target.name if is_new else new)

        if self._run is not None and not only_main_comes_to(sys._getframe()):
            self._run._require_whole_step(f"accelerator.{label}()")
            if not self._run._script.is_catching_up:  # else the run has written these files
                files.in_main_worker(self._run._script, f"accelerator.{label}()", work)
        elif self.is_main_process:
            work()

    def load_state(self, *arguments: Any, **options: Any) -> None:
        """Load accelerate's checkpoint in every worker, once the main worker has finished saving."""
        self._exchange("load_state")
        super().load_state(*arguments, **options)

    def _note_loaded(self, models: Any, directory: str) -> None:
        if self._run is None:
            self._loaded = Path(directory).name


class _Loader:
    """A prepared loader. Any other loop than the training loop gets accelerate's own batches."""

    def __init__(self, owner: Accelerator, prepared: Any, number: int, skipped: int = 0) -> None:
        self._owner, self._prepared, self._number, self._skipped = owner, prepared, number, skipped
        self._epoch: int | None = None

    def __getattr__(self, name: str) -> Any:
        return getattr(object.__getattribute__(self, "_prepared"), name)

    def __len__(self) -> int:
        return len(self._prepared) - self._skipped

    def __iter__(self) -> Iterator[Any]:
        frame = sys._getframe(1)
        while not (loop := find_loop(frame)) and frame.f_code.co_flags & inspect.CO_GENERATOR:
            frame = cast(FrameType, frame.f_back)  # past a progress bar
        if loop:
            yield from self._owner._train(self, loop)
        else:
            yield from islice(self._prepared, self._skipped, None)

    def set_epoch(self, epoch: int) -> None:
        """Set the epoch that the sampler and the dataset are told in the next pass."""
        self._epoch = epoch
        self._prepared.set_epoch(epoch)

    def _place(self, batch: Any) -> Any:
        # The loader that accelerate makes for a stream has no device of its own.
        device = getattr(self._prepared, "device", self._owner.device)
        return send_to_device(batch, device, self._owner.non_blocking) if device else batch


def _enumerations() -> list[Any]:
    """Return each ``enumerate`` around the running loader, and refuse all else that counts items."""
    with contextlib.suppress(UserError):
        if zip not in map(type, wrappers := advance_counters(object(), 0)):
            return [one for one in wrappers if type(one) is enumerate]
    raise UserError(
        "the training loop gets microbatches, so put only enumerate() or tqdm() around its loader: "
        "instead of zip(), islice() or cycle(), combine the datasets, or use `break`"
    )


def _is_gated(value: object) -> bool:
    """Return True if an object waits for ``sync_gradients`` by itself, or only shows the progress."""
    if isinstance(value, AcceleratedScheduler):
        return bool(value.step_with_optimizer)
    is_bar = any(cls.__name__ == "tqdm" for cls in type(value).__mro__)
    return is_bar or isinstance(value, Accelerator | AcceleratedOptimizer)


def _checkpoints(parent: Path) -> list[int]:
    return sorted(int(path.name.rpartition("_")[2]) for path in parent.glob("checkpoint_*[0-9]"))
