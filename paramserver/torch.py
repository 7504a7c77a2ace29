"""Elastic training of PyTorch models, which a script sets up by calling `prepare`.

This module needs the optional dependencies in ``paramserver[torch]``.
"""

from nodes.frameworks.torch.embedding import Embedding, EmbeddingBag
from nodes.frameworks.torch.model_file import load_model
from nodes.frameworks.torch.run import TorchRun, prepare
from nodes.frameworks.worker.setup import host_first

__all__ = ["Embedding", "EmbeddingBag", "TorchRun", "host_first", "load_model", "prepare"]
