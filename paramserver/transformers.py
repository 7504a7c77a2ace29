"""Elastic training with Hugging Face's ``Trainer``, which a script sets up by calling `prepare`.

This module needs the optional dependencies in ``paramserver[transformers]``.
"""

from paramserver.base import check_nodes_package

check_nodes_package()

from nodes.frameworks.adapters.transformers import prepare  # noqa: E402
from nodes.frameworks.worker.setup import host_first  # noqa: E402

__all__ = ["host_first", "prepare"]
