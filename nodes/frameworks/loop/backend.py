"""How a framework and a training library plug into a `Run`: `FrameworkBackend` and `AdapterOptions`."""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Literal

from nodes.frameworks.data import BatchSource, Predict, open_source
from nodes.frameworks.description import Description
from nodes.frameworks.loop.arrays import DeviceArrays
from nodes.frameworks.loop.step.scaling import LossScaling
from nodes.frameworks.loop.step.sums import Gradients, Microbatch
from nodes.frameworks.memory import host_memory_use
from nodes.frameworks.state import Framework, Generators, is_generator
from paramserver.client import DriftControl

TensorRole = Literal["trained", "parameter", "buffer"]
"""What a tensor is: a parameter that is being trained, any other parameter, or a buffer."""
ModelTensors = dict[str, tuple[Any, TensorRole]]


@dataclass(frozen=True, kw_only=True)
class AdapterOptions:
    """How an adapter's training loop differs from one that a script has written itself.

    Attributes:
        splits_batches: False if each batch must be one microbatch.
        falls_back_to_whole_batches: True if a failed split check keeps the batches whole, instead of
            refusing the script.
        saves_after_last_step: True if a loop over steps has a boundary after its last step. That is
            safe only if no later code needs a variable of the loop's body.
        steps_per_update: The number of steps whose gradients the library accumulates for one update.
        accumulation: How a script makes a step of ``{}`` batches.
        assumption: What the run takes a loss to be if it comes with a weight.
        declaration: How a script declares what its loss is.
        noise: The random numbers that the split check cannot make constant.
        split_causes: Further causes of a failed split check, each with its remedy.
        repeat_remedy: The advice for a failed repeat check.
        metrics_remedy: The advice if each microbatch adds to one of the script's variables.
    """

    splits_batches: bool = True
    falls_back_to_whole_batches: bool = False
    saves_after_last_step: bool = False
    steps_per_update: int = 1
    accumulation: str = "run.steps(loader, accumulate={})"
    assumption: str = "a mean over the terms that weight= counts"
    declaration: str = (
        'give run.backward() the weight= of a mean over tokens, or reduction="sum" with a sum'
    )
    noise: str = "outside PyTorch's control, as from NumPy, or from a Beta distribution or randperm"
    split_causes: tuple[str, ...] = (
        "a loss that needs whole batches, as with in-batch negatives or mixup: use "
        "run.steps(loader, accumulate=N) and prepare(microbatches=N)",
        "an auxiliary loss whose gradient is injected: add it to the loss instead",
    )
    repeat_remedy: str = (
        "pass the random generators and the modules that the loop uses to prepare(), and update "
        "running values after the loop"
    )
    metrics_remedy: str = (
        "use batch.loss after the loop, or pass values to run.log() or run.output()"
    )


class FrameworkBackend(ABC):
    """Gives a `Run` access to the models and optimizers of one call of ``prepare``.

    Each framework has a subclass. It never communicates with the other workers.

    Attributes:
        framework: Converts the framework's values.
        objects: What a joining worker and a checkpoint need, such as the model and the optimizer.
        description: What the driver must know about the script.
        generators: The script's own random generators, which are seeded for each microbatch.
        scaling: The script's loss scale.
        last_layer_arrays: How many of a gradient's first arrays belong to the model's last layer, as
            far as the framework's order of parameters tells that.
        drift_control: Has the factor on the learning rate; None unless local steps need one.
        has_read_rate_factor: True if the script has read that factor since that was last checked.
    """

    last_layer_arrays = 0
    drift_control: DriftControl | None = None
    has_read_rate_factor = False

    def __init__(
        self, framework: Framework, objects: Sequence[object], description: Description
    ) -> None:
        self.framework = framework
        self.objects = objects
        self.description = description
        self.scaling = LossScaling()
        self.generators = [one for one in objects if is_generator(one)]

    def _add_generators(self, values: Iterable[Any]) -> None:
        """Append the generators among ``values`` that are new. A generator's place decides its seed."""
        known = set(map(id, self.generators))
        self.generators += [one for one in values if is_generator(one) and id(one) not in known]

    # Training

    def open_source(
        self, data: Iterable[Any], generators: Generators, predict: Predict
    ) -> BatchSource:
        """Begin a pass over ``data``; see `nodes.frameworks.data.open_source`."""
        return open_source(data, self.framework, generators, predict)

    def rehearse(self, loop: Hashable, probes: Iterable[Iterable[Any]]) -> Iterator[Any]:
        """Execute the probes that `gradients` needs first, by yielding from them.

        Args:
            loop: Identifies the loop over microbatches that begins.
            probes: One probe for each of the step's microbatches.
        """
        return iter(())

    @abstractmethod
    def gradients(self, step: int, *, stays_on_device: bool) -> Gradients:
        """Return the object that collects the gradients in the next loop over microbatches.

        Args:
            step: The index of the current step.
            stays_on_device: True if no other worker needs the gradients.
        """

    def memory_use(self) -> float:
        """Return the largest fraction of its device's memory that the script has used; 1 if unknown."""
        return host_memory_use()

    def has_uncompiled_probes(self) -> bool:
        """Return True if only probes may run uncompiled, and so need more memory than microbatches."""
        return False

    def end_step(self) -> None:  # noqa: B027 (overriding it is optional)
        """Release what was kept for the step that has ended."""

    def scalar(self, value: float) -> Any:
        """Return a number as a scalar of the framework."""
        return value

    def learning_rate(self) -> float | None:
        """Return the current learning rate, if it is known."""
        return None

    # Evaluation

    def keeping_modes(self) -> contextlib.AbstractContextManager[object]:
        """Return a context after which the models are in the mode, such as training, that they had."""
        return contextlib.nullcontext()

    def evaluating(self) -> contextlib.AbstractContextManager[object]:
        """Return the context in which ``run.evaluate`` calls the script's function."""
        return contextlib.nullcontext()

    # Checks

    def probing(self, probe: Microbatch) -> contextlib.AbstractContextManager[object]:
        """Return the context in which the body of the script's loop is executed as a probe."""
        return contextlib.nullcontext()

    def row_gradients(self, tree: Any) -> Mapping[str, tuple[Any, Any]]:
        """Return the ids and gradients of each sparse table in a result of `Gradients.stop`."""
        return {}

    def attribute_checksums(self) -> dict[str, int]:
        """Return a hash of each of the models' attributes that is saved, but is in no state dict."""
        return {}

    def declaration_advice(self, changed: Collection[str]) -> str:
        """Return the end of a message about the ``changed`` keys of `attribute_checksums`.

        It says how to declare one of them, and is empty if no declaration would help.
        """
        return ""

    def diverged(self) -> Iterator[str]:
        """Yield the names of the trained parameters that contain NaN or infinity."""
        return iter(())

    # Local steps

    @abstractmethod
    def tensors(self) -> ModelTensors:
        """Return the parameters and buffers that local steps average, in a fixed order."""

    @abstractmethod
    def assign(self, name: str, tensor: Any, values: Any) -> None:
        """Give one of the `tensors` the values of a NumPy array."""

    def arrays(self, *, on_host: bool) -> DeviceArrays:
        """Return the operations on the model's device or, with ``on_host``, on the host."""
        return DeviceArrays()

    def replace(self, tensors: Mapping[str, Any]) -> None:  # noqa: B027 (overriding it is optional)
        """Put the results of `DeviceArrays.write` in the place of the `tensors` with their names."""

    def normalizes_steps(self) -> bool:
        """Return True if an optimizer is known whose steps do not grow with the gradient."""
        return False

    def applies_rate_factor(self) -> bool:
        """Return True if the script's steps have the factor of `drift_control`."""
        return self.has_read_rate_factor

    def rate_factor_advice(self) -> str:
        """Say where the run cannot apply that factor, and what the script must do; "" if nothing."""
        return ""

    def optimizer_state(self, parameter: Any) -> Iterable[tuple[str, Any]]:
        """Yield the name and value of each tensor that an optimizer may keep for one of `tensors`."""
        return ()
