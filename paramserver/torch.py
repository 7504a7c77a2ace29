"""Elastic training of PyTorch models. Needs the extra ``torch``; see `prepare`."""

from nodes.frameworks.torch.embedding import Embedding, EmbeddingBag
from nodes.frameworks.torch.model_file import load_model
from nodes.frameworks.torch.run import TorchRun, prepare

__all__ = ["Embedding", "EmbeddingBag", "TorchRun", "load_model", "prepare"]
