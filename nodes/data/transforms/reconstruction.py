"""Reconstruction targets for autoencoders."""

from __future__ import annotations

from dataclasses import replace

from nodes.data.dataset import Dataset
from nodes.data.types import Features
from nodes.errors import DataError
from paramserver.base.arrays import Floats


def with_reconstruction_targets(dataset: Dataset) -> Dataset:
    """Return a regression dataset whose targets are its own preprocessed features.

    Raises:
        DataError: The dataset is a text.
    """
    if dataset.schema.positions != 1:
        raise DataError(f"{dataset.name}: data.reconstruct is not supported for text")

    def preprocessed(x: Features) -> Floats:
        return dataset.transform.apply(x) if x.dtype == "u1" else x  # type: ignore[return-value]

    schema = replace(
        dataset.schema, task="regression", outputs=dataset.features, class_names=(), label=""
    )
    return replace(
        dataset,
        schema=schema,
        train_y=preprocessed(dataset.train_x),
        validation_y=preprocessed(dataset.validation_x),
        test_y=preprocessed(dataset.test_x),
    )
