"""Elastic training of scripts that use Hugging Face's accelerate, through this `Accelerator`.

This module needs the optional dependencies in ``paramserver[accelerate]``.
"""

from paramserver.base import check_nodes_package, import_optional

check_nodes_package()
import_optional("accelerate", "paramserver.accelerate", "accelerate")

from nodes.frameworks.adapters.accelerate import Accelerator  # noqa: E402

__all__ = ["Accelerator"]
