"""The built-in models: configuration, parameter layout, initialization and execution."""

from nodes.models.config import ModelConfig
from nodes.models.layer_config import LayerConfig
from nodes.models.layers.interface import Layer
from nodes.models.model import Model, TensorSpec

__all__ = ["Layer", "LayerConfig", "Model", "ModelConfig", "TensorSpec"]
