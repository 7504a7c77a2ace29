"""What every adapter checks before the first step: that each worker holds the whole model."""

from __future__ import annotations

import itertools
from typing import Any

from paramserver.errors import UserError

_SHARDING_PACKAGES = {
    "torch.distributed.fsdp": "FSDP",
    "torch.distributed.tensor": "FSDP or tensor parallelism",
    "deepspeed": "DeepSpeed",
}
_WHOLE_MODEL = "every worker holds the whole model on one device"


def refuse_sharding(*, fsdp: object = False, deepspeed: object = False) -> None:
    """Refuse a library's settings that would shard the model.

    Args:
        fsdp: The library's setting for FSDP, which is true if FSDP is on.
        deepspeed: The same for DeepSpeed.

    Raises:
        UserError: One of them is on.
    """
    if fsdp or deepspeed:
        name = "FSDP" if fsdp else "DeepSpeed"
        raise UserError(f"{name} is not supported, because {_WHOLE_MODEL}: turn it off")


def check_whole_model(model: Any) -> None:
    """Refuse a model that is already sharded, split over devices, or offloaded.

    Args:
        model: A ``torch.nn.Module``, after the library has moved it to its device.

    Raises:
        UserError: The message names the technique, or the devices.
    """
    name = type(model).__name__
    for part in itertools.chain(model.modules(), model.parameters()):
        packages = [kind.__module__ for kind in type(part).__mro__]
        if hasattr(part, "ds_id"):  # ZeRO-3 marks the parameters that it has partitioned
            packages.append("deepspeed")
        for prefix, technique in _SHARDING_PACKAGES.items():
            if any(package.startswith(prefix) for package in packages):
                raise UserError(f"{name} uses {technique}, but {_WHOLE_MODEL}: turn it off")
    # Offloaded parameters are all on the device "meta", so only the map shows where they are.
    places = {str(place) for place in (getattr(model, "hf_device_map", None) or {}).values()}
    if len(places) < 2 and "disk" not in places:
        places = {str(parameter.device) for parameter in model.parameters()}
    if len(places) > 1 or "disk" in places:
        raise UserError(
            f"{name} is split over devices ({', '.join(sorted(places))}), but {_WHOLE_MODEL}: load "
            "it without device_map"
        )
