"""PyTorch baselines, eager and compiled, for convolutions and training steps."""

from __future__ import annotations

from itertools import product
from typing import Any

from nodes.builtin.models import Model
from paramserver.errors import NotReady
from scripts.benchmarks.harness.channel import ParentChannel
from scripts.benchmarks.harness.frameworks import load
from scripts.benchmarks.harness.results import Prepared
from scripts.benchmarks.harness.timing import (
    LoopWorkload,
    TimingLoop,
    Variant,
    select_fastest,
    thread_counts,
)
from scripts.benchmarks.suites.kernels.boltzmann import NETWORK, torch_step
from scripts.benchmarks.suites.kernels.networks import (
    CHECKED_STEP,
    LEARNING_RATE,
    MINIBATCHES,
    build_model,
    has_images,
    minibatches,
)
from scripts.benchmarks.suites.kernels.problems import Convolution, checksum
from scripts.benchmarks.suites.kernels.torch_network import build_network

LAYOUTS = ("contiguous_format", "channels_last")
"""PyTorch memory formats; which one is faster depends on the convolution."""


class Torch:
    """The PyTorch module, with helpers to compile functions and to switch between variants."""

    def __init__(self, *, compiled: bool = False) -> None:
        self.api = load("torch")
        self.compiled = compiled
        name = "torch.compile of torch" if compiled else "torch"
        capability = self.api.backends.cpu.get_cpu_capability()
        self.description = f"{name} {self.api.__version__}, {capability}"
        if compiled:
            self._try_compiler()

    def _try_compiler(self) -> None:
        # A pool of compile workers would keep running during the measurement and outlive it.
        load("torch._inductor.config").compile_threads = 1
        try:
            self.compile(lambda x: x.sin() + 1)(self.api.zeros(64))
        except Exception as error:  # many types, including C++ compiler errors
            first = next(iter(str(error).splitlines()), "")
            raise NotReady(f"torch.compile failed: {type(error).__name__}: {first}") from error

    def compile(self, function: Any) -> Any:
        """Compile a function with static shapes."""
        return self.api.compile(function, dynamic=False)

    def apply(self, variant: Variant) -> None:
        """Set a variant's thread count, and discard code that was compiled for another variant."""
        self.api.set_num_threads(variant.threads)
        if self.compiled:
            self.api.compiler.reset()

    def layout(self, variant: Variant) -> Any:
        """Return a variant's memory format."""
        return getattr(self.api, variant.layout)


def variants(cores: int, *, images: bool) -> list[Variant]:
    """Return the thread counts to try, combined with both memory formats for image inputs."""
    layouts = LAYOUTS if images else LAYOUTS[:1]
    return [Variant(*variant) for variant in product(thread_counts(cores), layouts)]


class Step(LoopWorkload):
    """PyTorch training steps: eager, or with the forward pass, loss and backward pass compiled."""

    def __init__(self, torch: Torch, *, cores: int, quick: bool) -> None:
        self._torch = torch
        self._cores = cores
        self._quick = quick

    async def prepare(self, network: str, batch: int) -> Prepared:
        """Build the network and the minibatches, and select the fastest variant."""
        model = build_model(network)
        loss = 0.0

        def build_loop(variant: Variant) -> TimingLoop:
            nonlocal loss
            self._torch.apply(variant)
            if network == NETWORK:
                compiled = self._torch.compile if self._torch.compiled else None
                step = torch_step(self._torch.api, compiled, model, batch)
            else:
                step = self._step(model, batch, variant)
            loss = [step(number) for number in range(CHECKED_STEP + 1)][-1]
            return TimingLoop(step, MINIBATCHES, quick=self._quick)

        images = has_images(model)
        variant, self.loop = select_fastest(variants(self._cores, images=images), build_loop)
        return Prepared(loss, variant=variant.layout if images else "", threads=variant.threads)

    def _step(self, model: Model, batch: int, variant: Variant) -> Any:
        torch = self._torch.api
        module = build_network(torch, model, model.initial_weights(1))
        module = module.to(memory_format=self._torch.layout(variant))
        optimizer = torch.optim.SGD(module.parameters(), lr=LEARNING_RATE)
        shape = model.vertices[0].sources[0].shape
        data = [
            (torch.from_numpy(x).reshape(batch, *shape), torch.from_numpy(y).long().reshape(-1))
            for x, y in minibatches(model, batch)
        ]

        def loss_fn(x: Any, y: Any) -> Any:
            return torch.nn.functional.cross_entropy(module(x).reshape(len(y), -1), y)

        forward = self._torch.compile(loss_fn) if self._torch.compiled else loss_fn

        def step(number: int) -> float:
            optimizer.zero_grad()
            loss = forward(*data[number])
            loss.backward()
            optimizer.step()
            return float(loss.item())

        return step


class Convolve(LoopWorkload):
    """PyTorch convolutions: conv2d, and the ATen operator that autograd calls for its backward."""

    def __init__(self, torch: Torch, *, cores: int, quick: bool) -> None:
        self._torch = torch
        self._cores = cores
        self._quick = quick

    async def prepare(self, *, backward: str | None = None, **params: Any) -> Prepared:
        """Create the buffer sets and select the fastest variant."""
        torch = self._torch.api
        problem = Convolution(**params)
        padding = list(problem.window.padding)
        output_mask = [backward == "both", True, False]
        conv_grad = torch.ops.aten.convolution_backward
        result = 0.0

        def build_loop(variant: Variant) -> TimingLoop:
            nonlocal result
            self._torch.apply(variant)
            layout = self._torch.layout(variant)
            sets = [
                [torch.from_numpy(array).contiguous(memory_format=layout) for array in arrays]
                for arrays in problem.sets
            ]

            def step(number: int) -> Any:
                x, w, grad_output = sets[number]
                if backward is None:
                    return [torch.nn.functional.conv2d(x, w, padding=padding)]
                ones = [1, 1]
                zeros = [0, 0]
                return conv_grad(
                    grad_output, x, w, None, ones, padding, ones, False, zeros, 1, output_mask
                )

            result = checksum(*(array.numpy() for array in step(0) if array is not None))
            return TimingLoop(step, len(sets), quick=self._quick)

        variant, self.loop = select_fastest(variants(self._cores, images=True), build_loop)
        return Prepared(result, variant=variant.layout, threads=variant.threads)


async def convolve(channel: ParentChannel) -> None:
    """Run the PyTorch baseline of the ``conv`` suite."""
    torch = Torch()
    await channel.serve_requests(torch.description, Convolve(torch, **channel.tuning_args))


async def step(channel: ParentChannel) -> None:
    """Run the eager PyTorch baseline of the ``step`` suite."""
    torch = Torch()
    await channel.serve_requests(torch.description, Step(torch, **channel.tuning_args))


async def compiled_step(channel: ParentChannel) -> None:
    """Run the `torch.compile` baseline of the ``step`` suite."""
    torch = Torch(compiled=True)
    await channel.serve_requests(torch.description, Step(torch, **channel.tuning_args))
