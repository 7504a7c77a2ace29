"""`TorchBackend`, which gives a run access to the models and optimizers of a PyTorch script."""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch
import xxhash

from nodes.frameworks.data import BatchSource, Predict
from nodes.frameworks.description import Description, explain_idle_gpu
from nodes.frameworks.loop import FrameworkBackend, Microbatch, ModelTensors, Precision
from nodes.frameworks.loop.script import script_of
from nodes.frameworks.loop.step.context import StepContext
from nodes.frameworks.loop.step.scaling import LossScaling
from nodes.frameworks.memory import find_memory_error
from nodes.frameworks.settings import OR_SYNCHRONOUS
from nodes.frameworks.state import Generators, contents, discover, encode, is_generator
from nodes.frameworks.state.trees import Packer
from nodes.frameworks.torch import devices, internals
from nodes.frameworks.torch.arrays import TorchArrays
from nodes.frameworks.torch.buffers.combining import Buffers
from nodes.frameworks.torch.gradients import TorchGradients
from nodes.frameworks.torch.learning_rates import StepScaler
from nodes.frameworks.torch.loading import open_source
from nodes.frameworks.torch.noise import running_statistics, without_noise
from nodes.frameworks.torch.precision import precision_of_products, without_autocast
from nodes.frameworks.torch.scalers import GradScalers
from nodes.frameworks.torch.sparse.tables import GradientsWithRows, tables_of
from nodes.frameworks.torch.state import applied_gradients
from nodes.frameworks.torch.state.conversion import TORCH, attributes_of
from nodes.frameworks.versions import warn_if_untested
from paramserver.errors import Diverged, UserError
from paramserver.operating_system import apple_chip

FLOAT_TYPES = (torch.float32, torch.bfloat16, torch.float16)
"""The types of parameter whose gradients float32 represents exactly."""
WATCHED_STEPS = 16
"""The number of initial steps in which the run checks that no unregistered tensor is trained."""
MAX_PROBE_SCALE = 1024.0
"""The largest loss scale in a probe. A GradScaler starts with one that is meant to overflow."""


class TorchBackend(FrameworkBackend):
    """The `FrameworkBackend` of PyTorch. Its arguments are those of `paramserver.torch.prepare`."""

    last_layer_arrays = 2  # a weight and a bias

    def __init__(self, objects: Sequence[Any], microbatches: int | None, row_slices: int) -> None:
        warn_if_untested("torch", torch.__version__)
        self._objects, self._helpers = discover(objects, TORCH)
        given = contents(self._objects)
        # The unregistered tensors that get a gradient, each with some of its values.
        self._unknown: dict[int, tuple[Any, Any]] = {}
        self._unknown_grads: dict[Any, Any] = {}  # their gradients from before the current probe
        self._probed_loop: tuple[int, int] | None = None  # where a probe's backward last succeeded
        self._tables = tables_of(script_of(TORCH))
        self._scalers = GradScalers(given + self._helpers, self._tables)
        self._buffers = Buffers()
        self.step_scaler = StepScaler()
        self._find_tensors()
        if problems := list(self._problems()):
            raise UserError("; ".join(problems))
        for module in self._modules.values():
            # On some CPUs, a 4-bit layer of bitsandbytes repacks itself when it is evaluated. That
            # rounds its scales for good, so the model would depend on which worker has evaluated it.
            if hasattr(module, "support_avx512bf16_for_cpu"):
                module.support_avx512bf16_for_cpu = False
        trainable = [parameter for parameter in self._names if parameter.requires_grad]
        self._first_parameter = next(iter(trainable or self._names))
        devices.follow_model(self._device)
        device = self._device()
        # This sets up a scaler's state, also in a worker without a loss.
        for scaler in self._scalers.enabled:
            scaler.scale(torch.zeros((), device=device))
        is_on_cpu = all(parameter.is_cpu for parameter in self._names)
        description = Description(
            framework="torch",
            device=device_name(device),
            kind=device_name(device) + (" with loss scaling" if self._scalers.enabled else ""),
            idle_gpu=explain_idle_gpu("PyTorch", devices.start_accelerator) if is_on_cpu else "",
            parameters=sum(parameter.numel() for parameter in trainable),
            microbatches=microbatches,
            uses_batch_statistics=any(
                internals.is_batch_norm(module) for module in self._modules.values()
            ),
            row_slices=row_slices,
        )
        description = self._tables.register(given, description)
        super().__init__(TORCH, self._objects, description)
        self.scaling = LossScaling(self._scalers)
        modules = self._modules.values()
        self.generators += [one for m in modules for one in vars(m).values() if is_generator(one)]
        self._add_generators(given + self._helpers)

    @property
    def parameters(self) -> Collection[Any]:
        """All registered parameters, frozen or not."""
        return self._names.keys()

    def is_trained(self, module: Any) -> bool:
        """Return True for a registered model that has parameters with gradients."""
        return module in self._models and any(one.requires_grad for one in module.parameters())

    def _device(self) -> Any:
        return self._first_parameter.device

    def _find_tensors(self) -> None:
        """Name the modules and parameters of the objects. The script may change them between passes."""
        modules: dict[Any, str] = {}
        self._names: dict[Any, str] = {}
        given = contents(self._objects)
        self._models = [one for one in given if isinstance(one, torch.nn.Module)]
        self._optimizers = [one for one in given if isinstance(one, torch.optim.Optimizer)]
        arguments = set(map(id, self._objects))
        for number, one in enumerate(self._models):
            label = type(one).__name__
            if label in modules.values():
                label += str(number)
            for name, module in one.named_modules(prefix=label):
                modules.setdefault(module, name)
                for own, parameter in module.named_parameters(name, recurse=False):
                    self._names.setdefault(parameter, own)
        for one in given:
            is_leaf = isinstance(one, torch.Tensor) and one.is_leaf
            # The other tensors in a container are values, such as a history of losses.
            if is_leaf and (one.requires_grad or id(one) in arguments):
                self._names.setdefault(one, f"the registered tensor of shape {list(one.shape)}")
        for optimizer in self._optimizers:
            for parameter in TORCH.parameters(optimizer):
                if parameter not in self._names:  # a model's lazy parameter has no shape yet
                    name = f"the optimizer's tensor of shape {list(parameter.shape)}"
                    self._names[parameter] = name
        self._modules = {name: module for module, name in modules.items()}
        self._buffers.find(self._modules)
        self._scalers.parameters = self._names
        self._scalers.optimizers = self._optimizers
        self._optimized = self._count_optimized()

    def _count_optimized(self) -> int:
        return sum(len(group["params"]) for one in self._optimizers for group in one.param_groups)

    def _problems(self) -> Iterator[str]:
        if not self._names:
            yield "prepare() needs a model or an optimizer with parameters"
        found: dict[str, str] = {}
        for parameter, name in self._names.items():
            if torch.nn.parameter.is_lazy(parameter) or parameter.is_meta:
                found.setdefault(
                    "has no values yet: call the model once right after creating it", name
                )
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
        self, context: StepContext, loss: Any, weight: Any, reduction: str, options: dict[str, Any]
    ) -> None:
        """Compute the gradient of the current microbatch; see `TorchRun.backward`."""
        microbatch = context.require_microbatch("run.backward()")
        if not isinstance(loss, torch.Tensor) or loss.numel() != 1:
            raise UserError("the loss must be a tensor with one element")
        if isinstance(weight, torch.Tensor) and _is_on_accelerator(weight):
            weight = weight.detach().reshape(()).to(loss.device, torch.float32, copy=True)
        elif weight is not None:
            weight = float(weight.detach() if isinstance(weight, torch.Tensor) else weight)
        value = loss.detach().reshape(()).float()
        if scaler := next(iter(self._scalers.enabled), None):
            value = value / internals.scale_of(scaler)
        factor = microbatch.record_loss(value, weight, reduction)
        if not isinstance(factor, torch.Tensor) and not factor:
            return
        if microbatch.is_probe:
            scale = scaler.get_scale() if scaler else 1.0
            microbatch.loss_scale = min(scale, MAX_PROBE_SCALE)
            self._probe_backward(
                context, microbatch, loss * (factor * microbatch.loss_scale / scale), options
            )
        else:
            self._collecting.backward(loss * (factor * self.scaling.factor), options)

    def _probe_backward(
        self, context: StepContext, probe: Microbatch, loss: Any, options: dict[str, Any]
    ) -> None:
        """Compute a probe's gradient, and note the unregistered tensors that it reaches."""
        probe.precision = max(probe.precision, precision_of_products(self._device()))
        for leaf in (getattr(node, "variable", None) for node in _graph_of(loss)):
            if leaf is not None and leaf not in self._names and leaf not in self._unknown_grads:
                self._unknown_grads[leaf] = leaf.grad
                leaf.grad = None
                if not context.step:
                    self._unknown[id(leaf)] = weakref.ref(leaf), _sample(leaf)
        try:
            self._collecting.backward(loss, options)
        except RuntimeError as error:
            # The same code has just worked, so the first pass has freed a graph from before the loop.
            if self._probed_loop != (context.step, context.passes):
                raise
            if find_memory_error(error) is not None:
                raise
            probe.error = str(error).partition(" (")[0].partition("\n")[0]
        self._probed_loop = context.step, context.passes

    @contextlib.contextmanager
    def probing(self, probe: Microbatch) -> Iterator[None]:
        """Let the block compute a probe, which leaves no gradient in unregistered tensors."""
        probe.precision = max(Precision.of(parameter.dtype) for parameter in self._names)
        try:
            with contextlib.ExitStack() as stack:
                stack.enter_context(running_statistics(self._modules.values(), self._device()))
                if probe.without_autocast:
                    stack.enter_context(without_autocast(self._device()))
                if probe.without_noise:
                    stack.enter_context(without_noise(self._modules.values(), probe))
                yield
        finally:
            for tensor, grad in self._unknown_grads.items():
                tensor.grad = grad
            self._unknown_grads = {}

    def row_gradients(self, tree: Any) -> Mapping[str, tuple[Any, Any]]:
        """Return the ids and gradients of each sparse table."""
        _, rows = tree
        return dict(rows)

    def attribute_checksums(self) -> dict[str, int]:
        """Hash the modules' caches and attributes, except possible activations, which vary on a GPU."""
        return self._buffers.cache_checksums() | {
            f"{name}.{key}": xxhash.xxh32_intdigest(encode(value, TORCH))
            for name, module in self._modules.items()
            for key, value in attributes_of(module).items()
            if not (
                isinstance(value, torch.Tensor) and value.is_floating_point() and not value.is_cpu
            )
        }

    def declaration_advice(self, changed: Collection[str]) -> str:
        """Say how to declare the first of the ``changed`` buffers a counter, if there is one."""
        return self._buffers.declaration_advice(changed)

    def _check_first_step(self) -> None:
        """Explain a NaN that the first step after a join or a resume has put into the parameters."""
        script = script_of(TORCH)
        if script.skipped_steps and script.progress.steps == script.skipped_steps + 1:
            for name in self.diverged():
                raise Diverged(
                    f"training diverged: {name} has NaN or infinity one step after a join or a resume. "
                    "A saved state has NaN for the gradients that an optimizer has applied, so "
                    f"{applied_gradients.REMEDY}"
                )

    def gradients(self, step: int, *, stays_on_device: bool) -> TorchGradients:
        """Begin to collect gradients, after checking that no unregistered tensor is trained."""
        self._check_first_step()
        if self._optimized != self._count_optimized():
            self._find_tensors()
        for key, (reference, values) in list(self._unknown.items()):
            tensor = reference()
            if tensor is None or tensor in self._names or step > WATCHED_STEPS:
                del self._unknown[key]
            elif step and not torch.equal(_sample(tensor), values):
                raise UserError(
                    f"the script trains a tensor of shape {list(tensor.shape)} whose gradients the "
                    "run does not add up: make it a part of the model or, in a loop of your own, pass "
                    "it to prepare()"
                )
        self._collecting = GradientsWithRows(
            self._tables,
            self._optimizers,
            next(iter(self._scalers.enabled), None),
            self._names,
            self._buffers,
            expects_overflow=bool(self._scalers.enabled) or self.scaling.is_mixed,
            stays_on_device=stays_on_device,
        )
        return self._collecting

    def memory_use(self) -> float:
        """See `FrameworkBackend.memory_use`."""
        device = self._device()
        if device.type == "cpu":
            return super().memory_use()
        if device.type == "mps":
            return float(torch.mps.driver_allocated_memory() / torch.mps.recommended_max_memory())
        try:
            module = torch.get_device_module(device)
            free, _ = module.mem_get_info(device)
            available = free + module.memory_reserved(device)
            return float(module.max_memory_reserved(device) / available)
        except AttributeError, RuntimeError:  # not every kind of device tells
            return 1.0

    def has_uncompiled_probes(self) -> bool:
        """See `FrameworkBackend.has_uncompiled_probes`."""
        return internals.uses_compiler()

    def tensors(self) -> ModelTensors:
        """Return the parameters and buffers that local steps average."""
        self._buffers.warn_of_partial_counts(
            list(self._buffers.counters()), "local steps", "pass the counts to run.log() instead"
        )
        groups = [group for one in self._optimizers for group in one.param_groups]
        optimized = {parameter for group in groups for parameter in group["params"]}
        tensors: ModelTensors = {}
        for number, (parameter, name) in enumerate(self._names.items()):
            is_trained = parameter.requires_grad and (parameter in optimized or not groups)
            if name in tensors:
                name += f" ({number})"
            if TORCH.is_tensor(parameter):
                tensors[name] = parameter, "trained" if is_trained else "parameter"
            elif parameter.requires_grad:
                raise UserError(
                    f"local steps cannot train {name}, a {type(parameter).__name__}: freeze it, "
                    f"{OR_SYNCHRONOUS}"
                )
            else:
                parts = Packer(TORCH).leaves(parameter, name)
                tensors |= {key: (part, "buffer") for key, part in parts}
        for prefix, module in self._modules.items():
            # Each local step comes here, and ``named_buffers`` is slow.
            for name, buffer in internals.buffers_of(module).items():
                if TORCH.is_tensor(buffer) and internals.is_persistent(module, name):
                    tensors[f"{prefix}.{name}"] = buffer, "buffer"
        return tensors

    def optimizer_state(self, parameter: Any) -> Iterator[tuple[str, Any]]:
        """Yield the tensors that the optimizers keep for a parameter."""
        for one in self._optimizers:
            if not isinstance(one, torch.optim.ASGD):  # which never applies its average
                for key, value in one.state.get(parameter, {}).items():
                    if TORCH.is_tensor(value):
                        yield f"the state {key!r} of {type(one).__name__}", value

    def assign(self, name: str, tensor: Any, values: Any) -> None:
        """Overwrite a tensor in place."""
        tensor.detach().copy_(torch.from_numpy(values))

    def arrays(self, *, on_host: bool) -> TorchArrays:
        """See `FrameworkBackend.arrays`."""
        return TorchArrays(torch.device("cpu") if on_host else self._device())

    def normalizes_steps(self) -> bool:
        """See `FrameworkBackend.normalizes_steps`."""
        return any(kind and kind.normalizes for kind in self.step_scaler.kinds.values())

    def applies_rate_factor(self) -> bool:
        """See `FrameworkBackend.applies_rate_factor`."""
        return self.has_read_rate_factor or any(self.step_scaler.kinds.values())

    def rate_factor_advice(self) -> str:
        """Name the optimizers whose rate is out of reach, unless they wrap one that is not."""
        kinds = self.step_scaler.kinds
        reached = {one for known in filter(kinds.get, kinds) for one in TORCH.parameters(known)}
        names = {type(one).__name__ for one in kinds if reached.isdisjoint(TORCH.parameters(one))}
        if not names and (kinds or self._optimizers):
            return ""
        where = " or ".join(sorted(names)) or "this script"
        return f"the run cannot set for {where}: multiply each step's rate by run.rate_factor"

    def open_source(
        self, data: Iterable[Any], generators: Generators, predict: Predict
    ) -> BatchSource:
        """Begin a pass over ``data``, with the modules that the models have by now."""
        self._find_tensors()
        return open_source(data, TORCH, generators, predict)

    @contextlib.contextmanager
    def keeping_modes(self) -> Iterator[None]:
        """Restore each module's ``training`` flag after the block."""
        modes = {module: module.training for one in self._all_models() for module in one.modules()}
        try:
            yield
        finally:
            for module, training in modes.items():
                module.training = training

    @contextlib.contextmanager
    def evaluating(self) -> Iterator[None]:
        """Run the block with all models in evaluation mode, and without gradients."""
        before = self._buffers.counters()
        with self.keeping_modes(), torch.no_grad():
            for one in self._all_models():
                one.eval()
            yield
        after = self._buffers.counters()
        counted = [key for key, count in before.items() if not count.equal(after.get(key, count))]
        self._buffers.warn_of_partial_counts(
            counted, "run.evaluate()", "count only in training mode, or return the counts"
        )

    def _all_models(self) -> list[Any]:
        """Return the registered models, and the helpers that are no part of those."""
        known = set(self._modules.values())
        helpers = [one for one in self._helpers if isinstance(one, torch.nn.Module)]
        return self._models + [one for one in helpers if one not in known]

    def scalar(self, value: float) -> torch.Tensor:
        """Return a number as a float64 tensor on the CPU. The default device may lack that type."""
        return torch.tensor(value, dtype=torch.float64, device="cpu")

    def learning_rate(self) -> float | None:
        """Return the learning rate of the first optimizer's first group."""
        rate = self._optimizers[0].param_groups[0].get("lr") if self._optimizers else None
        return float(rate) if rate is not None else None

    def diverged(self) -> Iterator[str]:
        """Yield the names of the trained parameters that contain NaN or infinity."""
        return (
            name for p, name in self._names.items() if p.requires_grad and not p.isfinite().all()
        )

    def check_optimizer(self, optimizer: Any) -> None:
        """Raise `UserError` if an optimizer is about to apply gradients that the run has not summed."""
        if not any(optimizer is one for one in self._optimizers):
            for parameter in (p for group in optimizer.param_groups for p in group["params"]):
                if parameter.grad is not None and parameter not in self._names:
                    raise UserError(
                        f"{type(optimizer).__name__} trains parameters whose gradients the run does "
                        "not add up: make them a part of the model or, in a loop of your own, pass "
                        "that optimizer and its model to prepare()"
                    )


_EMBEDDINGS = (torch.nn.Embedding, torch.nn.EmbeddingBag)
_WRAPPERS = (torch.nn.parallel.DistributedDataParallel, torch.nn.DataParallel)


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


def device_name(device: Any) -> str:
    """Name a device together with all else that decides how it rounds."""
    name = f"{torch.backends.cpu.get_cpu_capability()} CPU, {torch.get_num_threads()} threads"
    if chip := apple_chip():  # whose generations round differently, but look alike to PyTorch
        name = f"{chip} {name if device.type == 'cpu' else 'GPU'}"
    elif device.type != "cpu":
        name = getattr(getattr(torch, device.type, None), "get_device_name", str)(device)
    return f"PyTorch {torch.__version__} on {name}".replace(" 1 threads", " 1 thread")
