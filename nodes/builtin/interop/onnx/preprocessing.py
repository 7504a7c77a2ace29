"""Translates a model's preprocessing to ONNX operators.

The steps of a tabular pipeline compute in float64, as they do in training.

Between steps, a numeric column has the shape [batch, 1], and NaN marks a missing value. A categorical
column has the shape [batch], and "" marks a missing value.
"""

from __future__ import annotations

import contextlib
from collections.abc import Sequence

import numpy as np
import numpy.typing as npt

from nodes.builtin.data.pipeline.fitted import Drop, FittedPipeline
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.operations import numbers
from nodes.builtin.data.pipeline.operations.categories import OneHot
from nodes.builtin.data.pipeline.operations.dates import DAY, DateParts
from nodes.builtin.data.pipeline.operations.interface import Operation
from nodes.builtin.data.pipeline.operations.lists import MAX_SCORE, SelectSparse, Vector
from nodes.builtin.data.schema import Schema
from nodes.builtin.data.tabular.model_inputs import load_pipeline
from nodes.builtin.interop.onnx.graph import OnnxGraph, Operand, Tensor, ints
from nodes.errors import ModelError

MAX_SPARSE_WIDTH = 1 << 20
"""Sparse rows become a dense input with a column per index, up to this many."""
_NUMERIC = (
    numbers.Impute | numbers.Log | numbers.Clip | numbers.Scale | numbers.Quantile
    | numbers.Bucketize | numbers.PiecewiseLinear
)  # fmt: skip
_NAN, _ZERO = np.float64(np.nan), np.float64(0)


def add_preprocessing(g: OnnxGraph, schema: Schema) -> Tensor:
    """Add a model's raw inputs, and return its features, float32 [batch, *schema.shape].

    Raises:
        ModelError: ONNX cannot express a step.
    """
    if schema.tabular is None:
        return _add_array_input(g, schema)
    pipeline = load_pipeline(schema.tabular)
    if steps := _unsupported_steps(pipeline):
        named = "; ".join(f"{', '.join(steps[name])} of column {name!r}" for name in steps)
        raise ModelError(
            f"ONNX cannot express these preprocessing steps: {named}: train without them, or "
            "export the network alone with --no-preprocessing"
        )
    return _add_pipeline(g, pipeline)


def _unsupported_steps(pipeline: FittedPipeline) -> dict[str, list[str]]:
    """Return the steps that ONNX cannot express, by the input column that they apply to."""
    kinds = {source.name: source.kind for source in pipeline.inputs}
    found: dict[str, dict[str, None]] = {}
    for column in pipeline.schemas[-1].values():
        for step in column.steps:
            supported = isinstance(step, _NUMERIC | DateParts | Vector)
            if isinstance(step, OneHot):
                supported = kinds[column.source] != "tokens"
            elif isinstance(step, SelectSparse):
                indices = (*step.indices, *step.unpacked)
                supported = all(0 <= index < MAX_SPARSE_WIDTH for index in indices)
            if not supported:
                found.setdefault(column.source, {})[vars(step)["type"]] = None
    return {name: list(steps) for name, steps in found.items()}


def _add_pipeline(g: OnnxGraph, pipeline: FittedPipeline) -> Tensor:
    """Add an input per column, and return the features, float32 [batch, pipeline.width]."""
    final = pipeline.schemas[-1]
    used = {column.source for column in final.values()}
    steps = {name: [c.steps for c in final.values() if c.source == name] for name in used}
    sources = [source for source in pipeline.inputs if source.name in used]
    g.scope = "preprocessing"
    values = {one.name: _input(g, one, [s for c in steps[one.name] for s in c]) for one in sources}
    strings = {values[one.name] for one in sources if one.kind in ("category", "text")}
    needed = {id(step) for column in final.values() for step in column.steps}
    for operation in (one for stage in pipeline.stages for one in stage.operations):
        if id(operation) in needed and not isinstance(operation, Drop):
            g.scope, x = f"preprocessing/{operation.output}", values[operation.column]
            results = _apply(g, operation, x, is_string=x in strings)
            values.update(zip(operation.outputs(operation.accepts[0]), results, strict=True))
    g.scope = "preprocessing"
    kept = {name: column for name, column in final.items() if column.width}
    dense = [values[name] for name, column in kept.items() if column.kind != "sparse features"]
    if dense and pipeline.dense_scale != 1:
        dense = [g("Mul", g("Concat", *dense, axis=1), np.float64(pipeline.dense_scale))]
    sparse = [values[name] for name, column in kept.items() if column.kind == "sparse features"]
    return g.cast(g("Concat", *dense, *sparse, axis=1), np.float32)


def _input(g: OnnxGraph, source: Input, steps: Sequence[Operation]) -> Tensor:
    if source.kind in ("category", "text"):
        return g.input(source.name, object, (), 'a category; "" if missing')
    if source.kind in ("number", "date"):
        what = "a number" if source.kind == "number" else "seconds since 1970 in UTC"
        return g.reshape(g.input(source.name, np.float64, (), f"{what}; NaN if missing"), 1)
    if source.kind == "list":
        length = max(len(step.centers) for step in steps if isinstance(step, Vector))
        return g.input(source.name, np.float64, (length,), "a list of numbers; NaN if missing")
    selections = [step for step in steps if isinstance(step, SelectSparse)]
    last = max((i for step in selections for i in (*step.indices, *step.unpacked)), default=0)
    return g.input(source.name, np.float64, (last + 1,), "a sparse row's value at each index")


def _apply(g: OnnxGraph, operation: Operation, x: Tensor, *, is_string: bool) -> list[Tensor]:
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
            return [_one_hot(g, operation, x, is_string=is_string)]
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


def _one_hot(g: OnnxGraph, step: OneHot, x: Tensor, *, is_string: bool) -> Tensor:
    size = len(step.categories)
    other = size if step.other else -1
    missing = size + step.other if step.missing else -1
    if is_string:
        codes = {alias: i for i, name in enumerate(step.categories) for alias in _spellings(name)}
        codes |= {name: index for index, name in enumerate(step.categories)} | {"": missing}
        attributes = {"keys_strings": list(codes), "values_int64s": list(codes.values())}
        index = g("LabelEncoder", x, domain="ai.onnx.ml", default_int64=other, **attributes)
        index = g.reshape(index, 1)
    else:
        values = np.full(size + 1, np.nan)  # the last one matches nothing, and avoids an empty axis
        for position, name in enumerate(step.categories):
            with contextlib.suppress(ValueError):
                values[position] = float(name)
        matches = g.cast(g("Equal", x, values), np.float32)
        known = g.cast(g("ReduceMax", matches, axes=[1]), np.bool_)
        index = g("Where", known, g("ArgMax", matches, axis=1), np.int64(other))
        index = g("Where", g("IsNaN", x), np.int64(missing), index)
    return g.cast(g("Equal", index, np.arange(step.width, dtype=np.int64)), np.float64)


def _spellings(category: str) -> list[str]:
    """Return the other common spellings of a category, such as "True" for "true" or "3.0" for "3".

    The preprocessing pipeline treats them as the same category, so the ONNX model must do so too.
    """
    if category in ("true", "false"):
        return [category.title(), category.upper()]
    is_integer = category.removeprefix("-").isdecimal() and category.isascii()
    return [f"{category}.0"] if is_integer and str(int(category)) == category else []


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

    seconds = g("Where", g("Less", x, _ZERO), g("Ceil", x), g("Floor", x))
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


def _add_array_input(g: OnnxGraph, schema: Schema) -> Tensor:
    x, transform = g.input("input", np.float32, schema.shape, "raw values"), schema.transform
    g.scope = "preprocessing"
    if transform.mean is None or transform.factor is None:
        return x if transform.scale == 1 else g("Mul", x, np.float32(transform.scale))
    # Subtracting the mean in two parts is as exact as float64, which GPUs and phones lack.
    high = transform.mean.astype(np.float32)
    for part in (high, (transform.mean - high).astype(np.float32)):
        x = g("Sub", x, part.reshape(schema.shape))
    return g("Mul", x, transform.factor.astype(np.float32).reshape(schema.shape))
