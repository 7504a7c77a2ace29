"""Elastic training with Lightning, which a script sets up by passing this `Strategy` to its trainer.

This module needs the optional dependencies in ``paramserver[lightning]``.
"""

from paramserver.base import check_nodes_package

check_nodes_package()

from nodes.frameworks.adapters.lightning import Strategy  # noqa: E402

__all__ = ["Strategy"]
