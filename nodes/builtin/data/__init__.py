"""Dataset loading, validation, preprocessing and shuffling."""

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.dataset import Dataset
from nodes.builtin.data.encoded import IdBatch
from nodes.builtin.data.schema import IdSchema, Schema
from nodes.builtin.data.sources import load_dataset
from nodes.builtin.data.transforms.scaling import Transform
from nodes.run.sampling import permutation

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
