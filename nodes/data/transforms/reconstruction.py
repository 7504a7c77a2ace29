"""Data whose answers are the examples themselves."""

from __future__ import annotations

from dataclasses import replace

from nodes.data.dataset import Dataset
from nodes.data.types import Features
from nodes.errors import DataError
from paramserver.base.arrays import Floats


def reproducing(dataset: Dataset) -> Dataset:
    """Return a regression whose targets are the prepared features of each example.

    Raises:
        DataError: an example is a text.
    """
    if dataset.schema.positions != 1:
        raise DataError(f"{dataset.name}: data.reconstruct is not for texts, which learn to go on")

    def prepared(x: Features) -> Floats:
        return dataset.transform.apply(x) if x.dtype == "u1" else x  # type: ignore[return-value]

    schema = replace(
        dataset.schema, task="regression", outputs=dataset.features, class_names=(), label=""
    )
    return replace(
        dataset,
        schema=schema,
        train_y=prepared(dataset.train_x),
        validation_y=prepared(dataset.validation_x),
        test_y=prepared(dataset.test_x),
    )
