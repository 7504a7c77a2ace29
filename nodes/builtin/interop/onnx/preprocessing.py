"""Translates a model's preprocessing to ONNX operators.

The steps of a tabular pipeline compute in float64, as they do in training.

Between steps, a column of numbers or categories has the shape [batch, 1]. NaN marks a missing number,
and "" a missing category.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.pipeline.fitted import Drop, FittedPipeline
from nodes.builtin.data.pipeline.hashing import MISSING_ID
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.operations import numbers
from nodes.builtin.data.pipeline.operations.categories import OneHot
from nodes.builtin.data.pipeline.operations.dates import DAY, DateParts
from nodes.builtin.data.pipeline.operations.ids import MakeIds
from nodes.builtin.data.pipeline.operations.interface import ColumnOperation
from nodes.builtin.data.pipeline.operations.lists import MAX_SCORE, SelectSparse, Vector
from nodes.builtin.data.readers.tabular.cells import TICKS
from nodes.builtin.data.readers.tabular.columns import DAY_OF_TIMES
from nodes.builtin.data.schema import Schema
from nodes.builtin.interop.onnx.categories import Spelling, encode
from nodes.builtin.interop.onnx.graph import OnnxGraph, Operand, Tensor, ints
from nodes.builtin.interop.onnx.sparse import Entries
from nodes.builtin.interop.onnx.vocabulary import Vocabulary
from nodes.errors import ModelError

MAX_SPARSE_WIDTH = 1 << 20
"""The maximum width of the dense ONNX input that represents sparse rows, with a column per index."""
_NUMERIC = (
    numbers.Impute | numbers.Log | numbers.Clip | numbers.Scale | numbers.Quantile
    | numbers.Bucketize | numbers.PiecewiseLinear
)  # fmt: skip
_NAN = np.float64(np.nan)
_ZERO = np.float64(0)


def check_steps(pipeline: FittedPipeline) -> None:
    """Raise `ModelError` if ONNX cannot express some steps of a pipeline."""
    if steps := _unsupported_steps(pipeline):
        named = "; ".join(f"{', '.join(steps[name])} of column {name!r}" for name in steps)
        raise ModelError(
            f"ONNX cannot express these preprocessing steps: {named}: train without them, or "
            "export the network alone with --no-preprocessing"
        )


def _unsupported_steps(pipeline: FittedPipeline) -> dict[str, list[str]]:
    """Return the steps that ONNX cannot express, by the input column that they apply to."""
    kinds = {source.name: source.kind for source in pipeline.inputs}
    found: dict[str, dict[str, None]] = {}
    for column in pipeline.schemas[-1].values():
        for step in column.steps:
            supported = isinstance(step, _NUMERIC | DateParts | Vector)
            if isinstance(step, MakeIds):
                supported = step.digits is None
            elif isinstance(step, OneHot):
                supported = kinds[column.source] != "tokens"
            elif isinstance(step, SelectSparse):
                indices = (*step.indices, *step.unpacked)
                supported = all(0 <= index < MAX_SPARSE_WIDTH for index in indices)
            if not supported:
                found.setdefault(column.source, {})[vars(step)["type"]] = None
    return {name: list(steps) for name, steps in found.items()}


def add_pipeline(
    g: OnnxGraph, pipeline: FittedPipeline, vocabulary: Vocabulary, *, from_query: bool
) -> tuple[Tensor, Entries | None]:
    """Add an input per column, and the steps of a pipeline that `check_steps` has accepted.

    Args:
        g: The graph.
        pipeline: The model's pipeline.
        vocabulary: The values of its ids.
        from_query: True if the columns were the result of `data.sql`.

    Returns:
        The features, float32 [batch, pipeline.width] or "" if there are none, and the ids of a sparse
        model.
    """
    final = pipeline.schemas[-1]
    steps: dict[str, list[ColumnOperation]] = {}
    for column in final.values():
        steps.setdefault(column.source, []).extend(column.steps)
    sources = {source.name: source for source in pipeline.inputs if source.name in steps}
    g.scope = "preprocessing"
    origin = ", as the query in data.sql returns it" if from_query else ""
    values = {}
    spellings = dict[Tensor, Spelling]()
    entries = dict[str, Entries]()
    for name, source in sources.items():
        x = values[name] = _input(g, source, steps[name], origin)
        if source.kind in ("category", "text", "id", "tokens"):
            spellings[x] = "codes" if source.numeric else "words"
    needed = {id(step): column.source for column in final.values() for step in column.steps}
    for operation in (one for stage in pipeline.stages for one in stage.operations):
        if id(operation) not in needed or isinstance(operation, Drop):
            continue
        g.scope = f"preprocessing/{operation.output}"
        x = values[operation.column]
        spelling = spellings.get(x, "numbers")
        if isinstance(operation, MakeIds):
            source = sources[needed[id(operation)]]
            entries[operation.output] = _ids(g, operation, source, x, spelling, vocabulary)
        else:
            results = _apply(g, operation, x, spelling)
            values.update(zip(operation.outputs(operation.accepts[0]), results, strict=True))
    g.scope = "preprocessing"
    kept = {n: c for n, c in final.items() if c.width and n not in pipeline.id_columns}
    dense = [values[name] for name, column in kept.items() if column.kind != "sparse features"]
    if dense and pipeline.dense_scale != 1:
        dense = [g("Mul", g("Concat", *dense, axis=1), np.float64(pipeline.dense_scale))]
    sparse = [values[name] for name, column in kept.items() if column.kind == "sparse features"]
    features = g.cast(g("Concat", *dense, *sparse, axis=1), np.float32) if kept else ""
    if not pipeline.sparse:
        return features, None
    for name, ids in pipeline.feature_ids.items():
        entries[name] = _features_as_ids(g, values[name], ids, field=name in pipeline.fields)
    ordered = [entries[name] for name in pipeline.id_columns]
    all_ids, all_values = (g("Concat", *parts, axis=1) for parts in zip(*ordered, strict=True))
    return features, Entries(all_ids, g.cast(all_values, np.float32))


def _input(g: OnnxGraph, source: Input, steps: Sequence[ColumnOperation], origin: str) -> Tensor:
    """Declare the input of a column, with a description of how its values must be given."""

    def declare(dtype: npt.DTypeLike, shape: Sequence[int | str], what: str, rest: str) -> Tensor:
        x = g.input(source.name, dtype, shape, f"{what}{origin}; {rest}")
        return x if shape else g.unsqueeze(x)

    length = (f"{source.name}:length",)
    match source.kind:
        case "category" | "text" | "id":
            what = "a code that spells a number" if source.numeric else "a category"
            return declare(object, (), f"{what}, without surrounding spaces", '"" if missing')
        case "tokens":
            return declare(
                object, length, "a list of ids without surrounding spaces", 'pad with ""'
            )
        case "number":
            unit = f" in {source.unit}" if source.unit else ""
            plain = " without its symbols (12 for 12%)" if source.decimal else ""
            return declare(np.float64, (), f"a number{unit}{plain}", "NaN if missing")
        case "date" if not source.format:
            x = declare(np.float64, (), "seconds since midnight", "NaN if missing")
            return g("Add", x, np.float64(DAY_OF_TIMES / 1e6))
        case "date" if source.is_unix_time:
            x = declare(np.float64, (), f"{source.time_unit} since 1970 in UTC", "NaN if missing")
            return g("Div", x, np.float64(TICKS[source.time_unit]))
        case "date":
            since = "1970 in UTC (a time without an offset counts as UTC)"
            return declare(np.float64, (), f"seconds since {since}", "NaN if missing")
        case "list":
            size = max(len(step.centers) for step in steps if isinstance(step, Vector))
            return declare(np.float64, (size,), "a list of numbers", "NaN if missing")
    selections = [step for step in steps if isinstance(step, SelectSparse)]
    if not selections:
        return declare(np.float64, length, "the values of a sparse row", "pad with NaN")
    last = max((i for step in selections for i in (*step.indices, *step.unpacked)), default=0)
    return declare(np.float64, (last + 1,), "a sparse row's value at each index", "0 if absent")


def _ids(
    g: OnnxGraph,
    step: MakeIds,
    source: Input,
    x: Tensor,
    spelling: Spelling,
    vocabulary: Vocabulary,
) -> Entries:
    """Add the nodes of the step `ids`, and the input of the indices if ``x`` holds sparse rows."""
    if source.kind == "sparse" and step.column == source.name:
        shape = (f"{source.name}:length",)
        what = "the index of each value, ascending"
        indices = g.input(f"{source.name}:indices", np.int64, shape, what)
        ids = g("Add", indices, np.int64(step.offset))
        values = x
    else:
        missing = int((ints(MISSING_ID) + step.offset)[0])
        ids = encode(g, x, spelling, vocabulary.columns[step.output], vocabulary.unknown, missing)
        values = _ones_like(g, ids)
        if source.kind == "tokens":
            values = g("Where", g("Equal", ids, np.int64(missing)), _NAN, values)
    if step.scale == "log":
        scaled = g("Mul", g("Sign", values), g("Log", g("Add", g("Abs", values), np.float64(1))))
        values = _unless_missing(g, values, scaled, _NAN)
    elif step.scale == "l2":
        squares = _unless_missing(g, values, g("Mul", values, values), _ZERO)
        norm = g("Sqrt", g("ReduceSum", squares, ints(1)))
        values = g("Div", values, g("Where", g("Greater", norm, _ZERO), norm, np.float64(1)))
    return Entries(ids, values)


def _features_as_ids(
    g: OnnxGraph, x: Tensor, ids: npt.NDArray[np.int64], *, field: bool
) -> Entries:
    """Replace the nonzero features of ``x`` by their ``ids``; see `FittedPipeline.feature_ids`."""
    if not field:
        every = g("Expand", ids[:-1], g("Shape", x))
        return Entries(every, g("Where", g("Equal", x, _ZERO), _NAN, x))
    padded = g("Pad", g.cast(x, np.float32), ints(0, 0, 0, 1), np.float32(0.5))
    chosen = g("Gather", ids, g("ArgMax", padded, axis=1))
    return Entries(chosen, _ones_like(g, chosen))


def _ones_like(g: OnnxGraph, x: Tensor) -> Tensor:
    return g("Expand", np.float64(1), g("Shape", x))


def _apply(g: OnnxGraph, operation: ColumnOperation, x: Tensor, spelling: Spelling) -> list[Tensor]:
    match operation:
        case numbers.Impute():
            missing = g("IsNaN", x)
            filled = g("Where", missing, np.float64(operation.value), x)
            return [filled, g.cast(missing, np.float64)] if operation.indicator else [filled]
        case numbers.Log():
            shifted = g("Add", x, np.float64(operation.offset))
            return [g("Log", g("Where", g("Greater", shifted, _ZERO), shifted, _NAN))]
        case numbers.Clip(min=low, max=high):
            clipped = _clip(g, x, -np.inf if low is None else low, np.inf if high is None else high)
            return [_unless_missing(g, x, clipped, _NAN)]
        case numbers.Scale():
            return [_scale(g, x, operation.center, operation.factor)]
        case numbers.Quantile(knots=knots, scores=scores):
            score = g("Mul", x, _ZERO)
            if len(knots) > 1:
                score = g("MatMul", _ramps(g, x, knots), np.diff(scores)[:, None])
            return [_unless_missing(g, x, g("Add", score, np.float64(scores[0])), _NAN)]
        case numbers.PiecewiseLinear(boundaries=edges):
            return [_unless_missing(g, x, g("Sub", _ramps(g, x, edges), np.float64(0.5)), _ZERO)]
        case numbers.Bucketize(boundaries=edges):
            above = g("GreaterOrEqual", x, np.array([-np.inf, *edges]))
            return [g.cast(g("And", above, g("Less", x, np.array([*edges, np.inf]))), np.float64)]
        case OneHot():
            return [_one_hot(g, operation, x, spelling)]
        case Vector():
            scaled = _scale(g, x, operation.centers, operation.factors)
            return [_unless_missing(g, x, _clip(g, scaled, -MAX_SCORE, MAX_SCORE), _ZERO)]
        case SelectSparse():
            kept = g("Gather", x, ints(*operation.indices), axis=1)
            scaled = _clip(g, g("Mul", kept, np.array(operation.factors)), -MAX_SCORE, MAX_SCORE)
            unpacked = [g("Gather", x, ints(index), axis=1) for index in operation.unpacked]
            return [_unless_missing(g, kept, scaled, _ZERO), *unpacked]
        case DateParts():
            return _date_parts(g, operation, x)
    raise AssertionError(f"_unsupported_steps lets {type(operation).__name__} pass")


def _scale(g: OnnxGraph, x: Tensor, center: npt.ArrayLike, factor: npt.ArrayLike) -> Tensor:
    return g("Mul", g("Sub", x, np.array(center, np.float64)), np.array(factor, np.float64))


def _clip(g: OnnxGraph, x: Tensor, low: float, high: float) -> Tensor:
    return g("Clip", x, np.float64(low), np.float64(high))


def _unless_missing(g: OnnxGraph, x: Tensor, value: Tensor, instead: Operand) -> Tensor:
    """Return a tensor that equals `instead` where `x` is missing (NaN), and `value` elsewhere.

    Missing values need this explicit handling, because ONNX does not define how `Clip` treats NaN.
    """
    return g("Where", g("IsNaN", x), instead, value)


def _ramps(g: OnnxGraph, x: Tensor, edges: Sequence[float]) -> Tensor:
    """Return, for each interval between ``edges``, the fraction of it that lies below ``x``."""
    return _clip(g, g("Div", g("Sub", x, np.array(edges[:-1])), np.diff(edges)), 0, 1)


def _one_hot(g: OnnxGraph, step: OneHot, x: Tensor, spelling: Spelling) -> Tensor:
    size = len(step.categories)
    other = size if step.other else -1
    missing = size + step.other if step.missing else -1
    codes = {name: index for index, name in enumerate(step.categories)}
    index = encode(g, x, spelling, codes, other, missing)
    return g.cast(g("Equal", index, np.arange(step.width, dtype=np.int64)), np.float64)


def _date_parts(g: OnnxGraph, step: DateParts, x: Tensor) -> list[Tensor]:
    """Add the ONNX nodes that split the Unix timestamps ``x`` into parts such as the year and month.

    The nodes follow Howard Hinnant's `civil_from_days` algorithm, in which a year starts in March.
    """

    def div(value: Tensor, divisor: int) -> Tensor:
        return g("Floor", g("Div", value, np.float64(divisor)))

    def mod(value: Tensor, divisor: int) -> Tensor:
        return total((value, 1), (div(value, divisor), -divisor))

    def total(*summands: tuple[Tensor, int], plus: int = 0) -> Tensor:
        products = (g("Mul", value, np.float64(factor)) for value, factor in summands)
        return g("Sum", *products, np.float64(plus))

    def days_before(year: Tensor) -> Tensor:
        return total((year, 365), (div(year, 4), 1), (div(year, 100), -1), (div(year, 400), 1))

    seconds = g("Floor", x)
    days = div(seconds, DAY)
    since_0 = total((days, 1), plus=719_468)
    of_era = mod(since_0, 146_097)
    leaps = (div(of_era, 1460), -1), (div(of_era, 36_524), 1), (div(of_era, 146_096), -1)
    march_year = total((div(total((of_era, 1), *leaps), 365), 1), (div(since_0, 146_097), 400))
    of_year = total((since_0, 1), (days_before(march_year), -1))
    month = div(total((of_year, 5), plus=2), 153)
    year = total((march_year, 1), (div(month, 10), 1))
    parts = {
        "elapsed": lambda: g("Div", seconds, np.float64(DAY)),
        "minute": lambda: mod(div(seconds, 60), 60),
        "hour": lambda: mod(div(seconds, 3600), 24),
        "weekday": lambda: mod(total((days, 1), plus=3), 7),
        "year": lambda: year,
        "month": lambda: total((mod(total((month, 1), plus=2), 12), 1), plus=1),
        "day": lambda: total((of_year, 1), (div(total((month, 153), plus=2), 5), -1), plus=1),
        # January 1 is day 306 of the previous year that starts in March.
        "day_of_year": lambda: total(
            (since_0, 1), (days_before(total((year, 1), plus=-1)), -1), plus=-305
        ),
    }
    return [parts[part]() for part in dict.fromkeys(step.parts)]


def add_array_inputs(
    g: OnnxGraph, schema: Schema, named: Mapping[str, Sequence[int]] | None
) -> Tensor:
    """Add the inputs of a model that has no pipeline, and return float32 [batch, *schema.shape].

    ``named`` is `model.inputs`. Each of them becomes an input, so that they cannot be mixed up.
    """
    g.scope = "preprocessing"
    transform = schema.transform
    if named is None:
        x = g.input("input", np.float32, schema.shape, "raw values")
    else:
        parts = [
            g.reshape(g.input(name, np.float32, shape, "raw values"), math.prod(shape))
            for name, shape in named.items()
        ]
        x = g.reshape(g("Concat", *parts, axis=1), *schema.shape)
    if transform.mean is None or transform.factor is None:
        return x if transform.scale == 1 else g("Mul", x, np.float32(transform.scale))
    # Subtracting the mean in two parts is as exact as float64, which GPUs and phones lack.
    high = transform.mean.astype(np.float32)
    for part in (high, (transform.mean - high).astype(np.float32)):
        x = g("Sub", x, part.reshape(schema.shape))
    return g("Mul", x, transform.factor.astype(np.float32).reshape(schema.shape))
