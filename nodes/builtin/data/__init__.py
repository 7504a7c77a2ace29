"""Reads a user's data, preprocesses it, and serves it to training and to trained models.

Start with `sources.open_source`, which opens every format, and with `dataset.Dataset`, which is what
training reads. `config` has the recipe's `data` section, and `schema` has what a model remembers about
its training data. `pretrained` decides what fine-tuning inherits of both.
`tabular`, `arrays`, `images` and `text` each implement `interface.Source`.

    readers/      parse files and data frames; they know nothing about features or models
    tabular/      choose the columns and the label of tabular data, and feed its rows to the pipeline
    pipeline/     infer column types, fit the preprocessing steps, and apply them
    arrays/       load NumPy files, MNIST and the bundled datasets, and save arrays from memory
    images/       decode, resize and augment images and videos
    text/         encode the characters of a text for a language model
    preparation/  split and shuffle the examples, and write them to the cache
    blocks/       store the prepared examples, and read them in the order of an epoch
    remote/       mirror data from object stores
    analysis/     implement `paramserver analyze`
"""

from nodes.builtin.data.config import DataConfig
from nodes.builtin.data.dataset import Dataset
from nodes.builtin.data.encoded import IdBatch
from nodes.builtin.data.pipeline.scaling import Transform
from nodes.builtin.data.schema import IdSchema, Schema
from nodes.builtin.data.sources import load_dataset
from nodes.run import permutation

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
