"""Elastic training with Hugging Face's ``Trainer``, which a script sets up by calling `prepare`.

This module needs the optional dependencies in ``paramserver[transformers]``.
"""

from nodes.frameworks.adapters.transformers import prepare
from nodes.frameworks.worker.setup import host_first

__all__ = ["host_first", "prepare"]
