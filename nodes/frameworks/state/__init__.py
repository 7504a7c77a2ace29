"""Saves and restores everything that a script's training depends on, without pickle.

This package imports no framework, and does not decide when the state is saved.

- `framework` defines what a framework must provide, and has the global random generators.
- `trees` converts nested Python values to plain data and back.
"""

from nodes.frameworks.state.framework import NUMPY, Framework, Generators, Layout
from nodes.frameworks.state.trees import decode, encode

__all__ = ["NUMPY", "Framework", "Generators", "Layout", "decode", "encode"]
