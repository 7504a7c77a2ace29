"""Dataset loading, validation, preprocessing and shuffling."""

from nodes.data.config import DataConfig
from nodes.data.dataset import Dataset
from nodes.data.encoded import IdBatch
from nodes.data.sampling import permutation
from nodes.data.schema import IdSchema, Schema
from nodes.data.sources import load_dataset
from nodes.data.transforms.scaling import Transform

__all__ = [
    "DataConfig",
    "Dataset",
    "IdBatch",
    "IdSchema",
    "Schema",
    "Transform",
    "load_dataset",
    "permutation",
]
