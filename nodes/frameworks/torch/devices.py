"""Translates what depends on a worker's devices: their names, their generators and their kernels.

A device is named by its role, since one worker's "cuda:1" may be another's "mps" or "cpu".
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Mapping
from types import SimpleNamespace
from typing import Any

import numpy as np
import torch
import xxhash

from nodes.frameworks.state.framework import ACCELERATOR, CPU, HOST, LOCAL, RANDOM_STATE

KERNEL_FLAGS = ("foreach", "fused", "capturable")
"""The options of an optimizer that a script chooses by its device. They stay each worker's own."""
_CPU = torch.device("cpu")
_model = SimpleNamespace(reference=lambda: None)


def follow_model(method: Callable[[], Any]) -> None:
    """Make `model_device` call ``method`` from now on. Only a weak reference to it is kept."""
    _model.reference = weakref.WeakMethod(method)


def model_device() -> Any:
    """Return the device on which this worker trains. Before ``prepare``, that is the CPU."""
    method = _model.reference()
    return method() if method else _CPU


@functools.cache
def _accelerator() -> str | None:
    if not torch.accelerator.is_available():
        return None
    return str(torch.accelerator.current_accelerator().type)


def start_accelerator() -> None:
    """Raise PyTorch's own error if it cannot use the GPUs that it was built for, by default CUDA's."""
    if _accelerator() is None:
        torch.get_device_module(torch.accelerator.current_accelerator() or "cuda").init()


def is_name(text: str) -> bool:
    """Return True for a string such as "cuda:1", whether or not this worker has that device."""
    kind, _, index = text.partition(":")
    return kind in ("cpu", "cuda", "mps", "xpu", _accelerator()) and (index or "0").isdecimal()


def describe(device: Any) -> str:
    """Return the `TensorLayout.device` for one of this worker's devices."""
    own = model_device()
    if device == _CPU:
        return CPU if own == _CPU else HOST
    if device.type == own.type and device.index in (None, own.index):
        return ACCELERATOR
    return str(device)


def find(description: str) -> Any:
    """Return this worker's device for what `describe` has returned in any worker."""
    if description in (CPU, HOST):
        return _CPU
    kind, _, index = description.partition(":")
    if kind == _accelerator() and int(index or 0) < torch.get_device_module(kind).device_count():
        return torch.device(description)
    return model_device()


# Optimizers


def without_kernel_flags(state: dict[str, Any]) -> dict[str, Any]:
    """Return an optimizer's state dict without the `KERNEL_FLAGS`."""
    if "param_groups" not in state:
        return state
    groups = [
        {key: value for key, value in group.items() if key not in KERNEL_FLAGS}
        for group in state["param_groups"]
    ]
    return {**state, "param_groups": groups}


def adapt_to_kernels(state: dict[str, Any], optimizer: Any) -> None:
    """Give a saved state dict the `KERNEL_FLAGS` of this worker's optimizer.

    ``load_state_dict`` moves a step count to the device if the flags ask for that, but never back.
    """
    for saved, own in zip(state.get("param_groups", ()), optimizer.param_groups, strict=False):
        saved.update({key: own[key] for key in KERNEL_FLAGS if key in own})
        if "foreach" in own and not (own.get("fused") or own.get("capturable")):
            for index in saved["params"]:
                values = state["state"].get(index, {})
                if isinstance(values.get("step"), torch.Tensor):
                    state["state"][index] = {**values, "step": values["step"].cpu()}


# The script's own generators


def capture_generator(generator: Any) -> dict[str, Any]:
    """Return the state of a ``torch.Generator``, under a key that names its kind of device."""
    device = generator.device
    return {RANDOM_STATE + device.type: generator.get_state(), LOCAL: describe(device)}


def restore_generator(tree: Mapping[str, Any], into: Any) -> Any:
    """Load the result of `capture_generator` into a generator, or into a new one.

    Each kind of device has its own algorithm, so the state of another kind can only serve as a seed.
    """
    generator = into or torch.Generator(find(tree[LOCAL]))
    (key,) = tree.keys() - {LOCAL}
    if tree[key] is None:  # the sender has left it out
        return generator
    state = tree[key].cpu()
    if key == RANDOM_STATE + generator.device.type:
        generator.set_state(state)
    else:
        generator.manual_seed(xxhash.xxh32_intdigest(state.numpy().data))
    return generator


# The global generators


def _accelerator_in_use() -> Any:
    """Return the accelerator's module, such as ``torch.cuda``, if the script uses the accelerator."""
    kind = _accelerator()
    if kind is None:
        return None
    module = torch.get_device_module(kind)
    if hasattr(module, "is_initialized") and not module.is_initialized():
        return None
    return module


def _on_model_device(module: Any) -> Any:
    """Make the model's device the current one in a block. ``.to("cuda:1")`` alone does not do that."""
    device = model_device()
    if device == _CPU or not hasattr(module, "device"):  # MPS has only one
        return contextlib.nullcontext()
    return module.device(device)


def get_generators() -> dict[str, bytes]:
    """Return the state of the CPU's generator, and that of the accelerator's if it is in use."""
    states = {"cpu": torch.get_rng_state()}
    if module := _accelerator_in_use():
        with _on_model_device(module):
            states[str(_accelerator())] = module.get_rng_state()
    return {kind: state.numpy().tobytes() for kind, state in states.items()}


def set_generators(states: Mapping[str, bytes]) -> None:
    """Restore what `get_generators` returned, except for devices that this process lacks."""
    for kind, data in states.items():
        state = torch.from_numpy(np.frombuffer(bytearray(data), np.uint8))
        if kind == "cpu":
            torch.set_rng_state(state)
        elif kind == _accelerator():
            module = torch.get_device_module(kind)
            with _on_model_device(module):
                module.set_rng_state(state)


def seed_generators(seed: int) -> None:
    """Seed the generators of `get_generators`."""
    torch.default_generator.manual_seed(seed)  # torch.manual_seed takes 100 times as long
    if module := _accelerator_in_use():
        with _on_model_device(module):
            module.manual_seed(seed)
