"""Training with `model.weights` starts from the old model's predictions, whatever the new data is."""

import json
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

import paramserver
from nodes.builtin.api.in_process import _Runner
from nodes.builtin.inference.trained import TrainedModel
from nodes.builtin.recipe.loading import load_recipe
from tests.harness.tables import csv_text

Table = dict[str, Any]
LABELS = {
    "regression": ["y"],
    "targets": ["y", "z"],
    "classification": ["state"],
    "multilabel": ["tags"],
}
KINDS = [
    *((form, task) for form in ("dense", "sparse") for task in LABELS),
    *(("arrays", task) for task in ("regression", "classification")),
]


def train(data: Path, base: TrainedModel | None = None, **keys: Any) -> TrainedModel:
    keys |= {"model.weights": str(base.path)} if base else {}
    keys |= {"output": data.with_suffix(""), "progress": False, "device": "numpy", "peers": 1}
    with _Runner(data, **keys) as runner:
        return runner.train().model


def frozen(base: TrainedModel) -> dict[str, Any]:
    """Return the keys for one epoch in which the weights and the rows have a learning rate of 0."""
    layers = enumerate(base.model.config.layers)
    rows = [f"model.layers.{i}.optimizer.learning_rate" for i, layer in layers if layer.optimizer]
    return {"epochs": 1, **dict.fromkeys(["train.learning_rate", *rows], 0.0)}


def write(path: Path, table: Table) -> Path:
    if path.suffix == ".npz":
        np.savez(path, x=np.stack([table["heat"], table["load"]], 1), y=list(table.values())[-1])
    elif path.suffix == ".jsonl":
        rows = zip(
            *(np.asarray(v, object) if k != "tags" else v for k, v in table.items()), strict=True
        )
        path.write_text(
            "".join(json.dumps(dict(zip(table, row, strict=True))) + "\n" for row in rows)
        )
    else:
        path.write_text(csv_text(table))
    return path


def pumps(rng: np.random.Generator, task: str, sites: str, words: str, classes: str) -> Table:
    """Return rows in which the sites and the words that are capitals occur only once."""
    rows = 160
    site = rng.choice([3 * c for c in sites if c.islower()], rows)
    note = [" ".join(rng.choice([3 * c for c in words if c.islower()], 6)) for _ in range(rows)]
    for row, letter in enumerate(filter(str.isupper, sites + words)):
        site[row] = 3 * letter.lower()
        note[row] = f"{note[row]} {3 * letter.lower()}"
    heat = rng.normal(20, 5, rows).round(2)
    load = rng.exponential(50, rows).round(2)
    labels = {
        "y": (heat / 5 + rng.normal(size=rows)).round(2),
        "z": (load + 100).round(2),
        "state": rng.choice(list(classes), rows),
        "tags": [[c for c in classes if rng.random() < 0.5] for _ in range(rows)],
    }
    features = {"heat": heat, "load": load, "site": site, "note": note}
    return features | {name: labels[name] for name in LABELS[task]}


@pytest.fixture(scope="module")
def trained(
    tmp_path_factory: pytest.TempPathFactory,
) -> Callable[[str, str], tuple[TrainedModel, Path]]:
    @cache
    def get(form: str, task: str) -> tuple[TrainedModel, Path]:
        path = tmp_path_factory.mktemp("old") / ("old.npz" if form == "arrays" else "old.jsonl")
        write(path, pumps(np.random.default_rng(0), task, "abcDEF", "abcdefgXYZ", "bcd"))
        steps = [{"type": "one_hot", "columns": "site", "min_count": 2}]
        keys: dict[str, Any] = {"data.sparse": form == "sparse", "label": LABELS[task]}
        keys |= {"data.pipeline": steps} if form == "dense" else {}
        return train(path, epochs=2, **({} if form == "arrays" else keys)), path

    return get


def letters(alphabet: str) -> st.SearchStrategy[str]:
    return st.sets(st.sampled_from(alphabet), min_size=1).map(sorted).map("".join)


changes = st.tuples(st.sampled_from([1, 0, -1, 1e-3, 1e3]), st.sampled_from([0, 3, -1e4]))


@settings(max_examples=16, phases=[Phase.generate])  # shrinking would outlast the timeout
@given(data=st.data())
def test_a_learning_rate_of_zero_leaves_the_old_predictions(
    trained: Any, tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    form, task = data.draw(st.sampled_from(KINDS))
    base, old = trained(form, task)
    rng = np.random.default_rng(data.draw(st.integers(0, 99)))
    sites, words, classes = (data.draw(letters(a)) for a in ("abcdefg", "abcuvxyz", "abcd"))
    table = pumps(rng, task, sites, words, classes)
    for name in sorted({"heat", "load", "y", "z"} & {*table}):
        factor, offset = data.draw(changes)
        table[name] = table[name] * factor + offset
    if form != "arrays":
        for name in data.draw(st.lists(st.sampled_from(["heat", "site", "note"]), unique=True)):
            missing = rng.random(160) < data.draw(st.sampled_from([0.2, 1]))
            table[name] = np.where(missing, None, np.asarray(table[name], object))
        table = {name: table[name] for name in data.draw(st.permutations(list(table)))}
    new = write(tmp_path_factory.mktemp("new") / f"new{old.suffix}", table)
    tuned = train(new, base, **frozen(base))
    assert tuned.class_names[: len(base.class_names)] == base.class_names
    before = base.predict(old)
    after = tuned.predict(old)
    if base.class_names:
        # Only in a dense model does a new class start as improbable; see `NEW_CLASS_MARGIN`.
        assert form == "sparse" or (after[:, 3:] < 1e-4).all()
        after = after[:, :3]
        if task == "classification":
            after = after / after.sum(axis=1, keepdims=True)
    np.testing.assert_allclose(after, before, rtol=1e-5, atol=1e-4)


def r2(model: TrainedModel, data: Path | None = None) -> Any:
    return paramserver.evaluate(model, data, device="numpy")["r2"]


def test_rents_of_one_town_keep_the_labels_scale(tmp_path: Path, rng: np.random.Generator) -> None:
    def rents(name: str, towns: np.ndarray) -> Path:
        area = rng.integers(30, 150, len(towns))
        table = {"town": np.array(["Ash", "Birch", "Dale"])[towns], "area": area}
        return write(tmp_path / name, table | {"rent": 900 * towns + 3 * area})

    old = rents("old.csv", rng.integers(3, size=400))
    base = train(old, epochs=8)
    tuned = train(rents("new.csv", np.full(200, 2)), base, epochs=1, learning_rate=1e-9)
    assert r2(tuned, old) == pytest.approx(r2(base, old), abs=1e-4)
    assert r2(tuned, old) > 0.95
    assert r2(tuned) is not None  # its own schema reproduces its test split


def test_ratings_of_a_few_items_leave_the_others(tmp_path: Path, rng: np.random.Generator) -> None:
    taste = rng.normal(0, 0.3, 30)
    quality = np.linspace(4.5, 1.5, 30)

    def ratings(name: str, rows: int, items: range) -> Path:
        user = rng.integers(30, size=rows)
        item = rng.choice(items, rows)
        rating = (taste[user] + quality[item] + rng.normal(0, 0.2, rows)).round(2)
        return write(tmp_path / name, {"user_id": user, "item_id": item, "rating": rating})

    base = train(ratings("old.csv", 1500, range(30)), epochs=6, data__sparse=True)
    tuned = train(ratings("new.csv", 200, range(4)), base, epochs=6)
    others = ratings("others.csv", 300, range(4, 30))
    assert r2(base, others) > 0.85
    assert r2(tuned, others) > r2(base, others) - 0.05


def test_units_stay_a_regression(tmp_path: Path, rng: np.random.Generator) -> None:
    def units(name: str, most: int) -> Path:
        shelf = rng.uniform(0, most, 200).round(1)
        return write(tmp_path / name, {"shelf": shelf, "units": shelf.astype(int)})

    tuned = train(units("new.csv", 8), train(units("old.csv", 50), epochs=1), epochs=1)
    assert tuned.schema.task == "regression"


def test_a_dropped_leak_stays_dropped(tmp_path: Path, rng: np.random.Generator) -> None:
    def returns(name: str) -> Path:
        a = rng.normal(size=200).round(2)
        returned = (a + rng.normal(size=200) > 0).astype(int)
        return write(tmp_path / name, {"a": a, "refund": 5 * returned, "returned": returned})

    base = train(returns("old.csv"), epochs=5, data__drop="refund")
    tuned = train(returns("new.csv"), base, epochs=5)
    assert tuned.schema.tabular is not None
    assert tuned.schema.tabular.columns == ("a",)
    assert paramserver.evaluate(tuned, returns("later.csv"), device="numpy")["accuracy"] < 0.9  # type: ignore[operator]


def test_a_new_class_is_learned(tmp_path: Path, rng: np.random.Generator) -> None:
    def points(name: str, classes: int) -> Path:
        y = rng.integers(classes, size=300)
        x = np.eye(3)[y] * 5 + rng.normal(size=(300, 3))
        return write(tmp_path / name, {**dict(zip("abc", x.T.round(2), strict=True)), "y": y})

    tuned = train(points("new.csv", 3), train(points("old.csv", 2), epochs=3), epochs=12)
    assert paramserver.evaluate(tuned, device="numpy")["accuracy"] > 0.9  # type: ignore[operator]


@pytest.mark.parametrize("suffix", [".csv", ".npz"])
def test_an_autoencoder_stays_one(tmp_path: Path, rng: np.random.Generator, suffix: str) -> None:
    def rows(name: str, sites: str) -> Path:
        table = pumps(rng, "classification", sites, "a", "bc")
        return write(
            tmp_path / f"{name}{suffix}", {n: table[n] for n in ("site", "heat", "load", "state")}
        )

    base = train(old := rows("old", "ab"), epochs=1, data__reconstruct=True)
    tuned = train(new := rows("new", "abc"), base, **frozen(base))
    assert (tuned.schema.task, tuned.schema.outputs) == ("regression", tuned.schema.features)
    after = tuned.predict(old)
    kept = after.any(axis=0)  # the output for the new site is 0
    assert (~kept).sum() == (suffix == ".csv")
    np.testing.assert_allclose(after[:, kept], base.predict(old), atol=1e-5)
    for key, value in [("data.task", "classification"), ("data.reconstruct", False)]:
        data = load_recipe(new, flags={"model.weights": str(base.path), key: value}).config.data
        assert (data.task, data.reconstruct) == ("classification", False)


@pytest.mark.parametrize("own_layers", [False, True])
def test_new_factors_start_without_effect_and_are_learned(
    tmp_path: Path, rng: np.random.Generator, own_layers: bool
) -> None:
    def ratings(name: str, users: int, items: int) -> Path:
        user = users + rng.integers(10, size=600)
        item = items + rng.integers(10, size=600)
        rating = 1.5 * (-1.0) ** (user + item)  # only the factors can explain it
        return write(tmp_path / name, {"user_id": user, "item_id": item, "rating": rating})

    layers = {"model.layers": [{"type": "factorization_machine", "optimizer": {"name": "adagrad"}}]}
    base = train(ratings("old.csv", 0, 0), epochs=4, **layers)
    keys = layers if own_layers else {}
    new = ratings("new.csv", 5, 5)
    tuned = train(new, base, **keys, **frozen(base))
    np.testing.assert_allclose(tuned.predict(new), base.predict(new), atol=1e-4)
    # No row of the old model gives these ids a gradient.
    assert r2(train(ratings("unknown.csv", 20, 20), base, epochs=4, **keys)) > 0.9


def test_warnings_are_shown_without_progress(
    tmp_path: Path, rng: np.random.Generator, capsys: pytest.CaptureFixture[str]
) -> None:
    table = {"x": rng.normal(size=200).round(2), "y": np.arange(200) / 7}
    train(write(tmp_path / "small.csv", table), epochs=1, batch_size=500)
    batch, quality = capsys.readouterr().err.splitlines()
    assert batch.startswith("warning: train.batch_size")
    assert quality.startswith("warning: the model is no better")
