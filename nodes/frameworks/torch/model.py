"""Classifies a model's tensors, and detects changes to those that the loop must leave alone."""

from __future__ import annotations

from typing import Any

import torch
import xxhash

from nodes.frameworks.description import Role, TensorInfo
from nodes.frameworks.torch.buffers import BufferRef
from paramserver.client import MAX_EXACT_INTEGER
from paramserver.errors import UserError

FLOAT_TYPES = (torch.float32, torch.bfloat16, torch.float16)
"""The floating-point types whose values float32 represents exactly."""
MOVING_AVERAGES = "Keep other state, such as a moving average, in the model's float32 buffers"


class ModelTensors:
    """The tensors in a model's state dict, classified by their role in training.

    A parameter is trained if it requires a gradient and is in the optimizer. Floating-point buffers
    with finite values, and integer scalars, are kept in the table. Everything else, such as a frozen
    parameter or an attention mask, is a constant. Non-persistent buffers are ignored.

    Args:
        model: The script's module.
        optimizer: Its optimizer.

    Attributes:
        infos: All tensors: the parameters in the optimizer's order, then the others.
        parameters: The trained parameters.
        names: The name of each trained parameter.
        groups: The index of each trained parameter's group in ``optimizer.param_groups``.
        buffers: The buffers and counters.

    Raises:
        UserError: The model cannot be trained exactly with float32 master weights.
    """

    def __init__(self, model: Any, optimizer: Any) -> None:
        if not isinstance(model, torch.nn.Module):
            raise UserError(f"the model must be a torch.nn.Module, not {type(model).__name__}")
        names, refs = _named_tensors(model)
        self.infos: list[TensorInfo] = []
        self.parameters: list[Any] = []
        self.names: dict[Any, str] = {}
        self.groups: list[int] = []
        self.buffers: list[BufferRef] = []
        self._frozen: list[Any] = []  # in the optimizer, but without requires_grad
        self._watched: list[tuple[str, BufferRef]] = []
        self._constants: dict[str, str] = {}  # their checksums
        remaining = dict(names)
        for index, group in enumerate(optimizer.param_groups):
            for tensor in group["params"]:
                if tensor not in remaining:
                    what = "twice" if tensor in names else "that is not in the model"
                    raise UserError(
                        f"the optimizer has a tensor of shape {list(tensor.shape)} {what}: pass one "
                        "module with all parameters, such as a torch.nn.ModuleDict, and create the "
                        "optimizer after moving it to its device"
                    )
                if not tensor.requires_grad:
                    self._frozen.append(tensor)
                    continue
                self._add(tensor, remaining.pop(tensor), "parameter", refs[tensor])
                self.parameters.append(tensor)
                self.names[tensor] = names[tensor][0]
                self.groups.append(index)
        for tensor, own in remaining.items():
            self._add(tensor, own, _role(tensor), refs[tensor])
        self._versions = self._read_versions()
        self._check_separate(names)

    def _check_separate(self, names: dict[Any, list[str]]) -> None:
        """Raise `UserError` if another tensor shares its memory with a trained parameter.

        The two would get separate places in the table, and so would no longer be tied.
        """
        owners = {parameter.data_ptr(): parameter for parameter in self.parameters}
        for tensor, own in names.items():
            plain = type(tensor) in (torch.Tensor, torch.nn.Parameter)
            if plain and tensor.layout == torch.strided and tensor.numel():
                owner = owners.get(tensor.data_ptr(), tensor)
                if owner is not tensor:
                    raise UserError(
                        f"{own[0]} shares its memory with {names[owner][0]}: to tie them, use the "
                        "same Parameter in both places, and otherwise clone() one"
                    )

    def _add(self, tensor: Any, names: list[str], role: Role, ref: BufferRef) -> None:
        dtype = str(tensor.dtype).removeprefix("torch.")
        if role == "parameter" and tensor.dtype not in FLOAT_TYPES:
            raise UserError(
                f"{names[0]} is {dtype}, but the master weights are float32: convert it"
            )
        if role == "constant":
            self._constants[names[0]] = checksum(tensor)
        digest = self._constants.get(names[0], "")
        shape = tuple(tensor.shape)
        info = TensorInfo(names=tuple(names), shape=shape, dtype=dtype, role=role, checksum=digest)
        self.infos.append(info)
        if role in ("buffer", "counter"):
            self.buffers.append(ref)
        else:
            self._watched.append((names[0], ref))

    def _tensors(self) -> list[Any]:
        """Return the parameters and constants that the model has now."""
        return [
            module._parameters[name] if name in module._parameters else getattr(module, name, None)
            for _, (module, name) in self._watched
        ]

    def _read_versions(self) -> list[object]:
        return [(id(tensor), getattr(tensor, "_version", 0)) for tensor in self._tensors()]

    def accept_changes(self) -> None:
        """Record the tensors' current versions, so that `check_unchanged` accepts them.

        The caller does this after the run itself has updated the parameters.
        """
        self._versions = self._read_versions()

    def checksums(self) -> list[object]:
        """Return the current hash of each parameter, and the initial hash of each constant.

        A write through ``tensor.data`` does not change a tensor's version, so only a hash can detect
        it.
        """
        tensors = zip(self._watched, self._tensors(), strict=True)
        return [self._constants.get(name) or checksum(tensor) for (name, _), tensor in tensors]

    def check_unchanged(self, checksums: list[object] | None) -> None:
        """Raise `UserError` if the script has modified a parameter or constant, or unfrozen a tensor.

        Args:
            checksums: An earlier result of `checksums`. If it is given, the tensors' contents are
                compared as well as their versions, which takes longer.
        """
        before, after = self._versions, self._read_versions()
        if before == after and checksums is not None:
            before, after = checksums, [checksum(tensor) for tensor in self._tensors()]
        if before != after:
            changed = zip(self._watched, before, after, strict=True)
            name = next(name for (name, _), old, new in changed if old != new)
            raise UserError(
                f"the loop modified {name}, but only the optimizer may change parameters, and the "
                f"other workers would not see it. {MOVING_AVERAGES}, with finite values"
            )
        if any(tensor.requires_grad for tensor in self._frozen):
            raise UserError(
                "the loop unfroze a parameter, but frozen ones are not in the run's table: start with "
                "it unfrozen, and call requires_grad_(run.epoch >= N) at the top of every iteration"
            )


def _named_tensors(model: Any) -> tuple[dict[Any, list[str]], dict[Any, BufferRef]]:
    """Return all names of each parameter and persistent buffer, and one module that owns each."""
    names: dict[Any, list[str]] = {}
    refs: dict[Any, BufferRef] = {}
    for prefix, module in model.named_modules(remove_duplicate=False):
        for name, tensor in (*module._parameters.items(), *module._buffers.items()):
            if tensor is None or name in module._non_persistent_buffers_set:
                continue
            path = f"{prefix}.{name}" if prefix else name
            if torch.nn.parameter.is_lazy(tensor) or tensor.is_meta:
                raise UserError(f"{path} is not initialized: call the model once before training")
            names.setdefault(tensor, []).append(path)
            refs.setdefault(tensor, BufferRef(module, name))
    return names, refs


def _role(tensor: Any) -> Role:
    if isinstance(tensor, torch.nn.Parameter) or tensor.layout != torch.strided:
        return "constant"
    if tensor.dtype in FLOAT_TYPES:
        return "buffer" if tensor.isfinite().all() else "constant"
    is_integer = tensor.dtype in (torch.int32, torch.int64)
    if is_integer and tensor.numel() == 1 and abs(tensor.item()) < MAX_EXACT_INTEGER:
        return "counter"
    return "constant"


def checksum(tensor: Any) -> str:
    """Hash a tensor's values."""
    tensor = tensor.detach().cpu()
    if tensor.layout != torch.strided:
        tensor = tensor.to_sparse_coo().coalesce().values()
    if tensor.is_quantized:
        tensor = tensor.int_repr()
    content = tensor.contiguous().view(-1).view(torch.uint8).numpy()
    return str(xxhash.xxh3_64_hexdigest(content))
