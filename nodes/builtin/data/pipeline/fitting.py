"""Fits the steps of `data.pipeline`, and then the default steps, to training rows."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace
from fnmatch import fnmatchcase
from typing import get_args

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pydantic import ValidationError

from nodes.builtin.data.config import Standardize
from nodes.builtin.data.pipeline import inference, sparse_choice, unix_times
from nodes.builtin.data.pipeline.config import Step, StepConfig, StepType, first_step
from nodes.builtin.data.pipeline.defaults import Defaults
from nodes.builtin.data.pipeline.fitted import (
    ID_KINDS,
    AnyOperation,
    Column,
    FittedPipeline,
    FittedStep,
    advance,
    apply_operation,
)
from nodes.builtin.data.pipeline.inputs import (
    Input,
    count_missing,
    find_zones,
    is_moment,
    is_string,
    read_strings,
)
from nodes.builtin.data.pipeline.operations import (
    categories,
    images,
    lists,
    numbers,
    text,
)
from nodes.builtin.data.pipeline.operations.interface import ColumnOperation
from nodes.builtin.data.pipeline.values import (
    FEATURE_KINDS,
    Ints,
    Kind,
    Strings,
    Value,
    ValueCounts,
)
from nodes.builtin.data.readers.tabular.cells import ANY_ZONE, UNIX
from nodes.errors import DataError
from paramserver.base import Floats, did_you_mean, join_first

ID_SAMPLE_ROWS = 1000
"""The number of rows from which a sparse model's default steps for a column of strings are chosen."""
LEFT_OUT = "left out"
"""The start of the note that names the columns of which a model sees nothing, which is a warning."""
MAX_REPEATED_ROWS = 200_000
"""The largest sum of integer sample weights that `_count_repeats` uses as exact repeat counts."""

FITTERS: dict[StepType, type[ColumnOperation]] = {
    step: operation
    for operation in get_args(get_args(AnyOperation)[0])
    for step in get_args(operation.model_fields["type"].annotation)
}
"""The operation of each step type. `cast` has none: it changes how a column is read."""
_ALSO_SELECTED: dict[StepType, tuple[Kind, ...]] = {"tfidf": ("text",), "ids": ("tokens", "sparse")}


def text_columns(steps: Sequence[StepConfig], names: Sequence[str]) -> list[str]:
    """Return the columns among ``names`` that the file reader must not convert to numbers.

    These are the columns that a step casts to a type, or inserts into the path of an image file.
    """
    verbatim = [step for step in steps if step.type == "cast" or step.path != "{}"]
    return [name for name in names if first_step(name, verbatim) is not None]


def id_columns(steps: Sequence[StepConfig], names: Sequence[str]) -> set[str]:
    """Return the columns among ``names`` whose first step makes ids, so that any cell is valid."""
    first_steps = {name: first_step(name, steps) for name in names}
    return {name for name, step in first_steps.items() if step is not None and step.type == "ids"}


def fit_pipeline(
    steps: Sequence[StepConfig],
    sample: pa.Table,
    *,
    rows: int | None = None,
    scaling: Standardize = True,
    formats: Mapping[str, inference.InferredType] | None = None,
    sparse: bool | None = False,
    weights: Floats | None = None,
) -> FittedPipeline:
    """Fit a pipeline. The same arguments always give the same result.

    Invalid cells count as missing here; `FittedPipeline.transform` rejects them.

    Args:
        steps: The explicit steps. Whatever they leave unencoded gets the default steps.
        sample: Training rows, or a uniform sample of them, without the label.
        rows: The number of training rows, if ``sample`` has fewer. The default steps make fewer
            features for a dataset with many rows.
        scaling: `data.standardize`, for numbers that no step scales.
        formats: The result of `infer_formats` for all rows. By default the formats are inferred from
            ``sample``.
        sparse: True to make ids for a sparse model. An `ids` step implies True. If None, the choice is
            made from the data.
        weights: The positive sample weights of ``sample``. The steps for numbers and dates are fitted
            to rows that are repeated accordingly. Types and vocabularies count each row once.

    Raises:
        DataError: A step matches no column, or a column of the wrong type, or no usable column remains.
    """
    fitter = _Fitter(sample, formats or {}, None if weights is None else _count_repeats(weights))
    stages = []
    with np.errstate(all="ignore"):
        for index, step in enumerate(steps):
            try:
                for name in fitter.select(step):
                    fitter.add(step, name)
            except DataError as error:
                raise DataError(f"data.pipeline[{index}] ({step.type}): {error}") from None
            stages.append((f"{index} {step.type}", fitter.take_operations()))
        rows = max(rows or len(sample), 1)
        if any(column.kind == "ids" for column in fitter.schema.values()):
            sparse = True
        elif sparse is None:
            sparse = fitter.needs_sparse(rows)
        fitter.add_defaults(rows, scaling, sparse=sparse)
    stages.append(("defaults", fitter.take_operations()))
    if not any(column.width or column.kind == "ids" for column in fitter.schema.values()):
        reasons = f": {join_first(fitter.left_out, 5)}" if fitter.left_out else ""
        raise DataError(f"no usable feature column remains{reasons}")
    if sparse and not any(column.kind in ID_KINDS for column in fitter.schema.values()):
        raise DataError(
            "a sparse model needs categories, text or sparse rows, but the columns are numbers: if "
            'some are ids, add { type = "ids", columns = [...] } to data.pipeline'
        )
    try:
        return FittedPipeline(
            inputs=tuple(
                fitter.inputs[name] for name in sample.column_names if name in fitter.inputs
            ),
            stages=tuple(
                FittedStep.model_validate({"name": n, "operations": o}) for n, o in stages
            ),
            notes=tuple(fitter.notes),
            sparse=sparse,
        )
    except ValidationError as error:
        raise DataError(f"data.pipeline: {error.errors()[0]['msg']}") from None


def _count_repeats(weights: Floats) -> Ints:
    """Return how often to repeat each row so that the statistics of the rows are weighted.

    Small whole numbers are exact. Other weights are rounded up to multiples of their mean, which at
    most doubles the number of rows, and loses none.
    """
    total = weights.sum(dtype=np.float64)
    exact = total <= min(MAX_REPEATED_ROWS, 10 * len(weights)) and not (weights % 1).any()
    return np.ceil(weights if exact else weights / (total / len(weights))).astype(np.int64)


class _Fitter:
    """Fits one step at a time, and keeps the sample's columns as the steps so far have left them.

    A source column becomes an input when a step first reads it, so that the step can decide its type
    and prediction needs no column that training left out.
    """

    def __init__(
        self, sample: pa.Table, formats: Mapping[str, inference.InferredType], repeats: Ints | None
    ) -> None:
        self._rows = len(sample)
        self._repeats = repeats
        self._sample = {
            name: inference.with_numbers(sample[name], formats.get(name))
            for name in sample.column_names
        }
        self._unread = {
            name: inference.infer_column(name, array, formats.get(name))
            for name, array in self._sample.items()
        }
        self._values: dict[str, Value] = {}
        self._operations: list[ColumnOperation] = []
        self.notes: list[str] = []
        self.inputs: dict[str, Input] = {}
        self.schema: dict[str, Column] = {}
        self.left_out: list[str] = []

    def take_operations(self) -> tuple[ColumnOperation, ...]:
        """Return the operations added since the last call."""
        operations = self._operations
        self._operations = []
        return tuple(operations)

    def select(self, step: StepConfig) -> list[str]:
        """Return the columns that a step reads."""
        if step.columns is None:
            kinds = {name: column.kind for name, column in self.schema.items()}
            kinds |= {name: t.input.kind for name, t in self._unread.items() if not t.unusable}
            wanted = {FITTERS[step.type].accepts[0], *_ALSO_SELECTED.get(step.type, ())}
            if selected := [name for name, kind in kinds.items() if kind in wanted]:
                return selected
            raise DataError(f"no column has the type {min(wanted)}: name some in `columns`")
        names = [*self._unread, *self.schema]
        selected = []
        for pattern in step.columns:
            found = [pattern] if pattern in names else [n for n in names if fnmatchcase(n, pattern)]
            if not found:
                listed = f" (the feature columns here are {join_first(list(map(repr, names)))})"
                raise DataError(f"no column {pattern!r}{did_you_mean(pattern, names) or listed}")
            selected += found
        return list(dict.fromkeys(selected))

    def add(self, step: StepConfig, name: str) -> None:
        """Fit the pipeline step ``step`` to the sample's column ``name``, and transform the column."""
        if step.type == "cast":
            if name not in self._unread:
                raise DataError(f"an earlier step reads column {name!r}: cast it first")
            self._read(self._cast(name, step))
            return
        fitter = FITTERS[step.type]
        if name in self._unread:
            if step.type == "drop":
                del self._unread[name]
                return
            self._read_for(name, step)
        kind = self.schema[name].kind
        source = self.schema[name].source
        output = (step.output or "{}").replace("{}", name)
        if (step.type, kind) in (("tfidf", "text"), ("tfidf", "category"), ("ids", "text")):
            self.add(Step("tokenize", name, output=output), name)
            name = output
            kind = "tokens"
        while kind == "image" and (needed := images.prerequisite(step, self._values[name])):
            self.add(needed.model_copy(update={"output": output}), name)
            name = output
        if kind not in fitter.accepts:
            raise DataError(f"column {name!r} has the type {kind}, not {fitter.accepts[0]}")
        operation = fitter.fit(step, self._weighted(name), name, output)
        try:
            outputs = advance(self.schema, operation)
            for result in outputs:
                if result != name and result in self._sample:
                    raise ValueError(f"a column named {result!r} exists already")
        except ValueError as error:
            raise DataError(f"{error}: rename it, or choose another output") from None
        if isinstance(operation, images.Normalize):  # no step needs the sample's pixels
            self._values[output] = np.zeros((0, operation.width), np.float32)
        else:
            apply_operation(operation, self._values, ValueCounts(strict=False))
        self._operations.append(operation)
        if isinstance(operation, numbers.Impute):  # it reports the missing values itself
            self.inputs[source] = self.inputs[source].model_copy(update={"complete": False})

    def needs_sparse(self, rows: int) -> bool:
        """Return True if the columns are better suited to a sparse model than to a dense one.

        ``rows`` is the number of training rows.
        """
        columns = [(column.kind, self._values[name]) for name, column in self.schema.items()]
        for name, inferred in self._with_ids(rows).items():
            if not inferred.unusable:
                value = inferred.input.read(self._sample[name], ValueCounts(strict=False))
                columns.append((inferred.input.kind, value))
        return sparse_choice.needs_sparse(columns, rows)

    def _with_ids(self, rows: int) -> dict[str, inference.InferredType]:
        unread = self._unread.items()
        return {name: sparse_choice.with_ids(t, self._sample[name], rows) for name, t in unread}

    def add_defaults(self, rows: int, scaling: Standardize, *, sparse: bool) -> None:
        """Add the default steps for the columns that the user's steps have not turned into features.

        These steps produce either ids for a sparse model or numeric features without missing values.
        """
        if sparse:
            self._unread = self._with_ids(rows)
        if scaling is True:  # otherwise each number must remain one feature
            for name, inferred in self._unread.items():
                self._unread[name] = unix_times.with_unix_times(inferred, self._sample[name])
        identifiers = [repr(n) for n, t in self._unread.items() if t.is_plain_identifier]
        if len(identifiers) > 1:
            self.left_out.append(
                f"columns {join_first(identifiers)} look like IDs or names (their values rarely repeat)"
            )
        for name, inferred in list(self._unread.items()):
            # Unscaled numbers keep their positions, since they may be pixels, ids or a mask.
            kept = not scaling and (inferred.unusable, inferred.input.kind) == (
                "constant",
                "number",
            )
            if sparse and not inferred.unusable and inferred.input.kind == "category":
                self._unread[name] = replace(inferred, input=Input(name=name, kind="id"))
            if not inferred.unusable or kept:
                self._read_inferred(name)
            elif len(identifiers) == 1 or not inferred.is_plain_identifier:
                self.left_out.append(f"column {name!r} {inferred.remark}")
        if self.left_out:
            basis = f", judging by {self._rows:,} rows" if rows > self._rows else ""
            self.notes.insert(0, f"{LEFT_OUT}{basis}: {join_first(self.left_out)}")
        if self._repeats is not None:
            rows = rows * int(self._repeats.sum()) // self._rows
        while kinds := [c.kind for c in self.schema.values() if c.kind not in FEATURE_KINDS]:
            defaults = Defaults(
                rows, kinds.count("number"), kinds.count("category"), scaling, sparse
            )
            # Numbers come last, since dates, lists and sparse rows add to those that share a budget.
            ready = set(kinds) - {"number"} or {"number"}
            for name, column in list(self.schema.items()):
                if column.kind in ready:
                    if sparse and isinstance(value := self._values[name], Strings):
                        # Ids need no fitting, and the tokens of all rows would take gigabytes.
                        stride = len(value.codes) // ID_SAMPLE_ROWS + 1
                        self._values[name] = Strings(value.codes[::stride], value.dictionary)
                    for step in defaults.steps(name, column, self._weighted(name)):
                        self.add(step, name)
        for name, column in list(self.schema.items()):
            last = column.steps[-1]
            if column.kind == "feature":
                # Prediction can meet a missing value even if training did not.
                if not any(isinstance(step, numbers.Impute) for step in column.steps):
                    self.add(Step("impute", name), name)
            elif (isinstance(last, categories.OneHot) and not last.categories) or (
                isinstance(last, text.TfIdf) and not last.vocabulary
            ):
                self.notes.append(f"column {name!r} has no value frequent enough for a feature")
            elif isinstance(last, lists.SelectSparse) and last.width == Step("sparse").max_features:
                self.notes.append(
                    f"column {name!r} has features for only its {last.width:,} most frequent "
                    "indices: a sparse model (data.sparse) would read all"
                )

    def _weighted(self, name: str) -> Value:
        """Return a column's values, with the rows repeated by their weights if they are numbers."""
        value = self._values[name]
        if self._repeats is None or not isinstance(value, np.ndarray) or value.ndim != 1:
            return value
        return np.repeat(np.asarray(value, np.float64), self._repeats)

    def _read(self, source: Input) -> None:
        del self._unread[source.name]
        stored = self._sample[source.name].type
        is_number = pa.types.is_integer(stored) or pa.types.is_floating(stored)
        if is_number and source.kind in ("category", "id", "text"):
            source = source.model_copy(update={"numeric": True})
        array = self._sample[source.name]
        value = self._values[source.name] = source.read(array, ValueCounts(strict=False))
        seen: dict[str, object] = {}
        if isinstance(value, Strings | np.ndarray):
            seen["complete"] = not count_missing(value)
        if source.is_unix_time:
            seen["zones"] = (ANY_ZONE,)
        elif source.kind == "date" and isinstance(value, np.ndarray):
            zones = pc.unique(find_zones(array).filter(~np.isnan(value)))
            seen["zones"] = tuple(sorted(zones.to_pylist()))
        self.inputs[source.name] = source.model_copy(update=seen)
        self.schema[source.name] = Column(source.kind, source.name)

    def _read_inferred(self, name: str) -> None:
        inferred = self._unread[name]
        if inferred.remark and not inferred.unusable:
            self.notes.append(f"column {name!r} {inferred.remark}")
        self._read(inferred.input)

    def _read_for(self, name: str, step: StepConfig) -> None:
        """Make a source column an input of the pipeline, with a type that ``step`` accepts.

        The column keeps its inferred type if the step accepts that type, and is cast otherwise.
        """
        fitter = FITTERS[step.type]
        wanted = "text" if fitter is text.TfIdf else fitter.accepts[0]
        kind = self._unread[name].input.kind
        if kind == "list" and "tokens" in fitter.accepts:  # the numbers are codes
            self._read(Input(name=name, kind="tokens"))
        elif step.digits is not None:
            self._read_inferred(name)
        elif step.type == "ids" and kind in ("number", "category", "date") and step.output is None:
            self._read(Input(name=name, kind="id"))  # which keeps all 64 bits, and is faster
        elif step.type == "ids" and kind == "text":
            self._read_inferred(name)
        elif wanted == "image":
            self._read(Input(name=name, kind="image", path=step.path))
        elif kind in fitter.accepts or wanted not in ("number", "category", "text", "date"):
            self._read_inferred(name)
        else:
            self._read(self._cast(name, Step("cast", name, to=wanted)))

    def _cast(self, name: str, step: StepConfig) -> Input:
        """Return an `Input` that reads the source column ``name`` as the type ``step.to``."""
        assert step.to is not None
        source = Input(name=name, kind=step.to)
        array = self._sample[name]
        may_be_unix = step.to == "date" and not is_moment(array.type)
        if may_be_unix and step.format == UNIX:
            source = unix_times.read_as_unix_time(name, array)
        elif step.format is not None:
            source = source.model_copy(update={"format": step.format})
        elif may_be_unix and (unix_time := unix_times.infer_unix_time(name, array)):
            source = unix_time
        elif is_string(array.type) and step.to in ("number", "date"):
            cells = read_strings(array).dictionary.drop_null()[: inference.MAX_EXAMINED]
            if step.to == "number":
                source = inference.infer_number_format(name, cells)
            elif (inferred := inference.infer_date_format(name, cells)) is not None:
                source = inferred.input
        values = source.read(array, ValueCounts(strict=False))
        if isinstance(values, np.ndarray) and np.isnan(values).all():
            hint = ": set the format in a cast step" if step.to == "date" else ""
            raise DataError(f"column {name!r} has no {step.to} in any training row{hint}")
        return source.model_copy(update={"invalid": step.invalid})
