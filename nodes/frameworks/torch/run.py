"""`prepare` and `TorchRun`, which connect a PyTorch script to the other workers of its run."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_pre_hook

from nodes.frameworks.data import BatchSource, Predict
from nodes.frameworks.description import ROW_SLICES, Description
from nodes.frameworks.group import Total
from nodes.frameworks.loop import ModelTensors, Run, check_sizes
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.state import is_generator
from nodes.frameworks.state.trees import is_user_defined
from nodes.frameworks.torch.buffers import Buffers
from nodes.frameworks.torch.gradients import TorchGradients
from nodes.frameworks.torch.loading import open_source
from nodes.frameworks.torch.losses import analyze, leaves_of, terms_of
from nodes.frameworks.torch.sparse_tables import GradientsWithRows, tables_of
from nodes.frameworks.torch.state import TORCH
from paramserver.errors import UserError

FLOAT_TYPES = (torch.float32, torch.bfloat16, torch.float16)
"""The types of parameter whose gradients float32 represents exactly."""
WATCHED_STEPS = 16
"""For so many steps, the run checks that the script changes no tensor without the run's knowledge."""
COUNTING_LOOPS = 8
"""An integer counts microbatches if it has grown in each of the first so many loops over them."""


def prepare(
    *objects: Any,
    microbatches: int | None = None,
    max_microbatch_size: int | None = None,
    row_slices: int = ROW_SLICES,
) -> TorchRun:
    """Connect a script to its run. Start the script with ``paramserver run``, or alone with ``python``.

    A script may call this function again for a further phase or fold, but not inside a loop of the run.

    Args:
        *objects: The models and optimizers, and everything else with a ``state_dict`` that changes in
            training, such as schedulers, a GradScaler and moving averages. Single tensors and random
            generators work too. The gradients of all their parameters are summed over the workers.
        microbatches: The number of parts in which a step is computed; by default the run chooses it. A
            fixed number makes the result bit-identical for any number of workers.
        max_microbatch_size: The most examples that this worker computes at a time. Workers may pass
            different limits, and the result is then not bit-identical.
        row_slices: The most shards that share the rows of a `paramserver.torch.Embedding`.

    Returns:
        The run.

    Raises:
        UserError: An object cannot be trained or saved. The message lists all such problems.

    Example:
        ```python
        run = paramserver.torch.prepare(model, optimizer, scheduler)
        for epoch in run.epochs(10):
            for batch in run.steps(loader):
                optimizer.zero_grad()
                for x, y in batch:
                    run.backward(cross_entropy(model(x), y))
                optimizer.step()
            scheduler.step()
        ```
    """
    check_sizes(microbatches, max_microbatch_size)
    return TorchRun(objects, microbatches, max_microbatch_size, row_slices)


class TorchRun(Run):
    """The object through which a PyTorch script takes part in its run. Create it with `prepare`."""

    def __init__(
        self, objects: Sequence[Any], microbatches: int | None, limit: int | None, row_slices: int
    ) -> None:
        self._objects, self._hooks = objects, contextlib.ExitStack()
        self._unknown: dict[
            int, tuple[Any, Any]
        ] = {}  # what else gets a gradient, with some values
        self._helpers: dict[str, Any] = {}  # other objects whose methods a microbatch may call
        self._growth: dict[str, list[bool]] = {}  # whether each integer has grown in each loop
        self._optimizers = [one for one in objects if isinstance(one, torch.optim.Optimizer)]
        self._scalers = [one for one in objects if isinstance(one, torch.amp.GradScaler)]
        self._find_tensors()
        if problems := list(self._problems()):
            raise UserError("; ".join(problems))
        trainable = [parameter for parameter in self._names if parameter.requires_grad]
        device = next(iter(trainable or self._names)).device
        for (
            scaler
        ) in self._scalers:  # which sets up its state here, also in a worker without a loss
            scaler.scale(torch.zeros((), device=device))
        description = Description(
            framework="torch",
            device=_device_name(device),
            kind=_device_name(device),
            parameters=sum(parameter.numel() for parameter in trainable),
            microbatches=microbatches,
            uses_batch_statistics=any(
                isinstance(module, torch.nn.modules.batchnorm._BatchNorm)
                for module in self._modules.values()
            ),
            row_slices=row_slices,
        )
        self._tables = tables_of(script_of(TORCH))
        description = self._tables.register(objects, description)
        seed = torch.initial_seed()
        super().__init__(TORCH, objects, description, seed=seed, max_microbatch_size=limit)
        modules = self._modules.values()
        self._generators += [one for m in modules for one in vars(m).values() if is_generator(one)]
        _runs.add(self)

    def _find_tensors(self) -> None:
        """Name the modules and parameters of the objects. The script may change them between passes."""
        modules: dict[Any, str] = {}
        self._names: dict[Any, str] = {}
        for number, one in enumerate(self._objects):
            label = type(one).__name__
            label += str(number) * (label in modules.values())
            if isinstance(one, torch.nn.Module):
                for name, module in one.named_modules(prefix=label):
                    modules.setdefault(module, name)
                    for own, parameter in module.named_parameters(name, recurse=False):
                        self._names.setdefault(parameter, own)
            elif isinstance(one, torch.Tensor) and one.is_leaf:
                self._names.setdefault(one, f"argument {number + 1} of prepare()")
        for group in (group for one in self._optimizers for group in one.param_groups):
            for parameter in group["params"]:
                if parameter not in self._names:
                    self._names[parameter] = (
                        f"the optimizer's tensor of shape {list(parameter.shape)}"
                    )
        self._modules = {name: module for module, name in modules.items()}
        self._buffers, self._optimized = Buffers(self._modules), self._count_optimized()

    def _count_optimized(self) -> int:
        return sum(len(group["params"]) for one in self._optimizers for group in one.param_groups)

    def _problems(self) -> Iterator[str]:
        if not self._names:
            yield "prepare() needs a model or an optimizer with parameters"
        found: dict[str, str] = {}
        for parameter, name in self._names.items():
            if torch.nn.parameter.is_lazy(parameter) or parameter.is_meta:
                found.setdefault("has no values yet: call the model once before prepare()", name)
            elif parameter.requires_grad and parameter.dtype not in FLOAT_TYPES:
                found.setdefault(f"is {parameter.dtype}, but gradients are added in float32", name)
        for name, module in self._modules.items():
            if getattr(module, "max_norm", None) and isinstance(module, _EMBEDDINGS):
                advice = (
                    "remove it, and call weight.data.renorm_(2, 0, limit) after optimizer.step()"
                )
                found.setdefault(
                    f"has max_norm, which rewrites the rows that it reads: {advice}", name
                )
            elif isinstance(module, _WRAPPERS):
                found.setdefault(f"is a {type(module).__name__}: pass the model without it", name)
        yield from (f"{name} {problem}" for problem, name in found.items())

    def backward(
        self, loss: torch.Tensor, *, weight: Any = None, reduction: str = "mean", **options: Any
    ) -> None:
        """Compute a microbatch's gradient; call it instead of ``loss.backward()``.

        A microbatch may have several losses. With a GradScaler, pass ``scaler.scale(loss)``.

        Args:
            loss: The microbatch's loss, as a scalar tensor.
            weight: The number by which the summed loss was divided to get the mean, such as the number
                of tokens that are not padding. The step's gradient is the mean of the microbatches'
                gradients with these weights. By default, the run reads that number from the loss if
                it can, as for ``cross_entropy``, and otherwise uses the number of examples.
            reduction: "mean", or "sum" if the loss is a sum over the examples.
            **options: Arguments of ``torch.Tensor.backward``, such as ``retain_graph``.

        Raises:
            UserError: It is called outside the loop over a batch, or an argument is invalid.
        """
        microbatch = self._current_microbatch("run.backward()")
        if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
            raise UserError("run.backward() needs the loss as a tensor with one element")
        if weight is None and reduction == "mean":
            weight, microbatch.targets, is_mean, is_mixed = analyze(loss)
            microbatch.is_known &= is_mean
            if is_mixed and microbatch.is_strict and microbatch.fraction < 1:
                raise UserError(
                    "the loss adds means over different numbers of targets, so it depends on how the "
                    "batch is split: give each its own loop over the batch, or pass microbatches=N to "
                    "prepare() to accumulate over N fixed parts"
                )
        if not self.step:
            unknown = (one for one in leaves_of(loss) if one not in self._names)
            self._unknown |= {id(one): (weakref.ref(one), _sample(one)) for one in unknown}
        value = loss.detach().reshape(()).float()
        if scaler := next((one for one in self._scalers if one.is_enabled()), None):
            value = value / scaler._get_scale_async()
        factor = microbatch.record_loss(value, weight, reduction)
        if factor and not microbatch.is_probe:
            self._collecting.backward(loss * factor, options)

    def _begin_microbatches(self, step: int) -> None:
        super()._begin_microbatches(step)
        self._watched = self._watch()
        for name, module in self._modules.items() if not self.step else ():
            if isinstance(module, torch.nn.RNNBase | torch.nn.MultiheadAttention):
                hook = partial(_refuse_split_sequences, name, self)
                self._hooks.enter_context(module.register_forward_pre_hook(hook))

    def _end_microbatches(self, size: int, means: Mapping[str, float], total: Total) -> None:
        self._hooks.close()
        for name, new in self._watch().items():
            old = self._watched.get(name, 0 if type(new) is int else new)
            if type(new) is type(old) is int:
                (growth := self._growth.setdefault(name, [])).append(new > old)
                is_changed = growth == [True] * COUNTING_LOOPS
            else:
                is_changed = not torch.equal(new, old)
            if is_changed:
                raise UserError(
                    f"each microbatch changes {name}, but a worker computes any number of them: change "
                    "it once per step, outside the loop over the batch, training_step and forward"
                )
        super()._end_microbatches(size, means, total)

    def _watch(self) -> dict[str, Any]:
        """Return the integers of the script's own modules, and samples of the untrained parameters.

        A momentum encoder is usually updated through ``.data``, which no version counter notices.
        """
        if self.step >= WATCHED_STEPS:
            return {}
        trained = {p for one in self._optimizers for g in one.param_groups for p in g["params"]}
        return {
            name: _sample(one)
            for one, name in self._names.items()
            if type(one) is torch.nn.Parameter  # a quantized one is of a subclass
            and one.dtype in FLOAT_TYPES
            and not (one.requires_grad and one in trained)
        } | {
            f"{name}.{key}": value
            for name, owner in (self._modules | self._helpers).items()
            if is_user_defined(type(owner))
            for key, value in getattr(owner, "__dict__", {}).items()
            if type(value) is int
        }

    def _gradients(self) -> TorchGradients:
        if self._optimized != self._count_optimized():
            self._find_tensors()
        for key, (reference, values) in list(self._unknown.items()):
            if (
                (tensor := reference()) is None
                or tensor in self._names
                or self.step > WATCHED_STEPS
            ):
                del self._unknown[key]
            elif not torch.equal(_sample(tensor), values):
                raise UserError(
                    f"the script trains a tensor of shape {list(tensor.shape)} whose gradients the "
                    "run does not add up: pass it or its model to prepare()"
                )
        self._collecting = GradientsWithRows(
            self._tables,
            self._optimizers,
            next((scaler for scaler in self._scalers if scaler.is_enabled()), None),
            self._names,
            self._buffers,
            expects_overflow=any(scaler.is_enabled() for scaler in self._scalers),
            stays_on_device=self._steps_alone,
        )
        return self._collecting

    def _is_combined(self, value: Any) -> bool:
        return any(
            value is one for module in self._modules.values() for one in module.buffers(False)
        )

    def _tensors(self) -> ModelTensors:
        groups = [group for one in self._optimizers for group in one.param_groups]
        optimized = {parameter for group in groups for parameter in group["params"]}
        tensors: ModelTensors = {}
        for number, (parameter, name) in enumerate(self._names.items()):
            is_trained = parameter in optimized if groups else parameter.requires_grad
            name += f" ({number})" * (name in tensors)
            tensors[name] = parameter, "trained" if is_trained else "averaged"
        for prefix, module in self._modules.items():
            for name, buffer in module.named_buffers(recurse=False):
                is_cache = name in getattr(module, "_non_persistent_buffers_set", ())
                if TORCH.is_tensor(buffer) and not is_cache:
                    tensors[f"{prefix}.{name}"] = buffer, "buffer"
        return tensors

    def _optimizer_state(self, parameter: Any) -> Iterator[tuple[str, Any]]:
        for one in self._optimizers:
            if not isinstance(one, torch.optim.ASGD):  # which never applies its average
                for key, value in one.state.get(parameter, {}).items():
                    if TORCH.is_tensor(value):
                        yield f"the state {key!r} of {type(one).__name__}", value

    def _assign(self, name: str, tensor: Any, values: Any) -> None:
        tensor.detach().copy_(torch.from_numpy(values))

    def _open_source(self, data: Iterable[Any], predict: Predict) -> BatchSource:
        self._find_tensors()
        return open_source(data, TORCH, self._script.generators, predict)

    @contextlib.contextmanager
    def _evaluating(self) -> Iterator[None]:
        modes = {module: module.training for module in self._modules.values()}
        try:
            for one in self._objects:
                if isinstance(one, torch.nn.Module):
                    one.eval()
            with torch.no_grad():
                yield
        finally:
            for module, training in modes.items():
                module.training = training

    def _scalar(self, value: float) -> torch.Tensor:
        return torch.tensor(value, dtype=torch.float64)

    def _rate(self) -> float | None:
        rate = self._optimizers[0].param_groups[0].get("lr") if self._optimizers else None
        return float(rate) if rate is not None else None

    def _diverged(self) -> Iterator[str]:
        return (
            name for p, name in self._names.items() if p.requires_grad and not p.isfinite().all()
        )

    def _check_step(self, optimizer: Any) -> None:
        if self._microbatch is not None:
            raise UserError(
                "call optimizer.step() after the loop over the batch, which has added up the gradients"
            )
        if self._summary is not None and not any(optimizer is one for one in self._optimizers):
            for parameter in (p for group in optimizer.param_groups for p in group["params"]):
                if parameter.grad is not None and parameter not in self._names:
                    raise UserError(
                        f"{type(optimizer).__name__} trains parameters whose gradients the run does "
                        "not add up: pass that optimizer and its model to prepare()"
                    )


_EMBEDDINGS = (torch.nn.Embedding, torch.nn.EmbeddingBag)
_WRAPPERS = (torch.nn.parallel.DistributedDataParallel, torch.nn.DataParallel)
_runs: weakref.WeakSet[TorchRun] = weakref.WeakSet()


def _before_step(optimizer: Any, *_: object) -> None:
    for run in _runs:
        run._check_step(optimizer)


register_optimizer_step_pre_hook(torch.compiler.disable(_before_step))


def divisor_of(loss: torch.Tensor, examples: int) -> float | None:
    """Return the number or total weight of the terms of a loss, if its graph shows it to be a mean."""
    (node, _), *others = terms_of(loss.grad_fn)
    if not (divisor := analyze(loss)).is_mean:
        return None
    if divisor.weight is not None or others:
        return divisor.weight
    return float(getattr(node, "_saved_self_sym_numel", examples))


def _refuse_split_sequences(name: str, run: TorchRun, module: Any, inputs: Sequence[Any]) -> None:
    """Raise `UserError` if the "examples" of a microbatch reach a sequence model as its time steps."""
    if torch.compiler.is_compiling() or not (microbatch := run._microbatch):
        return
    if inputs and isinstance(inputs[0], torch.Tensor) and inputs[0].dim() == 3:
        steps, examples = inputs[0].shape[:2][:: -1 if module.batch_first else 1]
        if microbatch.fraction < 1 and steps == microbatch.examples and examples % steps:
            raise UserError(
                f"{name} gets {examples} sequences of {steps} steps, so the microbatches have cut the "
                "sequences: give the run batches with the examples in their first dimension, and "
                "transpose them in the loop over the batch"
            )


def _sample(tensor: Any) -> Any:
    return tensor.detach().to_dense().reshape(-1)[:256].nan_to_num()


def _device_name(device: Any) -> str:
    name = f"{torch.backends.cpu.get_cpu_capability()} CPU, {torch.get_num_threads()} threads"
    if device.type != "cpu":
        name = getattr(getattr(torch, device.type, None), "get_device_name", str)(device)
    return f"PyTorch {torch.__version__} on {name}".replace(" 1 threads", " 1 thread")
