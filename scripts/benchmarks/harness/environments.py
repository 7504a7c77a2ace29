"""Environment variables for benchmark child processes."""

from __future__ import annotations

import os
from collections.abc import Mapping

from nodes.run.driver.peers import environment

TUNING_PREFIXES = (
    *("OPENBLAS_", "GOTO_", "MKL_", "BLIS_", "VECLIB_", "NVPL_", "NPY_", "NUMEXPR_"),
    *("OMP_", "KMP_", "GOMP_", "ONEDNN_", "DNNL_"),
    *("ATEN_", "PYTORCH_", "TORCH_", "TORCHDYNAMO_", "TORCHINDUCTOR_", "XLA_", "JAX_"),
    *("POCL_", "OCL_", "PYOPENCL_", "CL_"),
)
"""Prefixes of environment variables that can make a numerical library use fewer threads, an
older instruction set or a non-default algorithm.
"""


def for_ours(threads: int) -> dict[str, str]:
    """Return the environment that `paramserver train` would give a peer with ``threads`` cores."""
    return {**os.environ, **environment(threads)}


def for_baseline(environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return ``environ`` without the variables that could slow down a baseline."""
    return {name: value for name, value in environ.items() if not name.startswith(TUNING_PREFIXES)}
