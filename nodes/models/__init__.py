"""Models: their configuration, the layout of their parameters, and their first weights."""

from nodes.models.config import ModelConfig
from nodes.models.layer_config import LayerConfig
from nodes.models.layers import Layer
from nodes.models.model import Model, TensorSpec

__all__ = ["Layer", "LayerConfig", "Model", "ModelConfig", "TensorSpec"]
