"""Models, datasets and training on top of the parameter server."""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from nodes.data.pipeline.config import Step
    from nodes.driver.library import Runner, TrainResult, evaluate, train
    from nodes.inference.trained import TrainedModel, load
    from nodes.interop.library import export_onnx, import_keras
    from nodes.models.api import Graph, Layer, Sequential

__all__ = [
    "Graph",
    "Layer",
    "Runner",
    "Sequential",
    "Step",
    "TrainResult",
    "TrainedModel",
    "evaluate",
    "export_onnx",
    "import_keras",
    "load",
    "train",
]

_MODULES = {
    "Graph": "nodes.models.api",
    "Layer": "nodes.models.api",
    "Runner": "nodes.driver.library",
    "Sequential": "nodes.models.api",
    "Step": "nodes.data.pipeline.config",
    "TrainResult": "nodes.driver.library",
    "TrainedModel": "nodes.inference.trained",
    "evaluate": "nodes.driver.library",
    "export_onnx": "nodes.interop.library",
    "import_keras": "nodes.interop.library",
    "load": "nodes.inference.trained",
    "train": "nodes.driver.library",
}


def __getattr__(name: str) -> Any:
    """Import public names on first use, so that importing a submodule stays fast."""
    if name not in _MODULES:
        raise AttributeError(f"module 'nodes' has no attribute {name!r}")
    return getattr(importlib.import_module(_MODULES[name]), name)
