"""The command, Python, the service, Spark and ONNX agree on tables of every type and spelling.

Each column has true values, and spells them in its own way. ONNX parses nothing and gets the true
values, so the paths cannot agree by sharing a parsing error.
"""

from __future__ import annotations

import contextlib
import csv
import json
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta, timezone
from pathlib import Path
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

import paramserver
from nodes.builtin.data import load_dataset
from nodes.builtin.data.tabular.model_inputs import load_pipeline
from nodes.builtin.inference.serving.predictor import Predictor
from nodes.builtin.inference.spark_outputs import SparkOutputs
from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.models import Model
from nodes.builtin.models.file import write_model
from nodes.builtin.recipe.loading import load_recipe
from nodes.cli.model import predict
from paramserver.base import suppress_echo
from paramserver.checkpoint import add_rows
from paramserver.config.spec.rows import coalesce
from paramserver.errors import UserError

onnxruntime = pytest.importorskip("onnxruntime")

ROWS = 60
NEW_ROWS = 4
FORMATS = ("comma.csv", "semicolon.csv", "rows.jsonl", "nested.jsonl", "typed.parquet")
Rng = np.random.Generator
Row = dict[str, Any]


def same(value: Any) -> Any:
    return value


@dataclass(frozen=True)
class Kind:
    """A type of column in one spelling.

    Attributes:
        draw: Returns a true value.
        spell: Returns its text.
        onnx: Returns its ONNX input.
        absent: The text of a missing value.
        formats: The formats that it can be trained on.
        declared: True if Parquet and data frames declare it as categorical.
        read_as: The types that training may take it for, if its values alone suggest another one.
    """

    draw: Callable[[Rng], Any]
    spell: Callable[[Any], Any] = str
    onnx: Callable[[Any], Any] = same
    absent: str | None = None
    formats: Sequence[str] = FORMATS
    declared: bool = False
    read_as: Sequence[str] = ()


def amount(rng: Rng) -> float:
    """Return a number, often one such as 8000 or 8.125 that separators make ambiguous."""
    whole = int(rng.integers(1, 999))
    return [whole * 10, whole * 10 + 0.5, whole + 0.125, -whole - 0.25][rng.integers(4)]


def german(value: float) -> str:
    return f"{value:,}".translate(str.maketrans(",.", ".,"))


def one_of(*values: Any) -> Callable[[Rng], Any]:
    return lambda rng: values[rng.integers(len(values))]


def dates(spell: Callable[[datetime], str], step: int, hours: float | None = None) -> Kind:
    """Return times that are multiples of ``step`` seconds, ``hours`` ahead of UTC or without a zone."""
    zone = None if hours is None else timezone(timedelta(hours=hours))
    start = datetime(2023, 1, 1, tzinfo=zone)
    return Kind(
        lambda rng: start + timedelta(seconds=step * int(rng.integers(40_000_000 // step))),
        spell,
        lambda time: time.replace(tzinfo=zone or UTC).timestamp(),
    )


def unix_times(per_second: int) -> Kind:
    return Kind(
        lambda rng: int(rng.integers(17 * 10**8 * per_second, 18 * 10**8 * per_second)),
        absent="NA",
        read_as=["date"],
    )


def categorical(*values: Any) -> Kind:
    return Kind(one_of(*values), formats=FORMATS[4:], declared=True, read_as=["category", "id"])


KINDS = {
    "plain": Kind(amount, absent="NA"),
    "exponent": Kind(amount, "{:.8e}".format),
    "level": Kind(one_of(1, 2, 3), "{:.1f}".format),
    "grouped": Kind(amount, "{:,}".format, formats=("comma.csv", *FORMATS[2:])),
    "german": Kind(amount, german, absent="-"),
    "dollars": Kind(amount, lambda x: f"${x:,}" if x > 0 else f"(${-x:,})"),
    "euros": Kind(amount, lambda x: f"{german(x)} €"),
    "percent": Kind(amount, "{}%".format),
    "mass": Kind(amount, "{} kg".format, absent="n/a"),
    "flag": Kind(one_of(True, False), lambda flag: str(flag).upper(), float),
    "word": Kind(one_of("Gold", "None", "NA", "Köln", "a, b", "v1.2"), " {} ".format),
    "code": Kind(one_of("007", "7", "1E2", "A12")),
    "zip": Kind(lambda rng: 1900 + 7 * int(rng.integers(24)), "{:05}".format),
    "user_id": Kind(lambda rng: 2**62 + int(rng.integers(24))),
    "text": Kind(lambda rng: " ".join(rng.choice(["the", "pump", "is", "old", "not"], 5))),
    "day": dates(lambda day: f"{day:%Y-%m-%d}", 86400),
    "day_first": dates(lambda day: f"{day:%d/%m/%Y}", 86400),
    "dotted": dates(lambda time: f"{time:%d.%m.%Y %H:%M}", 60),
    "month_name": dates(lambda day: f"{day:%b %d, %Y}", 86400),
    "local": dates(datetime.isoformat, 1),
    "offset": dates(datetime.isoformat, 1, hours=-7),
    "zulu": dates(lambda time: f"{time:%Y-%m-%dT%H:%M:%SZ}", 1, hours=0),
    "clock": Kind(
        lambda rng: f"{rng.integers(24):02}:{rng.integers(60):02}",
        onnx=lambda clock: 3600 * int(clock[:2]) + 60 * int(clock[3:]),
    ),
    "timestamp": unix_times(1),
    "created_ms": unix_times(10**3),
    "time_ns": unix_times(10**9),
    "branch": categorical(3, 57, -1, 2**40),
    "size": categorical(0.5, 2.0, 2.25),
    "plan": categorical("007", "7", "1.50", "12"),
    "vector": Kind(lambda rng: rng.normal(size=3).round(2).tolist(), same, formats=FORMATS[2:]),
    "tags": Kind(one_of(["a"], ["a", "b"], ["c", "007"]), same, formats=FORMATS[2:]),
}


def spelled(row: Row) -> Row:
    return {n: KINDS[n].absent if v is None else KINDS[n].spell(v) for n, v in row.items()}


def as_json(row: Row) -> Row:
    """Return a row with JSON's own types, and with dates in ISO 8601."""
    return {n: v.isoformat() if isinstance(v, datetime) else v for n, v in row.items()}


def nest(rows: list[Row], name: str) -> list[Row]:
    return [{"outer": row} for row in rows] if name == "nested.jsonl" else rows


def to_table(rows: list[Row]) -> pa.Table:
    table = pa.Table.from_pylist(rows)
    declared = [name for name, kind in KINDS.items() if kind.declared]
    columns = zip(table.column_names, table.columns, strict=True)
    return pa.table({n: c.dictionary_encode() if n in declared else c for n, c in columns})


def write(path: Path, rows: list[Row]) -> Path:
    if path.suffix == ".parquet":
        pq.write_table(to_table(rows), path)
    elif path.suffix == ".jsonl":
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    else:
        with path.open("w", newline="") as file:
            delimiter = ";" if "semicolon" in path.name else ","
            writer = csv.DictWriter(file, list(rows[0]), delimiter=delimiter)
            writer.writeheader()
            writer.writerows(rows)
    return path


def build(path: Path, *, sparse: bool) -> TrainedModel:
    """Fit the preprocessing as training does, and save a model with random weights."""
    layers = [{"type": "sparse_linear"}] if sparse else [{"units": 8, "activation": "tanh"}, {}]
    data = {"path": str(path), "label": "y", "task": "regression", "test": 0.0, "sparse": sparse}
    recipe = load_recipe({"data": data, "model": {"layers": layers}}, environ={}).config
    dataset = load_dataset(recipe.data)
    file = path.with_name("model.safetensors")
    model = Model.for_dataset(recipe.model, dataset)
    rng = np.random.default_rng(0)
    weights = rng.normal(0, 0.3, model.size).astype(np.float32)
    write_model(file, weights, model, dataset.schema, json.dumps(recipe.dump_for_model()))
    batch = dataset.batch(np.arange(dataset.examples), *dataset.buffers(dataset.examples))
    for name, spec in model.sparse_tables.items():
        values = rng.normal(0, 0.1, (len(batch.ids), spec.dim)).astype(np.float32)
        add_rows(file, {name: coalesce(batch.ids, values)})
    return paramserver.load(file)


def by_command(model: TrainedModel, path: Path) -> np.ndarray:
    predict(model.path, path, path.with_name("out.npy"))
    return np.load(path.with_name("out.npy"))


def by_service(model: TrainedModel, requests: list[list[Row]]) -> list[list[float]]:
    answers = []
    predictor = Predictor(model)
    parts = [
        part.rows for rows in json.loads(json.dumps(requests)) for part in predictor.split(rows)
    ]
    for outcome in predictor.predict(parts):
        if isinstance(outcome, UserError):
            raise outcome
        answers += outcome
    return [[answer["y"]] for answer in answers]


def by_spark(model: TrainedModel, rows: list[Row]) -> np.ndarray:
    (columns,) = SparkOutputs(model).predict(pa.RecordBatch.from_pylist(rows), [])
    return columns.field("prediction").to_numpy()[:, None]


def by_onnx(model: TrainedModel, rows: list[Row], training: Path) -> np.ndarray:
    paramserver.export_onnx(model, path := training.with_name("model.onnx"), data=training)
    options = onnxruntime.SessionOptions()
    options.intra_op_num_threads = 1
    session = onnxruntime.InferenceSession(path, options, ["CPUExecutionProvider"])
    feed = {}
    for tensor in session.get_inputs():
        name = tensor.name.removeprefix("outer.")
        values = [None if row[name] is None else KINDS[name].onnx(row[name]) for row in rows]
        if name == "vector":
            feed[tensor.name] = np.array([value or [np.nan] * 3 for value in values])
        elif name == "tags":
            feed[tensor.name] = np.array([[*(v or []), "", ""][:2] for v in values], object)
        elif tensor.type == "tensor(string)":
            feed[tensor.name] = np.array(["" if v is None else str(v) for v in values], object)
        else:
            feed[tensor.name] = np.array(values, np.float64)
    return session.run(None, feed)[0]


def compare(directory: Path, name: str, kinds: list[str], sparse: bool, seed: int) -> Counter:
    """Assert that each path refuses or agrees, and count the outcomes by path."""
    rng = np.random.default_rng(seed)
    # A sparse model needs a category, and no row may be empty.
    kinds = [kind for kind in kinds if name in KINDS[kind].formats]
    kinds = list(dict.fromkeys([*kinds, "code"]))

    def draw(count: int, missing: float) -> list[Row]:
        return [
            {
                k: KINDS[k].draw(rng) if k == "code" or rng.random() >= missing else None
                for k in kinds
            }
            for _ in range(count)
        ]

    def in_training_format(rows: list[Row]) -> list[Row]:
        return rows if name == "typed.parquet" else nest(list(map(spelled, rows)), name)

    labeled = [
        row | {"y": n % 7} for n, row in enumerate(in_training_format(draw(ROWS, seed % 2 / 10)))
    ]
    model = build(training := write(directory / name, labeled), sparse=sparse)
    for source in load_pipeline(model.schema.tabular).inputs:
        assert source.kind in (KINDS[source.name.removeprefix("outer.")].read_as or [source.kind])
    true = draw(1, 0) + draw(NEW_ROWS - 1, 0.2)
    typed = nest(true, name)
    plain = nest(list(map(as_json, true)), name)
    # Typed columns have no spelling to remember.
    text = plain if name == "typed.parquet" else in_training_format(true)
    mixed = [*text[:2], *plain[2:]]
    expected = by_command(model, write(directory / f"new-{name}", in_training_format(true)))
    pl = pytest.importorskip("polars")  # not at the top: other tiers collect this file without it
    paths: dict[str, Callable[[], Any]] = {
        "command, JSON Lines": lambda: by_command(model, write(directory / "a.jsonl", mixed)),
        "command, Parquet": lambda: by_command(model, write(directory / "b.parquet", typed)),
        "Python, text": lambda: model.predict(pd.DataFrame(text)),
        "Python, typed": lambda: model.predict(pa.Table.from_pylist(typed)),
        "Python, dictionaries": lambda: model.predict(to_table(typed)),
        "Python, Polars": lambda: model.predict(pl.from_arrow(to_table(typed))),
        "Python, one row": lambda: [model.predict([row])[0] for row in text],
        "service, one request": lambda: by_service(model, [mixed]),
        "service, batched": lambda: by_service(model, [[row] for row in plain]),
        "Spark": lambda: by_spark(model, text),
        "ONNX": lambda: by_onnx(model, true, training),
    }
    outcomes = Counter()
    for path, run in paths.items():
        outcomes[path, "tried"] += 1
        with contextlib.suppress(UserError):
            np.testing.assert_allclose(run(), expected, rtol=0, atol=1e-4, err_msg=path)
            outcomes[path, "answered"] += 1
    return outcomes


def test_every_path_agrees_or_refuses(tmp_path: Path) -> None:
    outcomes = Counter()

    @settings(max_examples=15)
    @given(
        name=st.sampled_from(FORMATS),
        kinds=st.lists(st.sampled_from(list(KINDS)), min_size=2, max_size=5, unique=True),
        sparse=st.booleans(),
        seed=st.integers(0, 999),
    )
    def check(name: str, kinds: list[str], sparse: bool, seed: int) -> None:
        with suppress_echo():
            directory = Path(tempfile.mkdtemp(dir=tmp_path))
            outcomes.update(compare(directory, name, kinds, sparse, seed))

    exportable = [kind for kind in KINDS if kind not in ("text", "tags")]
    for seed, name in enumerate(FORMATS):  # so that no spelling depends on being drawn
        check = example(name=name, kinds=exportable, sparse=False, seed=seed)(check)
    check()
    for path in {path for path, _ in outcomes}:
        # ONNX has no text, and pandas turns long ids into floats if some are missing.
        allowed = outcomes[path, "tried"] // 2 - 1 if path in ("ONNX", "Python, text") else 0
        assert outcomes[path, "tried"] - outcomes[path, "answered"] <= allowed, outcomes
