"""The kinds of layers: their shapes and weights, and what they compute on an engine."""

from nodes.models.layers.convolution import Conv2d
from nodes.models.layers.dense import Dense
from nodes.models.layers.interface import Below, Layer, Shape, Visit, Weight
from nodes.models.layers.joining import Subset
from nodes.models.layers.normalization import BatchNorm
from nodes.models.layers.pooling import Pool2d

__all__ = [
    "BatchNorm",
    "Below",
    "Conv2d",
    "Dense",
    "Layer",
    "Pool2d",
    "Shape",
    "Subset",
    "Visit",
    "Weight",
]
