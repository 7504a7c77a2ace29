"""Elastic training of JAX models, which a script sets up by calling `prepare`.

This module needs the optional dependencies in ``paramserver[jax]``.
"""

from nodes.frameworks.jax.run import JaxRun, prepare
from nodes.frameworks.worker.setup import host_first

__all__ = ["JaxRun", "host_first", "prepare"]
