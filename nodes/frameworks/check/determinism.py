"""Asks the frameworks for deterministic algorithms, so that runs can be compared bit for bit.

A *strict* request makes an operator fail if it has no deterministic form. A check tries that first,
because PyTorch's fused attention is deterministic only then. If the script has such an operator, the
check starts over with a request that lets it run. `comparison` says what follows from any noise.
"""

from __future__ import annotations

import importlib
import sys
from collections.abc import Mapping

CUBLAS_WORKSPACES = (":4096:8", ":16:8")
"""The configurations with which cuBLAS is deterministic."""
XLA_FLAG = "--xla_gpu_deterministic_ops=true"


def environment(variables: Mapping[str, str], *, is_strict: bool) -> dict[str, str]:
    """Return ``variables`` with the settings that libraries read only when they start."""
    result = {"TORCHINDUCTOR_DETERMINISTIC": str(int(is_strict)), **variables}
    if result.get("CUBLAS_WORKSPACE_CONFIG") not in CUBLAS_WORKSPACES:
        result["CUBLAS_WORKSPACE_CONFIG"] = CUBLAS_WORKSPACES[0]
    if is_strict:  # XLA has no other kind of request
        result["XLA_FLAGS"] = f"{variables.get('XLA_FLAGS', '')} {XLA_FLAG}".strip()
    return result


def configure_torch(*, is_strict: bool) -> None:
    """Turn on PyTorch's deterministic algorithms, if the script has imported PyTorch."""
    torch = sys.modules.get("torch")
    if torch is None:
        return
    torch.backends.cudnn.benchmark = False
    if not torch.are_deterministic_algorithms_enabled():
        # PyTorch would otherwise fill `torch.empty` with NaN, which a real run does not do.
        settings = importlib.import_module("torch.utils.deterministic")
        settings.fill_uninitialized_memory = False  # type: ignore[attr-defined]
        torch.set_deterministic_debug_mode("warn")
    if is_strict:
        torch.set_deterministic_debug_mode("error")


def is_refusal(output: str) -> bool:
    """Return True if a failed run's output suggests that an operator has no deterministic form.

    The frameworks have no exception class for that, so the text has to be searched.
    """
    return "determinis" in output.lower()
