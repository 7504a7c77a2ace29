"""Carries a trained model's preprocessing over to new data, so that its weights still apply."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterable, Mapping, Sequence
from fnmatch import fnmatchcase
from typing import Any

import numpy as np
import pyarrow as pa
from pydantic import ValidationError

from nodes.builtin.data.column_names import fold, match_name, match_names
from nodes.builtin.data.config import DataConfig, drop_columns_option
from nodes.builtin.data.dataset import PIXEL_SCALE
from nodes.builtin.data.pipeline.config import Step, first_step
from nodes.builtin.data.pipeline.defaults import MAX_CATEGORIES, MAX_TOKENS
from nodes.builtin.data.pipeline.fitted import FittedPipeline, FittedStep, advance, apply_operation
from nodes.builtin.data.pipeline.fitting import LEFT_OUT
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.operations.categories import OneHot
from nodes.builtin.data.pipeline.operations.interface import ColumnOperation
from nodes.builtin.data.pipeline.operations.lists import SelectSparse
from nodes.builtin.data.pipeline.operations.numbers import Impute, Scale
from nodes.builtin.data.pipeline.operations.text import TfIdf
from nodes.builtin.data.pipeline.scaling import Transform
from nodes.builtin.data.pipeline.values import ValueCounts
from nodes.builtin.data.pretrained import COLUMN_KEYS, SCALING_KEYS, Pretrained
from nodes.builtin.data.readers.tabular.source import TabularData
from nodes.builtin.data.tabular.model_inputs import load_pipeline
from nodes.builtin.data.tabular.selection import (
    find_inputs,
    find_labels,
    has_names,
    list_names,
    match_weights,
)
from nodes.errors import DataError
from paramserver.base import echo

Chain = tuple[Input, list[ColumnOperation]]
"""An input column, and the operations that derive from it."""


def inherit_columns(source: TabularData, config: DataConfig, base: Pretrained) -> DataConfig:
    """Check that new data has the columns of a model, and return ``config`` adapted to that data.

    The data need not have the columns that were dropped or split by. Label columns keep the model's
    order. A model with named inputs, such as an imported one, gets the columns of those names.
    If the data has the model's column of sample weights, they apply again unless the user drops it.

    Raises:
        DataError: A column that the model reads is absent, and the user has not dropped it. Or a
            query changed a column under its own name, and the new data has no query.
    """
    known = base.schema.tabular
    if known is None:
        if base.inputs and config.columns is None and has_names(source):
            columns = tuple(find_inputs(source.name, source.names, base.inputs))
            return config.model_copy(update={"columns": columns})
        return config
    if config.sql is None and (changed := [n for n in known.changed if n not in config.drop]):
        raise DataError(
            f"{source.name}: model.weights was trained on a query that changes {list_names(changed)}: "
            "set data.sql to that query, or to 'FROM data' if the data is its result"
        )
    present = {*source.names, *(n[:i] for n in source.names for i, c in enumerate(n) if c == ".")}
    absent = [name for name in known.columns if name not in present and name not in config.drop]
    if absent and not base.changed(config, "columns"):
        raise DataError(
            f"{source.name}: lacks columns that model.weights reads: {list_names(absent)}: add them, "
            f"or train without them: {drop_columns_option([*config.drop, *absent[:10]])}"
        )
    optional = {*known.names, *(base.keys["drop"] if base.keys else config.drop)}
    optional -= match_names(map(str, config.drop), present).keys()
    drop = tuple(name for name in config.drop if isinstance(name, int) or name not in optional)
    reordered = known.named and set(find_labels(source, config.label)) == set(known.labels)
    label = known.labels if reordered and len(known.labels) > 1 else config.label
    weights = config.sample_weight
    if weights is None and known.sample_weight is not None:
        found = match_weights(source, known)
        if found is None:
            echo(f"warning: {source.name}: has no sample weights, so all rows count equally")
        elif found not in map(str, drop) or not base.changed(config, "drop"):
            weights = found if source.named else int(found)
    keys: dict[str, object] = {"drop": drop, "label": label, "sample_weight": weights}
    for key in COLUMN_KEYS:  # the command line cannot unset an inherited key
        name = getattr(config, key)
        if (
            isinstance(name, str)
            and not match_name(name, present)
            and not base.changed(config, key)
        ):
            echo(
                f"warning: {source.name}: has no column {name!r}, so data.{key} of model.weights is "
                "ignored"
            )
            keys[key] = None
    return config.model_copy(update=keys)


def inherit_pipeline(
    base: Pretrained | None,
    config: DataConfig,
    sample: pa.Table,
    fit: Callable[[], FittedPipeline],
) -> tuple[FittedPipeline, list[str]]:
    """Return the pipeline for new rows, which keeps what a trained model's weights depend on.

    A column that the model reads keeps its type, its steps, their statistics and its position, whatever
    its new values are. Its vocabulary gains the new categories and tokens. A column that the model left
    out stays out. Only new columns, and those whose steps the user has changed, are fitted anew.

    Args:
        base: The model to fine-tune, or None to fit every column.
        config: The new `data` section.
        sample: The new training rows.
        fit: Fits a pipeline to all columns of ``sample``.

    Returns:
        The pipeline, and lines that tell the user what happened to which column.

    Raises:
        DataError: ``fit`` failed, or only one of the two pipelines is for a sparse model.
    """
    columns = sample.column_names
    if base is None or not (old := _chains(base, config, columns)):
        fresh = fit()
        return fresh, list(fresh.notes)
    known = base.schema.tabular
    sparse = base.schema.ids is not None
    reselected = base.changed(config, "columns", "drop", *SCALING_KEYS)
    seen = {*old, *(known.names if known and not reselected else ())}
    new: dict[str, Chain] = {}
    own: set[str] = set()
    edited = base.changed(config, "pipeline", *SCALING_KEYS)
    if edited or sparse != config.sparse or not seen.issuperset(columns):
        fresh = fit()
        new = _by_column(fresh)
        sparse = fresh.sparse
        before = base.keys["pipeline"] if base.keys and edited else []
        after = config.model_dump(mode="json")["pipeline"] if edited else []
        rescaled = base.changed(config, *SCALING_KEYS)
        for name in columns:
            derived = [name, *(s.output for c in (old, new) if name in c for s in c[name][1])]
            if rescaled or name not in seen or _steps(before, derived) != _steps(after, derived):
                own.add(name)
    inherited = set(columns) - own
    kept = [name for name in old if name in inherited]
    chains = {name: _extend(old[name], sample[name], config, sparse=sparse) for name in kept}
    chains |= {name: chain for name, chain in new.items() if name in own}
    names = [name for name in dict.fromkeys([*old, *columns]) if name in chains]
    steps = tuple(step for name in names for step in chains[name][1])
    try:
        pipeline = FittedPipeline(
            inputs=tuple(chains[name][0] for name in names),
            stages=(FittedStep.model_validate({"name": "fine-tuning", "operations": steps}),),
            sparse=sparse,
        )
    except ValidationError as error:
        problem = error.errors()[0]["msg"].removeprefix("Value error, ")
        raise DataError(f"model.weights: its preprocessing does not fit: {problem}") from None
    groups = {
        "columns preprocessed as in model.weights": kept,
        "columns preprocessed anew, since their steps differ from those of model.weights": [
            name for name in names if name in own and name in old
        ],
        "new columns": [name for name in names if name not in old],
        f"{LEFT_OUT} columns": [
            name for name in dict.fromkeys([*old, *columns]) if name not in chains
        ],
    }
    return pipeline, [f"{text}: {list_names(group)}" for text, group in groups.items() if group]


def _chains(base: Pretrained, config: DataConfig, columns: Sequence[str]) -> dict[str, Chain]:
    """Return a model's preprocessing by column. A model of arrays reads ``columns`` by position."""
    if base.schema.tabular is not None:
        return _by_column(load_pipeline(base.schema.tabular))
    transform = base.transform(config, (len(columns),))
    if transform is None or transform == Transform():
        return {}
    means = transform.mean
    factors = transform.factor
    if means is None or factors is None:
        scale = transform.scale / (PIXEL_SCALE if config.rescale_pixels else 1)
        means = np.zeros(len(columns))
        factors = np.full(len(columns), scale)
    return {
        name: (
            Input(name=name, kind="number"),
            [
                Impute(column=name, output=name, value=mean, indicator=False),
                Scale(type="standardize", column=name, output=name, center=mean, factor=factor),
            ],
        )
        for name, mean, factor in zip(columns, means.tolist(), factors.tolist(), strict=True)
    }


def _steps(steps: Iterable[Mapping[str, Any]], names: Sequence[str]) -> list[dict[str, Any]]:
    """Return the steps of `data.pipeline`, as JSON, that may apply to one of the columns ``names``."""
    applicable = []
    for step in steps:
        patterns = step.get("columns") or ["*"]
        if any(
            fold(name) == fold(one) or fnmatchcase(name, one) for one in patterns for name in names
        ):
            applicable.append({**step, "columns": None})
    return applicable


def _by_column(pipeline: FittedPipeline) -> dict[str, Chain]:
    """Return each input column with the operations that derive from it."""
    chains: dict[str, Chain] = {s.name: (s, []) for s in pipeline.inputs}
    schema = dict(pipeline.schemas[0])
    for stage in pipeline.stages:
        for operation in stage.operations:
            chains[schema[operation.column].source][1].append(operation)
            advance(schema, operation)
    return chains


def _extend(chain: Chain, column: pa.ChunkedArray, config: DataConfig, *, sparse: bool) -> Chain:
    """Add the new categories, tokens and indices of a column to the vocabularies of its operations."""
    source, operations = chain
    if not any(isinstance(operation, OneHot | TfIdf | SelectSparse) for operation in operations):
        return chain
    report = ValueCounts(strict=False)
    extended = []
    with contextlib.suppress(DataError), np.errstate(all="ignore"):  # encoding reports the error
        values = {source.name: source.read(column, report)}
        for old in operations:
            extended += _additions(old, values[old.column], operations, config, sparse=sparse)
            apply_operation(old, values, report)
        complete = source.complete and "missing" not in report.counts
        return source.model_copy(update={"complete": complete}), extended
    return chain


def _additions(
    old: ColumnOperation,
    value: Any,
    chain: Sequence[ColumnOperation],
    config: DataConfig,
    *,
    sparse: bool,
) -> list[ColumnOperation]:
    """Return the operations that replace ``old``, with the new categories or tokens of ``value``."""
    if not isinstance(old, OneHot | TfIdf | SelectSparse):
        return [old]
    step = first_step(old.column, [one for one in config.pipeline if one.type == old.type])
    size = MAX_CATEGORIES if isinstance(old, OneHot) else MAX_TOKENS
    default = Step(old.type, min_count=2, max_features=size)
    keys: dict[str, object] = {}
    if isinstance(old, SelectSparse):
        more = old.fit(step or Step(old.type), value, old.column, old.output)
        factors = dict(zip((*more.indices, *old.indices), more.factors + old.factors, strict=True))
        indices = tuple(sorted(factors.keys() - old.unpacked))
        keys = {"indices": indices, "factors": tuple(factors[index] for index in indices)}
    elif isinstance(old, TfIdf):
        # A row is scaled to unit length, so a larger vocabulary would shrink the old tokens' values.
        # New tokens therefore get an operation of their own, before the one that may consume them.
        parts = [one for one in chain if isinstance(one, TfIdf) and one.column == old.column]
        if old is parts[-1]:
            new = old.fit(step or default, value, old.column, f"{old.output}:{len(parts) + 1}")
            known = {token for part in parts for token in part.vocabulary}
            rows = {
                t: n for t, n in zip(new.vocabulary, new.frequencies, strict=True) if t not in known
            }
            keys = {"vocabulary": tuple(rows), "frequencies": tuple(rows.values())}
            return [TfIdf.model_validate(new.model_dump() | keys), old] if rows else [old]
    # The warm start copies the weights of `other` to a new category, but cannot do so for a row. The
    # default steps also pass a number on as it is, so its new values need no features.
    elif not (sparse and old.other) and (step or not isinstance(value, np.ndarray)):
        added = old.fit(step or default, value, old.column, old.output)
        categories = tuple(dict.fromkeys((*old.categories, *added.categories)))
        keys = {"categories": categories, "missing": old.missing or added.missing}
    return [type(old).model_validate(old.model_dump() | keys)]
