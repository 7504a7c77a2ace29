"""Dataset loading, validation, preprocessing and shuffling."""

from nodes.data.config import DataConfig
from nodes.data.dataset import Dataset
from nodes.data.sampling import permutation
from nodes.data.schema import Schema
from nodes.data.sources import load_dataset
from nodes.data.transforms.scaling import Transform

__all__ = ["DataConfig", "Dataset", "Schema", "Transform", "load_dataset", "permutation"]
