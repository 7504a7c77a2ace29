"""Saves and restores everything that a script's training depends on, without pickle.

This package imports no framework, and does not decide when the state is saved.

- `script` collects a script's state, and writes and reads its file. Start reading there.
- `discovery` finds the models and optimizers in the arguments of ``prepare``.
- `frozen` recognizes the unchanged frozen tensors, which no state includes.
- `projections` tells whether two workers have created such a tensor alike, up to rounding.
- `sketch` compresses an array into a short vector that preserves distances.
- `export` turns a state file into a model file.
- `variables` has ``run.state``, and finds the attributes of a plain object that are state.
- `suspects` hashes the variables that are not registered, so that a warning can name them.
- `trees` converts nested Python values to plain data and back.
- `placement` chooses the device for the tensors of a worker that has no accelerator.
- `paths` keeps absolute paths in those values valid in another working copy.
- `framework` defines what a framework must provide, and has the global random generators.
"""

from nodes.frameworks.state.discovery import contents, discover
from nodes.frameworks.state.export import export_model
from nodes.frameworks.state.framework import (
    NUMPY,
    Framework,
    Generators,
    Seeds,
    TensorLayout,
    is_generator,
)
from nodes.frameworks.state.paths import copy_location
from nodes.frameworks.state.placement import Placement
from nodes.frameworks.state.script import OpenState, ScriptState
from nodes.frameworks.state.trees import decode, encode
from nodes.frameworks.state.variables import Attributes, Variables

__all__ = [
    "NUMPY",
    "Attributes",
    "Framework",
    "Generators",
    "OpenState",
    "Placement",
    "ScriptState",
    "Seeds",
    "TensorLayout",
    "Variables",
    "contents",
    "copy_location",
    "decode",
    "discover",
    "encode",
    "export_model",
    "is_generator",
]
