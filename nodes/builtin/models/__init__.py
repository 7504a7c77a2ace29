"""The built-in models: configuration, parameter layout, initialization and execution."""

from nodes.builtin.models.config import ModelConfig
from nodes.builtin.models.layer_config import LayerConfig
from nodes.builtin.models.layers.interface import BaseLayer
from nodes.builtin.models.model import Model, TensorSpec

__all__ = ["BaseLayer", "LayerConfig", "Model", "ModelConfig", "TensorSpec"]
