"""Elastic training of PyTorch models. Needs the extra ``torch``; see `prepare`."""

from nodes.frameworks.torch.run import TorchRun, prepare

__all__ = ["TorchRun", "prepare"]
