"""The layer types: their shapes, weights, and forward and backward passes."""

from nodes.models.layers.convolution import Conv2d
from nodes.models.layers.dense import Dense
from nodes.models.layers.interface import InputGrad, Layer, LayerContext, Shape, Weight
from nodes.models.layers.merging import Slice
from nodes.models.layers.normalization import BatchNorm
from nodes.models.layers.pooling import Pool2d

__all__ = [
    "BatchNorm",
    "Conv2d",
    "Dense",
    "InputGrad",
    "Layer",
    "LayerContext",
    "Pool2d",
    "Shape",
    "Slice",
    "Weight",
]
