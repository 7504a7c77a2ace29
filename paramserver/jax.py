"""Elastic training of JAX models, which a script sets up by calling `prepare`.

This module needs the optional dependencies in ``paramserver[jax]``.
"""

from paramserver.base import check_nodes_package

check_nodes_package()

from nodes.frameworks.jax.run import JaxRun, prepare  # noqa: E402
from nodes.frameworks.worker.setup import host_first  # noqa: E402

__all__ = ["JaxRun", "host_first", "prepare"]
