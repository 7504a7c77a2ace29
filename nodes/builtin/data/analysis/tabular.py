"""Analyzes tabular data of any size. Distributions come from a sample, and counts from all rows."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping, Sequence

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from nodes.builtin.data.analysis.leaks import Leak, find_leaks
from nodes.builtin.data.analysis.report import BINS, Analysis, ColumnSummary
from nodes.builtin.data.config import DataConfig, drop_columns_option
from nodes.builtin.data.pipeline.fitted import FittedPipeline
from nodes.builtin.data.pipeline.fitting import fit_pipeline, text_columns
from nodes.builtin.data.pipeline.inference import InferredType, infer_column, infer_formats
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.values import Ragged, Strings, Tokens, Value, ValueCounts
from nodes.builtin.data.readers.tabular.cells import is_missing_token
from nodes.builtin.data.readers.tabular.parsing import ParsedRows
from nodes.builtin.data.readers.tabular.parts import ReadOptions
from nodes.builtin.data.tabular.image_paths import ImagePaths
from nodes.builtin.data.tabular.labels import count_labels, only_numbers
from nodes.builtin.data.tabular.opening import open_split
from nodes.builtin.data.tabular.selection import choose_features, find_labels, with_step_columns
from nodes.builtin.data.tabular.training import verbatim_columns
from nodes.errors import DataError
from nodes.run import ProgressMeter
from paramserver.base import Doubles, pluralize
from paramserver.files import Cache

SAMPLE_ROWS = 50_000
TOP_VALUES = 5
MOSTLY_MISSING = 0.5


def analyze_tabular(config: DataConfig, *, choose_sparse: bool = False) -> Analysis:
    """Analyze `data.path`. Invalid values are counted instead of rejected.

    Args:
        config: A recipe's `data` section.
        choose_sparse: True to ignore `data.sparse`, and decide from the data whether the model is
            sparse. Training does the same if the recipe has no model.

    Raises:
        DataError: The data cannot be parsed, or lacks a column that ``config`` names.
        NotReady: The disk is full.
    """
    assert config.path is not None
    with (
        Cache.default().scratch() as scratch,
        ProgressMeter(f"reading {config.path}") as progress,
    ):
        options = ReadOptions(config, scratch=scratch, progress=progress.update)
        source = open_split(config, config.path, options)
        config = with_step_columns(source, config)
        label, *others = labels = find_labels(source, config.label)
        classes = config.task == "classification" and not others
        features = choose_features(source, labels, config)
        text = [*text_columns(config.pipeline, features), *([label] if classes else [])]
        with source.parse(text=text, any_type=True) as data:
            sample = data.sample(SAMPLE_ROWS)
            analysis = Analysis(
                data.name, data.rows, len(sample), config.task, [*labels] if others else label
            )
            sparse = None if choose_sparse else config.sparse
            verbatim = set(verbatim_columns(config, features))
            declared = data.categorical.intersection(features)
            formats = infer_formats(sample, verbatim, data.batches(), declared)
            inputs = _describe_training(analysis, config, sample, features, formats, sparse)
            values = {
                n: one.read(sample[n], ValueCounts(strict=False)) for n, one in inputs.items()
            }
            for column in analysis.columns:
                if column.name in values:
                    _describe_sample(column, values[column.name])
            _count(analysis, data, inputs)
            if classes:
                _set_classes(analysis, count_labels(data, label))
    for column in analysis.columns:
        analysis.warnings += _column_warnings(column, analysis.rows)
    analysis.leaks = [leak for name in labels for leak in _find_leaks(analysis, values, name)]
    analysis.warnings[:0] = [_describe_leak(leak, source.named) for leak in analysis.leaks]
    return analysis


def _describe_training(
    analysis: Analysis,
    config: DataConfig,
    sample: pa.Table,
    features: Sequence[str],
    formats: Mapping[str, InferredType],
    sparse: bool | None,
) -> dict[str, Input]:
    """Add a summary of each column to ``analysis``, with the steps that training would apply to it.

    The function returns, for each column of a supported type, the `Input` that parses its values.
    """
    pipeline: FittedPipeline | None = None
    try:
        selected = sample.select(features)
        paths = ImagePaths(config.path)
        selected = paths.resolve(selected, paths.find_columns(selected, config.pipeline))
        pipeline = fit_pipeline(
            config.pipeline,
            selected,
            rows=analysis.rows,
            scaling=config.scaling,
            formats=formats,
            sparse=sparse,
        )
        analysis.shape = (pipeline.width,)
        analysis.sparse = pipeline.sparse
        analysis.warnings += pipeline.notes
    except DataError as error:
        analysis.warnings.append(f"training would fail: {error}")
    used = {source.name: source for source in pipeline.inputs} if pipeline else {}
    inputs = {}
    columns = {}
    for name in sample.column_names:
        use = "feature"
        if name in used:
            is_id = used[name].kind == "id"  # summarized by its values, not by their hashes
            inputs[name] = used[name].model_copy(update={"kind": "category"} if is_id else {})
        elif name == analysis.label and config.task == "classification":
            inputs[name] = Input(name=name, kind="category")
            use = "label"
        else:
            inferred = infer_column(name, sample[name], formats.get(name))
            use = (inferred.unusable if name in features else None) or "dropped"
            use = "label" if name in np.atleast_1d(analysis.label or []) else use
            if inferred.unusable == "unsupported":
                columns[name] = ColumnSummary(name, str(sample[name].type).partition("<")[0], use)
                continue
            inputs[name] = inferred.input
        columns[name] = ColumnSummary(name, inputs[name].kind, use)
    if pipeline:
        for made in pipeline.schemas[-1].values():
            column = columns[made.source]
            column.features += made.width
            steps = (vars(step)["type"] for step in made.steps)
            column.steps = list(dict.fromkeys((*column.steps, *steps)))
    analysis.columns = list(columns.values())
    nested = [n for n in features if n not in inputs and pa.types.is_nested(sample[n].type)]
    if nested:
        analysis.warnings.append(f"training would fail without {drop_columns_option(nested)}")
    return inputs


def _describe_sample(column: ColumnSummary, value: Value) -> None:
    """Fill in a column's distribution from its sampled values."""
    if isinstance(value, Strings):
        strings = value.distinct()
        counts = np.bincount(strings.codes[~strings.missing])
        column.distinct = int(np.count_nonzero(counts))
        if column.type == "text":
            lengths = pc.utf8_length(strings.decode()).drop_null().to_numpy()
            column.describe_numbers(lengths.astype(np.float64))
            return
        frequent = np.argsort(-counts, kind="stable")[: min(BINS, column.distinct)]
        column.histogram = counts[frequent].tolist()
        names = strings.dictionary.take(frequent[:TOP_VALUES]).to_pylist()
        shares = (counts[frequent] / len(strings.codes)).tolist()
        column.top = dict(zip(names, shares, strict=False))
    elif isinstance(value, Tokens | Ragged):
        column.describe_numbers(np.bincount(value.rows, minlength=value.row_count).astype(float))
    elif isinstance(value, np.ndarray):
        column.distinct = len(np.unique(value[~np.isnan(value)]))
        column.describe_numbers(value.astype(np.float64))


def _count(analysis: Analysis, data: ParsedRows, inputs: Mapping[str, Input]) -> None:
    """Read all rows to count the missing and invalid values of each column in ``analysis``.

    The mean, minimum and maximum, which were estimated from a sample, become exact too.
    """
    totals: dict[str, float] = dict.fromkeys(inputs, 0.0)
    absent: Counter[str] = Counter()
    report = ValueCounts(strict=False)
    numeric = [column for column in analysis.columns if column.type in ("number", "date")]
    names = {column.name for column in numeric}
    for batch in data.batches():
        for name in batch.schema.names:
            absent[name] += batch[name].null_count if name not in names else 0
        for column in numeric:
            values = inputs[column.name].read(batch[column.name], report)
            assert isinstance(values, np.ndarray)
            known = values[~np.isnan(values)]
            absent[column.name] += len(values) - len(known)
            totals[column.name] += float(known.sum())
            if column.quantiles is not None:
                column.quantiles["min"] = float(known.min(initial=column.quantiles["min"]))
                column.quantiles["max"] = float(known.max(initial=column.quantiles["max"]))
    for column in analysis.columns:
        name = column.name
        column.invalid = report.counts.get("invalid", {}).get(name, 0)
        column.missing = absent[name] - column.invalid
        if name in names and column.mean is not None:
            column.mean = totals[name] / (data.rows - absent[name])


def _set_classes(analysis: Analysis, counts: Counter[str]) -> None:
    """Store the number of rows of each label in ``analysis``.

    If all other labels are numbers, a label such as "NA" is counted as missing, as it is in training.
    """
    tokens = [text for text in counts if is_missing_token(text)] if only_numbers(counts) else []
    (column,) = (column for column in analysis.columns if column.use == "label")
    column.missing += sum(counts.pop(text) for text in tokens)
    analysis.set_classes(counts)


def _column_warnings(column: ColumnSummary, rows: int) -> list[str]:
    lines = []
    name = f"column {column.name!r}"
    if column.use in ("feature", "label") and column.invalid:
        lines.append(f"{name} is not a {column.type} in {pluralize(column.invalid, 'row')}")
    if column.use == "label" and column.missing:
        lines.append(f"the label is missing in {pluralize(column.missing, 'row')}")
    elif column.use == "feature" and column.missing > MOSTLY_MISSING * rows:
        lines.append(f"{name} is missing in {math.floor(100 * column.missing / rows)}% of the rows")
    return lines


def _find_leaks(analysis: Analysis, values: Mapping[str, Value], label: str) -> list[Leak]:
    """Return the feature columns from which the label can be computed directly (label leakage)."""
    target = _as_numbers(values.get(label))
    classes = analysis.task == "classification"
    if target is None:
        return []
    labeled = ~np.isnan(target)
    numbers: dict[str, Doubles] = {}
    categories: dict[str, Doubles] = {}
    for column in analysis.columns:
        if column.use == "feature" and (found := _as_numbers(values[column.name])) is not None:
            group = numbers if column.type in ("number", "date") else categories
            group[column.name] = found[labeled]
    return find_leaks(numbers, categories, target[labeled], classes=classes)


def _as_numbers(value: Value | None) -> Doubles | None:
    """Convert a column to floats, with NaN for missing values; return None if it cannot be.

    Each distinct string becomes a distinct integer. Lists cannot be converted.
    """
    if isinstance(value, Strings):
        return np.where(value.missing, np.nan, value.distinct().codes)
    return value.astype(np.float64) if isinstance(value, np.ndarray) else None


def _describe_leak(leak: Leak, named: bool) -> str:
    cause = leak.formula or f"column {leak.columns[0]!r}"
    option = drop_columns_option(name if named else int(name) for name in leak.columns)
    return (
        f"likely leak: the label follows from {cause} ({leak.score:.1%} explained). If that is "
        f"unknown when predicting, train with {option}"
    )
