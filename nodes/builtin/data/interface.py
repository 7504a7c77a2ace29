"""The interface of a source of data. `sources.open_source` chooses the implementation."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, NamedTuple

from nodes.builtin.data.config import DataConfig, LabelColumns
from nodes.builtin.data.dataset import Dataset
from nodes.builtin.data.encoded import Encoded, KnownIds, Labels
from nodes.builtin.data.preparation.caching import identify_files
from nodes.builtin.data.pretrained import Pretrained
from nodes.builtin.data.schema import LATEST_READING, Reading, Schema
from paramserver.base import Floats

if TYPE_CHECKING:  # it imports Arrow
    from nodes.builtin.data.pipeline.values import ValueCounts


@dataclass(frozen=True)
class InputOptions:
    """How to read data for a trained model.

    Attributes:
        config: The `data` section, of which only the keys for the file format, `missing` and `on_error`
            are used. Its `sql` is never run.
        label: The label columns, if they are not where they were in training.
        sql: A query that the user gave explicitly.
        known_ids: Tells which ids a sparse model has weights for, so that unknown ids are reported.
        labeled: Read the labels too: class indices, or targets in their original units. Without
            labels every row needs a result, so none is left out.
        observe: Called with each Arrow batch of a tabular model's columns, before preprocessing.
        counts: Receives the counts of the unusual values in tabular data.
        named_inputs: The `model.inputs` of a model without a pipeline, to be found among the columns.
        keep: The columns of unlabeled tabular data to provide as `ModelInputs.kept`.
        decimal: The data's decimal separator, if the user has given it.
    """

    config: DataConfig = DataConfig(source="digits")  # noqa: RUF009 (immutable)
    label: LabelColumns | None = None
    sql: str | None = None
    known_ids: KnownIds | None = None
    labeled: bool = False
    observe: Callable[[Any], None] | None = None
    counts: ValueCounts | None = None
    named_inputs: Mapping[str, Sequence[int]] | None = None
    keep: LabelColumns = ()
    decimal: str | None = None


@dataclass(frozen=True)
class ModelInputs[Batch = tuple[Encoded, Labels | None]]:
    """The rows of a source as a trained model's preprocessed inputs.

    ``Batch`` is the form of some preprocessed rows.

    Attributes:
        rows: The number of rows, including any that are left out of an evaluation because of missing or
            invalid values.
        batches: The features and any labels, in the order of the source and in bounded memory.
        files: The file of each row, if they are images or videos.
        weights: The sample weights of all rows, if they are an array beside the data.
        keeps_rows: False if a query has added, removed or possibly reordered rows.
        kept: Each row's cells in the columns `InputOptions.keep`.
    """

    rows: int
    batches: Iterator[Batch]
    files: Sequence[str] = ()
    weights: Floats | None = None
    keeps_rows: bool = True
    kept: Iterable[Sequence[object]] = ()


@dataclass
class Source(ABC):
    """Data of one kind, on which a model can be trained or to which one can be applied.

    The methods raise `DataError` if the data is missing or invalid, or does not match the model.

    Attributes:
        data: A local path, data in memory, or None for a built-in dataset.
    """

    data: Any

    def identify(self, config: DataConfig) -> object:
        """Return a JSON value that changes whenever a file that `prepare` reads changes.

        The value is part of the cache key. It is None if the files cannot be identified, and the data
        is then always prepared again.
        """
        return identify_files(config.paths)

    @abstractmethod
    def prepare(self, config: DataConfig, preparation: Preparation) -> Dataset:
        """Split the data that ``config`` names, fit its preprocessing, and write it to the cache."""

    @abstractmethod
    def read(self, schema: Schema, options: InputOptions) -> AbstractContextManager[ModelInputs]:
        """Open the data as inputs for a trained model, preprocessed like that model's training data.

        ``schema`` is the description of the training data that is stored with the model.
        """


class Preparation(NamedTuple):
    """What the preparation of data depends on, besides the `data` section.

    Attributes:
        base: The model to fine-tune, whose preprocessing, classes and target scale are kept.
        choose_sparse: True to ignore `data.sparse`, and decide from the data whether the model is
            sparse.
        directories: Receives the directories of the image files that the data refers to.
        reading: The version of the rules for tabular data, unless ``base`` has its own.
    """

    base: Pretrained | None
    choose_sparse: bool
    directories: set[str]
    reading: Reading = LATEST_READING
