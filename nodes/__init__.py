"""The worker nodes: everything that knows about models, data and machine learning frameworks.

This package trains models on the parameter server. The server itself, with its cluster, shards,
scheduler and checkpoints, is in `paramserver`, and the OpenCL kernels are in `paramserver_kernels`.
There are two kinds of workers, whose packages do not import each other.

- `builtin` trains the models that a recipe describes, with this project's own kernels.
- `frameworks` trains a user's PyTorch or JAX script.
- `run` has what both kinds share: a run's settings, and starting or joining a cluster. Start reading at
  `run.driver.session`.
- `cli` has the subcommands that need any of these packages, such as `paramserver train`.
- `errors` has the exceptions for invalid data and models.

The names that this module exports are the Python API of the built-in models.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from paramserver.base.exports import lazy_exports

if TYPE_CHECKING:
    from nodes.builtin.api.library import Runner, TrainResult, evaluate, train
    from nodes.builtin.data.pipeline.config import Step
    from nodes.builtin.inference.trained import TrainedModel, load
    from nodes.builtin.interop.library import export_onnx, import_keras
    from nodes.builtin.models.api import Graph, Layer, Sequential
else:
    __getattr__ = lazy_exports(__name__)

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
