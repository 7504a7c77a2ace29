"""Elastic training of JAX models. Needs the extra ``jax``; see `prepare`."""

from nodes.frameworks.jax.run import JaxRun, prepare

__all__ = ["JaxRun", "prepare"]
