"""Elastic training of PyTorch models, which a script sets up by calling `prepare`.

This module needs the optional dependencies in ``paramserver[torch]``.
"""

from paramserver.base import check_nodes_package

check_nodes_package()

from nodes.frameworks.torch.buffers.watch import counter  # noqa: E402
from nodes.frameworks.torch.model_file import load_model  # noqa: E402
from nodes.frameworks.torch.run import TorchRun, prepare  # noqa: E402
from nodes.frameworks.torch.sparse.embedding import Embedding, EmbeddingBag  # noqa: E402
from nodes.frameworks.worker.setup import host_first  # noqa: E402

__all__ = [
    "Embedding",
    "EmbeddingBag",
    "TorchRun",
    "counter",
    "host_first",
    "load_model",
    "prepare",
]
