"""Selects the feature columns and the label column of tabular data."""

from __future__ import annotations

import difflib
import math
import re
from collections.abc import Mapping, Sequence

from nodes.builtin.data.column_names import fold, match_name, match_names
from nodes.builtin.data.config import DataConfig, LabelColumns
from nodes.builtin.data.readers.tabular.parsing import ParsedRows
from nodes.builtin.data.readers.tabular.source import TabularData
from nodes.builtin.data.schema import WEIGHTS_COLUMN, TabularSchema
from nodes.errors import DataError
from paramserver.base import echo, join_first, pluralize


def find_column(data: TabularData, column: str | int, key: str) -> str:
    """Resolve a column name or index to the column's name.

    Args:
        data: The rows and their column names.
        column: A name or index. A numeric name, such as a year, takes precedence over an index. A
            name may differ in case, if only one column then matches.
        key: The configuration key that selected the column, for error messages.

    Raises:
        DataError: There is no such column.
    """
    if data.named and (found := match_name(str(column), data.names)) is not None:
        return found
    if isinstance(column, int):
        names = [name for name in data.names if name != WEIGHTS_COLUMN]
        if not -len(names) <= column < len(names):
            raise DataError(
                f"{data.name}: column index {column} in {key} is out of range: the file has "
                f"{pluralize(len(names), 'column')}"
            )
        return names[column]
    if not data.named:
        raise DataError(
            f"{data.name}: {key} refers to column {column!r}, but the file has no header: use a "
            "zero-based column index"
        )
    if alike := [name for name in data.names if fold(name) == fold(column)]:
        raise DataError(
            f"{data.name}: {column!r} in {key} may be {list_names(alike)}: name one exactly"
        )
    close = difflib.get_close_matches(column, data.names, n=1)
    hint = f" (did you mean {close[0]!r}?)" if close else f": it has {list_names(data.names)}"
    if key.endswith("label") and {*map(str.strip, column.split(","))} <= set(data.names):
        hint = ": for several labels, repeat --label or give a list"
    raise DataError(f"{data.name}: no column named {column!r}{hint}")


def find_labels(data: TabularData, label: LabelColumns, key: str = "data.label") -> tuple[str, ...]:
    """Resolve one or several label columns to their names; see `find_column`.

    Raises:
        DataError: A column does not exist, or is given twice.
    """
    given = label if isinstance(label, tuple) else (label,)
    names = tuple(find_column(data, column, key) for column in given)
    if len(set(names)) < len(names):
        raise DataError(
            f"{data.name}: {key} has {describe_column(data, max(names, key=names.count))} twice"
        )
    return names


def _find_columns(data: TabularData, columns: Sequence[str | int], key: str) -> list[str]:
    """Return the names of the columns that the user selected by name or by index.

    The name of a nested object, such as "user", selects all of its fields, such as "user.age".
    """
    found = []
    present = set(data.names)
    for column in columns:
        is_object = isinstance(column, str) and column not in present
        fields = _fields_of(str(column), data.names) if is_object else []
        found += fields or [find_column(data, column, key)]
    return found


def _fields_of(column: str, names: Sequence[str]) -> list[str]:
    """Return the columns that are fields of the nested object ``column``."""
    objects = {name[:end] for name in names for end, letter in enumerate(name) if letter == "."}
    found = match_name(column, objects)
    return [name for name in names if name.startswith(f"{found}.")] if found is not None else []


def with_step_columns(data: TabularData, config: DataConfig) -> DataConfig:
    """Return ``config`` with the columns in `data.pipeline` spelled as in the data."""
    names = {*data.names, *(step.output for step in config.pipeline if step.output)}
    steps = [
        step.model_copy(update={"columns": tuple(match_name(n, names) or n for n in step.columns)})
        if step.columns
        else step
        for step in config.pipeline
    ]
    return config.model_copy(update={"pipeline": tuple(steps)})


def find_split_column(data: TabularData, labels: Sequence[str], config: DataConfig) -> str | None:
    """Return the column that `data.split_by_time` or `data.split_by_group` names, if either is set.

    Raises:
        DataError: There is no such column, or it is the label.
    """
    for key in ("split_by_time", "split_by_group"):
        column = getattr(config, key)
        if column is not None:
            name = find_column(data, column, f"data.{key}")
            if name in labels:
                raise DataError(f"{data.name}: data.{key} is the label column {name!r}")
            return name
    return None


def find_weights(data: TabularData, labels: Sequence[str], config: DataConfig) -> str | None:
    """Return the column that `data.sample_weight` names, if it is set.

    Raises:
        DataError: There is no such column, or it is a label.
    """
    if config.sample_weight is None:
        return None
    name = find_column(data, config.sample_weight, "data.sample_weight")
    if name in labels:
        raise DataError(
            f"{data.name}: data.sample_weight is the label column {name!r}: set --label"
        )
    return name


def match_weights(data: TabularData, known: TabularSchema) -> str | None:
    """Return the column of new data that holds the sample weights, as in training, or None."""
    name = known.sample_weight
    if name is None or (known.named and has_names(data)):
        return None if name is None else match_name(name, data.names)
    return data.names[known.names.index(name)] if len(data.names) == len(known.names) else None


def choose_features(
    data: TabularData, labels: Sequence[str], config: DataConfig, inherited: Sequence[str] = ()
) -> list[str]:
    """Return the feature columns: `data.columns` (by default all), minus `data.drop` and the labels.

    Sample weights are never a feature.
    The column of `data.split_by_group` is left out too, because what a model learns about one group
    does not apply to the held-out groups. It stays if the user names it, or if it is among
    ``inherited``, the columns of a model to fine-tune.

    Raises:
        DataError: A configured column does not exist, the label is dropped, or no feature remains.
    """
    names = list(data.names)
    if config.columns is not None:
        names = _find_columns(data, config.columns, "data.columns")
    dropped = set(_find_columns(data, config.drop, "data.drop"))
    for label in labels:
        if label in dropped and not any(label.startswith(f"{column}.") for column in config.drop):
            raise DataError(f"{data.name}: data.drop includes the label column {label!r}")
    dropped.update(labels, filter(None, [find_weights(data, labels, config)]))
    if config.split_by_group is not None and config.columns is None:
        named = {*inherited, *(name for step in config.pipeline for name in step.columns or ())}
        dropped |= {find_column(data, config.split_by_group, "data.split_by_group")} - named
    chosen = [name for name in dict.fromkeys(names) if name not in dropped]
    if not chosen:
        raise DataError(
            f"{data.name}: found only one column: check data.delimiter"
            if len(data.names) == 1
            else f"{data.name}: no feature columns remain: check data.columns and data.drop"
        )
    return chosen


def match_columns(
    data: TabularData, known: TabularSchema, label: LabelColumns | None = None
) -> tuple[list[str], tuple[str, ...]]:
    """Find a model's input columns and the label columns in tabular data.

    Columns are matched by name, and the columns that the model does not know are listed for the user.
    If the model or the data has no column names, they are matched by their position in the training
    data.

    Args:
        data: The rows and their column names.
        known: The schema of the data that the model was trained on.
        label: The label columns, if they are not where they were in training.

    Returns:
        The data's name for each of ``known.columns``, and its label columns, if it has them all.

    Raises:
        DataError: A column is missing, or a file without a header has the wrong number of columns.
    """
    expected = list(known.columns)
    if not (data.named and known.named):
        return _match_positions(data, known, label)
    matched = match_names([*expected, *known.names], data.names)
    if missing := [name for name in expected if name not in matched]:
        if not has_names(data):
            return _match_positions(data, known, label)
        advice = (
            "; the model was trained on the result of a query, which is never run implicitly: "
            "derive the columns with --sql"
        )
        advice = _suggest_renaming(missing, data.names) or (advice if known.from_query else "")
        raise DataError(
            f"{data.name}: missing columns that the model was trained on: {list_names(missing)} "
            f"(found {list_names(data.names)}){advice}"
        )
    found = tuple(matched.get(name, name) for name in known.labels)
    found = found if label is None else find_labels(data, label, "--label")
    familiar = {*matched.values(), *found}
    if others := [name for name in data.names if name not in familiar]:
        echo(f"{data.name}: ignoring columns not used in training: {list_names(others)}")
    names = [matched[name] for name in expected]
    return names, found if set(data.names).difference(names).issuperset(found) else ()


def order_labels(
    data: TabularData, labels: Sequence[str], outputs: Sequence[str]
) -> tuple[str, ...]:
    """Put each label column that is named like one of a model's ``outputs`` in that output's place.

    The other columns fill the remaining places in their order.
    """
    if not data.named or len(labels) != len(outputs):
        return tuple(labels)
    matched = match_names(outputs, labels)
    others = iter([name for name in labels if name not in matched.values()])
    return tuple(matched.get(name) or next(others) for name in outputs)


def has_names(data: TabularData) -> bool:
    """Return False if the columns are only numbered, as pandas numbers them by default."""
    return list(data.names) != [str(number) for number in range(len(data.names))]


def find_inputs(
    location: str, names: Sequence[str], inputs: Mapping[str, Sequence[int]]
) -> dict[str, int]:
    """Find the columns of a model's named inputs, such as those of a Keras model.

    An input `user` is the column `user`, which has lists if the input has several values, or else one
    column per value, such as `user_0` and `user_1`.

    Args:
        location: The data's name in messages to the user.
        names: Its columns.
        inputs: The shape of each input.

    Returns:
        The number of values in each column, in the order of the model's features.

    Raises:
        DataError: The columns of an input are missing.
    """
    widths = {}
    matched = match_names(inputs, names)
    for name, shape in inputs.items():
        size = math.prod(shape)
        pattern = re.compile(rf"{re.escape(name)}(?:[\W_]?(\d+)]?|[\W_].*)")
        parts = {
            n: int(m[1] or 0) for n in names if n not in inputs and (m := pattern.fullmatch(n))
        }
        if name in matched and (name in names or len(parts) != size):
            widths[matched[name]] = size
        elif len(parts) == size and widths.keys().isdisjoint(parts):
            widths |= dict.fromkeys(sorted(parts, key=parts.__getitem__), 1)
        else:
            several = f" with lists, or {size} columns such as '{name}_0'" if size > 1 else ""
            raise DataError(
                f"{location}: the model's inputs are {list_names(list(inputs))}, but it has "
                f"{list_names(names)}: it needs a column {name!r}{several}"
            )
    return widths


def _suggest_renaming(missing: Sequence[str], names: Sequence[str]) -> str:
    """Suggest renaming the columns that differ from ``missing`` ones only in punctuation.

    The result is a suffix for an error message, or "" unless every missing column has such a match.
    """

    def letters(name: str) -> str:
        return "".join(filter(str.isalnum, name.casefold()))

    similar = {letters(name): name for name in names}
    pairs = [f"{similar[letters(n)]!r} to {n!r}" for n in missing if letters(n) in similar]
    return f": rename {join_first(pairs, 3)}" if len(pairs) == len(missing) else ""


def _match_positions(
    data: TabularData, known: TabularSchema, label: LabelColumns | None
) -> tuple[list[str], tuple[str, ...]]:
    expected = list(known.columns)
    layout = known.layout
    weights = match_weights(data, known)
    # Unless the user names the label, a further column could be either the label or the weights.
    extra = len(known.labels)
    if weights or (known.sample_weight and label is None):
        extra += 1
    if len(data.names) == len(expected) < len(layout):
        layout = expected
    if len(data.names) not in (len(layout), len(layout) + extra):
        note = " (including those left out in training)" if len(layout) > len(expected) else ""
        listed = f": {list_names(layout)}" if known.named else ""
        optional = "an optional label column"
        if len(known.labels) > 1:
            optional = f"{len(known.labels)} optional label columns"
        if extra > len(known.labels):
            optional += " with the weights"
        raise DataError(
            f"{data.name}: has {pluralize(len(data.names), 'column')}, but the model expects "
            f"{len(layout)}{note}, plus {optional}{listed}"
        )
    found: tuple[str, ...] = ()
    if len(data.names) > len(layout):
        if label is not None:
            found = find_labels(data, label)
        else:
            found = tuple(data.names[known.names.index(name)] for name in known.labels)
        if len(found) != len(known.labels):
            raise DataError(
                f"{data.name}: the model has {pluralize(len(known.labels), 'label column')}"
            )
    rest = (name for name in data.names if name not in (*found, weights))
    by_name = dict(zip(layout, rest, strict=True))
    matched = [by_name[name] for name in expected]
    if known.named:
        echo(f"{data.name}: no column names; assuming the training order ({list_names(layout)})")
    elif len(matched) < len(layout):
        used = join_first(matched)
        echo(f"{data.name}: using columns {used} of {len(data.names)}, as in training")
    elif data.named and found:  # the extra column may instead be an ID in front
        echo(
            f"{data.name}: the model has no column names; taking {list_names(matched)} as its "
            f"features and {list_names(found)} as the label"
        )
    return matched, found


def describe_column(data: TabularData | ParsedRows, name: str) -> str:
    """Return "column 'name'", or "column N" for a file without a header."""
    return f"column {name!r}" if data.named else f"column {name}"


def list_names(names: Sequence[str]) -> str:
    """Format column names for a message, abbreviating a long list."""
    return join_first([repr(name) for name in names])
