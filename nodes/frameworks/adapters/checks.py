"""What every adapter checks before the first step: the library's version, and the model's layout."""

from __future__ import annotations

import functools
import itertools
import logging
import re
from typing import Any

from paramserver.errors import UserError

log = logging.getLogger(__name__)

TESTED_VERSIONS = {
    "accelerate": ((1, 16), (1, 16)),
    "lightning": ((2, 6), (2, 6)),
    "transformers": ((5, 3), (5, 27)),
}
"""The oldest and the newest minor version of each library on which its adapter's tests have passed."""
_SHARDING_PACKAGES = {
    "torch.distributed.fsdp": "FSDP",
    "torch.distributed.tensor": "FSDP or tensor parallelism",
    "deepspeed": "DeepSpeed",
}
_WHOLE_MODEL = "every worker holds the whole model on one device"


@functools.cache
def warn_if_untested(library: str, version: str) -> None:
    """Warn once if a library's version is outside the range that its adapter was tested with.

    Args:
        library: A key of `TESTED_VERSIONS`.
        version: The library's ``__version__``.
    """
    oldest, newest = TESTED_VERSIONS[library]
    if not oldest <= tuple(map(int, re.findall(r"\d+", version)[:2])) <= newest:
        tested = " to ".join(f"{major}.{minor}" for major, minor in sorted({oldest, newest}))
        log.warning(
            f"paramserver.{library} is tested with {library} {tested}, not {version}: compare the "
            "first losses with those of the script without it"
        )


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
