"""`prepare` and `TorchRun`, which connect a PyTorch script to the other workers of its run."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
import xxhash
from torch.optim.optimizer import register_optimizer_step_pre_hook

from nodes.frameworks.data import BatchSource, Predict
from nodes.frameworks.description import ROW_SLICES, Description
from nodes.frameworks.loop import ROUNDING, Microbatch, ModelTensors, Run, check_sizes
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.state import encode, is_generator
from nodes.frameworks.torch.buffers import Buffers
from nodes.frameworks.torch.gradients import TorchGradients
from nodes.frameworks.torch.loading import open_source
from nodes.frameworks.torch.noise import rounding_of, without_noise
from nodes.frameworks.torch.sparse_tables import GradientsWithRows, tables_of
from nodes.frameworks.torch.state import TORCH, attributes_of
from paramserver.errors import UserError
from paramserver_kernels.operating_system import apple_chip

FLOAT_TYPES = (torch.float32, torch.bfloat16, torch.float16)
"""The types of parameter whose gradients float32 represents exactly."""
WATCHED_STEPS = 16
"""For so many steps, the run checks that the script changes no tensor without the run's knowledge."""
MAX_PROBE_SCALE = 1024.0
"""The largest loss scale in a probe. A GradScaler starts with one that is meant to overflow."""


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
            training, such as schedulers, a GradScaler and moving averages. The gradients of all their
            parameters are summed over the workers. Single tensors, lists, dicts and random generators
            work too, and so do plain objects, of which the attributes that change are saved.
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
        self._objects = objects
        # The unregistered tensors that get a gradient, each with some of its values.
        self._unknown: dict[int, tuple[Any, Any]] = {}
        self._unknown_grads: dict[Any, Any] = {}  # their gradients from before the current probe
        self._first_node = 0  # autograd's sequence number at the start of that probe
        self._probed_loop: tuple[int, int] | None = None  # where a probe's backward last succeeded
        self._optimizers = [one for one in objects if isinstance(one, torch.optim.Optimizer)]
        self._scalers = [one for one in objects if isinstance(one, torch.amp.GradScaler)]
        self._find_tensors()
        if problems := list(self._problems()):
            raise UserError("; ".join(problems))
        trainable = [parameter for parameter in self._names if parameter.requires_grad]
        device = next(iter(trainable or self._names)).device
        for scaler in self._scalers:  # this sets up its state, also in a worker without a loss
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
            if label in modules.values():
                label += str(number)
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
                gradients with these weights. The default is the number of examples.
            reduction: "mean", or "sum" if the loss is a sum over the examples.
            **options: Arguments of ``torch.Tensor.backward``, such as ``retain_graph``.

        Raises:
            UserError: It is called outside the loop over a batch, or an argument is invalid.
        """
        microbatch = self._current_microbatch("run.backward()")
        if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
            raise UserError("run.backward() needs the loss as a tensor with one element")
        if isinstance(weight, torch.Tensor) and _is_on_accelerator(weight):
            weight = weight.detach().reshape(()).to(loss.device, torch.float32, copy=True)
        elif weight is not None:
            weight = float(weight.detach() if isinstance(weight, torch.Tensor) else weight)
        value = loss.detach().reshape(()).float()
        if scaler := next((one for one in self._scalers if one.is_enabled()), None):
            value = value / scaler._get_scale_async()
        factor = microbatch.record_loss(value, weight, reduction)
        if not isinstance(factor, torch.Tensor) and not factor:
            return
        if microbatch.is_probe:
            scale = scaler.get_scale() if scaler else 1.0
            microbatch.loss_scale = min(scale, MAX_PROBE_SCALE)
            self._probe_backward(
                microbatch, loss * (factor * microbatch.loss_scale / scale), options
            )
        else:
            self._collecting.backward(loss * factor, options)

    def _probe_backward(self, probe: Microbatch, loss: Any, options: dict[str, Any]) -> None:
        """Compute a probe's gradient, and note the unregistered tensors that it reaches."""
        nodes = _graph_of(loss)
        for leaf in (getattr(node, "variable", None) for node in nodes):
            if leaf is not None and leaf not in self._names and leaf not in self._unknown_grads:
                self._unknown_grads[leaf], leaf.grad = leaf.grad, None
                if not self.step:
                    self._unknown[id(leaf)] = weakref.ref(leaf), _sample(leaf)
        is_shared = any(node._sequence_nr() < self._first_node for node in nodes)
        if is_shared and self.step:  # it is too late to refuse, and the step needs this graph too
            options = options | {"retain_graph": True}
        try:
            self._collecting.backward(loss, options)
        except RuntimeError as error:
            if not is_shared or self._probed_loop != (self.step, self._passes):
                raise
            probe.error = str(error).partition(" (")[0].partition("\n")[0]
        self._probed_loop = self.step, self._passes

    @contextlib.contextmanager
    def _probing(self, probe: Microbatch) -> Iterator[None]:
        self._first_node = torch.autograd._get_sequence_nr()
        probe.rounding = max(rounding_of(parameter.dtype) for parameter in self._names)
        if any(parameter.is_cuda for parameter in self._names):  # where it is cuDNN's default
            probe.rounding = max(probe.rounding, ROUNDING["tfloat32"])
        try:
            if probe.without_noise:
                with without_noise(self._modules.values(), probe):
                    yield
            else:
                yield
        finally:
            for tensor, grad in self._unknown_grads.items():
                tensor.grad = grad
            self._unknown_grads = {}

    def _row_gradients(self, tree: Any) -> Mapping[str, tuple[Any, Any]]:
        _, rows = tree
        return dict(rows)

    def _attribute_checksums(self) -> dict[str, int]:
        """Leave out the tensors that may be activations, which a GPU does not repeat exactly."""
        return {
            f"{name}.{key}": xxhash.xxh32_intdigest(encode(value, TORCH))
            for name, module in self._modules.items()
            for key, value in attributes_of(module).items()
            if not (
                isinstance(value, torch.Tensor) and value.is_floating_point() and not value.is_cpu
            )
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
            elif self.step and not torch.equal(_sample(tensor), values):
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

    def _tensors(self) -> ModelTensors:
        groups = [group for one in self._optimizers for group in one.param_groups]
        optimized = {parameter for group in groups for parameter in group["params"]}
        tensors: ModelTensors = {}
        for number, (parameter, name) in enumerate(self._names.items()):
            is_trained = parameter in optimized if groups else parameter.requires_grad
            if name in tensors:
                name += f" ({number})"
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
    def _keeping_modes(self) -> Iterator[None]:
        modes = {module: module.training for module in self._modules.values()}
        try:
            yield
        finally:
            for module, training in modes.items():
                module.training = training

    @contextlib.contextmanager
    def _evaluating(self) -> Iterator[None]:
        with self._keeping_modes(), torch.no_grad():
            for one in self._objects:
                if isinstance(one, torch.nn.Module):
                    one.eval()
            yield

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


def _is_on_accelerator(tensor: Any) -> bool:
    """Return True if reading a tensor would wait for its device."""
    return not tensor.is_cpu


def _graph_of(loss: Any) -> list[Any]:
    """Return the nodes of a loss's autograd graph."""
    nodes = [torch.autograd.graph.get_gradient_edge(loss).node] if loss.requires_grad else []
    seen = {None, *nodes}
    for node in nodes:
        for source, _ in node.next_functions:
            if source not in seen:
                seen.add(source)
                nodes.append(source)
    return nodes


def _sample(tensor: Any) -> Any:
    return tensor.detach().to_dense().reshape(-1)[:256].nan_to_num()


def _device_name(device: Any) -> str:
    name = f"{torch.backends.cpu.get_cpu_capability()} CPU, {torch.get_num_threads()} threads"
    if chip := apple_chip():  # whose generations round differently, but look alike to PyTorch
        name = f"{chip} {name if device.type == 'cpu' else 'GPU'}"
    elif device.type != "cpu":
        name = getattr(getattr(torch, device.type, None), "get_device_name", str)(device)
    return f"PyTorch {torch.__version__} on {name}".replace(" 1 threads", " 1 thread")
