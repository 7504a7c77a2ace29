"""Makes an example's result independent of its place in a batch, for the probes of a check.

Evaluation mode would not do: it leaves a VAE's noise, and many models return other outputs in it. So
the model stays as it is, and PyTorch's random operators return constants. That happens below autograd,
where it also covers fused layers, TorchScript, and the recomputation of checkpointed segments.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator
from typing import Any

import torch
import xxhash

from nodes.frameworks.loop import Microbatch, Precision
from nodes.frameworks.torch import internals

UNIFORM = 0.55
"""The constant that replaces uniform random numbers from [0, 1)."""
NORMAL = 0.5
"""The constant that replaces standard normal noise. Zero would hide the terms that it multiplies."""
MAX_CONSTANT_DRAWS = 10_000
"""The number of draws after which numbers are random again, so that rejection sampling ends."""


@contextlib.contextmanager
def running_statistics(modules: Iterable[Any], device: Any) -> Iterator[None]:
    """Make BatchNorm use its running statistics in a block, and turn ``torch.compile`` off.

    An example's result then does not depend on the rest of its batch. Batch statistics would also
    amplify rounding errors so much that two correct gradients of a deep network hardly resemble each
    other.
    """
    with contextlib.ExitStack() as stack:
        for module in filter(internals.is_batch_norm, modules):
            stack.enter_context(_during_forward(module, "training", value=False))
            if module.running_mean is None:  # it tracks none, so it gets those of a new layer
                ones = torch.ones(module.num_features, device=device)
                stack.enter_context(_during_forward(module, "running_mean", 0 * ones))
                stack.enter_context(_during_forward(module, "running_var", ones))
        # New shapes would make torch.compile recompile, and switch to slower, dynamic kernels.
        stack.enter_context(torch.compiler.set_stance("force_eager"))
        yield


@contextlib.contextmanager
def without_noise(modules: Iterable[Any], probe: Microbatch) -> Iterator[None]:
    """Make PyTorch's random numbers constant in a block.

    The types that the block uses, and the state of its own generators, are recorded in ``probe``.
    """
    with contextlib.ExitStack() as stack:
        for module in modules:
            if isinstance(module, torch.nn.RNNBase):  # only a GPU fuses its dropout
                stack.enter_context(_during_forward(module, "dropout", value=0.0))
        stack.enter_context(_ConstantNoise(probe))
        yield


@contextlib.contextmanager
def _during_forward(module: Any, name: str, value: object) -> Iterator[None]:
    """Override an attribute whenever a block calls a module, even after ``model.train()``."""
    saved = []

    def override(*_: object) -> None:
        saved.append(getattr(module, name))
        setattr(module, name, value)

    def restore(*_: object) -> None:
        setattr(module, name, saved.pop())

    with (
        module.register_forward_pre_hook(override),
        module.register_forward_hook(restore, always_call=True),
    ):
        yield


class _ConstantNoise(internals.DispatchMode):
    """Sees every operator. One that it does not know, such as a permutation, stays random."""

    supports_higher_order_operators = True

    def __init__(self, probe: Microbatch) -> None:
        super().__init__()
        self._probe = probe
        self._draws = 0
        self._generator = torch.Generator("cpu").manual_seed(probe.seed)

    def __torch_dispatch__(
        self, operator: Any, types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        kwargs = kwargs or {}
        if getattr(operator, "namespace", None) not in ("aten", "flash_attn"):
            return operator(*args, **kwargs)
        name = operator.overloadpacket.__name__
        names = internals.argument_names(operator)
        given = dict(zip(names, args, strict=False)) | kwargs
        # Unfused dropout keeps every unit here, but still divides by this share. Fused attention must
        # do so too, because the device decides which of the two a model uses.
        kept = 1 - given.get("dropout_p", 0.0)
        is_scaled = 0 < kept < 1
        is_backward = "backward" in name
        if is_scaled and is_backward:
            given[names[0]] = given[names[0]] / kept  # the gradient of the output
            given["out"] = given["out"] * kept
        for rate in given.keys() & {"dropout", "dropout_p"}:  # of fused attention and RNNs
            given[rate] = 0.0
        result = operator(
            *(given[key] for key in names[: len(args)]), **{k: given[k] for k in kwargs}
        )
        if is_scaled and not is_backward:
            output = result[0] if isinstance(result, tuple) else result
            if isinstance(output, torch.Tensor):
                output.div_(kept)
        if torch.Tag.nondeterministic_seeded in operator.tags and self._draws < MAX_CONSTANT_DRAWS:
            self._draws += 1
            is_constant = _make_constant(name, given, result)
            generator = given.get("generator")
            if generator is None:
                self._draw_on_cpu(operator, given, result)
            elif is_constant:  # which would hide from the repeat check that the generator advances
                self._probe.draws ^= xxhash.xxh32_intdigest(generator.get_state().numpy())
        if isinstance(result, torch.Tensor):
            self._probe.precision = max(self._probe.precision, Precision.of(result.dtype))
        return result

    def _draw_on_cpu(self, operator: Any, given: dict[str, Any], result: Any) -> None:
        """Make the numbers that stay random the same on every kind of device, as mixup needs."""
        match operator.overloadpacket.__name__.lstrip("_"):
            case "randperm":
                result.copy_(torch.randperm(given["n"], generator=self._generator, device="cpu"))
            case "sample_dirichlet" | "standard_gamma" | "poisson":
                parameters = given["self"].to("cpu", torch.float32)
                result.copy_(operator.overloadpacket(parameters, self._generator))


def _make_constant(name: str, given: dict[str, Any], result: Any) -> bool:
    """Overwrite the result of a random operator, or return False if it stays random.

    ``given`` has the operator's arguments by name.
    """
    value: Any
    match name.removesuffix("_").removesuffix("_like"):
        case "rand" | "uniform":
            value = (1 - UNIFORM) * given.get("from", 0.0) + UNIFORM * given.get("to", 1.0)
        case "randn" | "normal":
            value = given.get("mean", 0.0) + NORMAL * given.get("std", 1.0)
        case "randint":
            value = (given.get("low", 0) + given["high"]) // 2
        case "exponential":
            value = 1 / given.get("lambd", 1.0)
        case "bernoulli":  # so dropout keeps every unit
            value = given.get("p", given["self"] if name == "bernoulli" else 0.5) > 0
        case "multinomial":
            count = 1 if given.get("replacement") else given["num_samples"]
            value = given["self"].topk(count).indices
        case "native_dropout" if given["train"] is not False and given["p"] < 1:
            result, mask = result
            mask.fill_(True)
            value = given["input"] / (1 - given["p"])
        case _:
            return False
    if isinstance(value, torch.Tensor):
        result.copy_(value)
    else:
        result.fill_(value)
    return True
