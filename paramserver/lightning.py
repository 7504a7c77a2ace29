"""Elastic training with Lightning, which a script sets up by passing this `Strategy` to its trainer.

This module needs the optional dependencies in ``paramserver[lightning]``.
"""

from nodes.frameworks.adapters.lightning import Strategy

__all__ = ["Strategy"]
