"""Elastic training of JAX models, which a script sets up by calling `prepare`.

This module needs the optional dependencies in ``paramserver[jax]``.
"""

from nodes.frameworks.jax.run import JaxRun, prepare

__all__ = ["JaxRun", "prepare"]
