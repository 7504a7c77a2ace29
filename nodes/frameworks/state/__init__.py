"""Saves and restores everything that a script's training depends on, without pickle.

This package imports no framework, and does not decide when the state is saved.

- `script` collects a script's state, and writes and reads its file. Start reading there.
- `frames` finds the variables that the script has changed without registering them.
- `interpreter` positions a script's ``enumerate``, and notices the end of an ``if run.is_main`` block.
- `source` finds out from the script's source where the value of a variable is read.
- `trees` converts nested Python values to plain data and back.
- `framework` defines what a framework must provide, and has the global random generators.
"""

from nodes.frameworks.state.framework import NUMPY, Framework, Generators, Layout, is_generator
from nodes.frameworks.state.interpreter import advance_counters, index_of, isolate_branch
from nodes.frameworks.state.script import ScriptState, Snapshot, Variables, export_model
from nodes.frameworks.state.trees import decode, encode

__all__ = [
    "NUMPY",
    "Framework",
    "Generators",
    "Layout",
    "ScriptState",
    "Snapshot",
    "Variables",
    "advance_counters",
    "decode",
    "encode",
    "export_model",
    "index_of",
    "is_generator",
    "isolate_branch",
]
