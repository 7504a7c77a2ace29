"""`AdapterRun`, which has what an adapter needs from a run beyond the methods for scripts."""

from __future__ import annotations

from collections.abc import Callable, Collection, Generator, Iterable
from typing import Any

from nodes.frameworks.description import ROW_SLICES
from nodes.frameworks.loop import AdapterOptions, Microbatch, check_sizes
from nodes.frameworks.torch.backend import TorchBackend
from nodes.frameworks.torch.run import TorchRun
from nodes.frameworks.torch.scalers import OptionalScaler


class AdapterRun(TorchRun):
    """The run of a training library. Creating it takes the place of `paramserver.torch.prepare`.

    Args:
        *objects: As for ``prepare``.
        scaler: The library's GradScaler, or None. That may differ between the workers.
        options: How the library's loop differs from a script's own.
        microbatches: As for ``prepare``.
        max_microbatch_size: As for ``prepare``.

    Raises:
        UserError: As for ``prepare``.
    """

    def __init__(
        self,
        *objects: Any,
        scaler: Any = None,
        options: AdapterOptions,
        microbatches: int | None = None,
        max_microbatch_size: int | None = None,
    ) -> None:
        check_sizes(microbatches, max_microbatch_size)
        backend = TorchBackend([*objects, OptionalScaler(scaler)], microbatches, ROW_SLICES)
        super().__init__(backend, options, max_microbatch_size)

    @property
    def parameters(self) -> Collection[Any]:
        """All registered parameters, frozen or not."""
        return self._backend.parameters

    @property
    def in_microbatch(self) -> bool:
        """True while the script computes a microbatch, which may be a probe."""
        return self._context.microbatch is not None

    @property
    def microbatch(self) -> Microbatch:
        """The current microbatch. Unless `in_microbatch` is true, reading it raises `UserError`."""
        return self._context.require_microbatch("the training step")

    def output(self, value: Any) -> None:
        """Like `Run.output`, but also with local steps, where the outputs are only this worker's."""
        self._set_output(value)

    def start_at(self, step: int) -> None:
        """Set the step counter to that of the library's own checkpoint, as it seeds microbatches.

        A worker that is catching up keeps the run's count instead.
        """
        if not self._script.is_catching_up:
            self._context.phase.step = step

    @property
    def step_seed(self) -> int:
        """A seed that all workers share, and that differs from step to step."""
        return self._context.phase.derive_seed("step", self.step)

    def limit_batches(self, batches_left: Callable[[], int]) -> None:
        """Let each step accumulate at most ``batches_left()`` batches, for an epoch that ends early."""
        self._reader.batches_left = batches_left

    def keep_batches_whole(self) -> None:
        """Make each batch one microbatch from now on. All workers must call this method."""
        self._context.phase.whole_batches = True

    def outputs(self, data: Iterable[Any], function: Callable[[Any], Any]) -> Generator[Any]:
        """Yield the outputs of `evaluate`. If one is too large to send, each worker computes the rest.

        The models stay in evaluation mode, without gradients, until the generator ends or is closed.
        """
        return self._evaluate(data, function, sends_all=False)

    def synchronize(self) -> None:
        """Give workers with local steps one model, before the library evaluates or saves it."""
        self._kind.merge(in_step=self._context.in_step)
