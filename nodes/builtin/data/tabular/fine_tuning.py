"""Carries a trained model's preprocessing over to new data, so that its weights still apply."""

from __future__ import annotations

import pyarrow as pa
from pydantic import ValidationError

from nodes.builtin.data.pipeline.fitted import FittedPipeline, FittedStep, advance, apply_operation
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.operations.categories import OneHot
from nodes.builtin.data.pipeline.operations.interface import Operation
from nodes.builtin.data.pipeline.operations.lists import SelectSparse
from nodes.builtin.data.pipeline.operations.text import TfIdf
from nodes.builtin.data.pipeline.values import ValueCounts
from nodes.builtin.data.tabular.selection import list_names
from nodes.errors import DataError

MAX_OUTSIDE = 0.25
"""The share of a column's rows that may be unreadable or far outside the model's range.

Above this share, the column's steps are fitted anew instead of being inherited.
"""


def inherit_pipeline(
    base: FittedPipeline, fresh: FittedPipeline, sample: pa.Table
) -> tuple[FittedPipeline, list[str]]:
    """Combine a trained model's pipeline with one fitted to new rows, column by column.

    A column that the model knows keeps its steps and statistics, and its vocabulary gains the new
    categories and tokens. Other columns get the new steps. Passing the result as ``base``
    reproduces it, which resuming relies on.

    Args:
        base: The model's pipeline.
        fresh: A pipeline fitted to ``sample``.
        sample: The new training rows.

    Returns:
        The pipeline, and lines that tell the user what happened to which column.

    Raises:
        DataError: Only one of the two pipelines is for a sparse model, and their columns cannot be
            combined.
    """
    old, new = _by_column(base), _by_column(fresh)
    known = [name for name in sample.column_names if name in old]
    kept = [name for name in known if _fits(*old[name], sample[name])]
    chains = dict(new)
    for name in kept:
        source, operations = old[name]
        others = {(type(step), step.output): step for step in new[name][1]} if name in new else {}
        chains[name] = source, [_extend(s, others.get((type(s), s.output))) for s in operations]
    names = [name for name in sample.column_names if name in chains]
    if base.sparse:  # a model may read its fields by position
        names = list(dict.fromkeys([*(name for name in old if name in chains), *names]))
    steps = tuple(step for name in names for step in chains[name][1])
    try:
        pipeline = FittedPipeline(
            inputs=tuple(chains[name][0] for name in names),
            stages=(FittedStep.model_validate({"name": "fine-tuning", "operations": steps}),),
            sparse=fresh.sparse,
        )
    except ValidationError as error:
        problem = error.errors()[0]["msg"].removeprefix("Value error, ")
        raise DataError(f"model.weights: its preprocessing does not fit: {problem}") from None
    groups = {
        "columns preprocessed as in model.weights": kept,
        "columns preprocessed anew, since their values do not fit model.weights": [
            name for name in known if name not in kept
        ],
        "new columns": [name for name in new if name not in old],
        "columns of model.weights that are absent": [name for name in old if name not in known],
    }
    lines = [f"{text}: {list_names(group)}" for text, group in groups.items() if group]
    # The notes on what the new fit left out do not hold for inherited columns.
    return pipeline, [*lines, *(fresh.notes if all(name in new for name in kept) else ())]


def _by_column(pipeline: FittedPipeline) -> dict[str, tuple[Input, list[Operation]]]:
    """Return each input column with the operations that derive from it."""
    chains: dict[str, tuple[Input, list[Operation]]] = {s.name: (s, []) for s in pipeline.inputs}
    schema = dict(pipeline.schemas[0])
    for stage in pipeline.stages:
        for operation in stage.operations:
            chains[schema[operation.column].source][1].append(operation)
            advance(schema, operation)
    return chains


def _fits(source: Input, operations: list[Operation], column: pa.ChunkedArray) -> bool:
    """Return True if a trained model's preprocessing ``operations`` still suit a new ``column``.

    They do not if they would clip or reject many of its values, as after a change of unit.
    """
    if source.kind == "image":  # any image can be decoded and resized as before
        return True
    report = ValueCounts(strict=False)
    try:
        values = {source.name: source.read(column, report)}
        for operation in operations:
            apply_operation(operation, values, report)
    except DataError:
        return False
    # A date's time since the start of training is always out of range later on.
    outside = report.counts.get("outside", {}) if source.kind != "date" else {}
    counts = [*outside.values(), *report.counts.get("invalid", {}).values()]
    return max(counts, default=0) <= MAX_OUTSIDE * len(column)


def _extend(old: Operation, new: Operation | None) -> Operation:
    """Merge two fitted encodings of a column, so that ``old`` also knows the categories of ``new``.

    The encodings may also be vocabularies of tokens.
    """
    keys: dict[str, object] = {}
    if isinstance(old, OneHot) and isinstance(new, OneHot):
        keys["categories"] = tuple(dict.fromkeys((*old.categories, *new.categories)))
        keys |= {"other": old.other or new.other, "missing": old.missing or new.missing}
    elif isinstance(old, TfIdf) and isinstance(new, TfIdf):
        rows = dict(zip(old.vocabulary, old.frequencies, strict=True))
        for token, count in zip(new.vocabulary, new.frequencies, strict=True):
            rows.setdefault(token, max(count * old.documents // new.documents, 1))
        keys = {"vocabulary": tuple(rows), "frequencies": tuple(rows.values())}
    elif isinstance(old, SelectSparse) and isinstance(new, SelectSparse):
        factors = dict(zip((*new.indices, *old.indices), new.factors + old.factors, strict=True))
        indices = tuple(sorted(factors.keys() - old.unpacked))
        keys = {"indices": indices, "factors": tuple(factors[index] for index in indices)}
    return type(old).model_validate(old.model_dump() | keys)
