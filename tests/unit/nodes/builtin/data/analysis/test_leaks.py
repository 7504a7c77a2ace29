"""Columns that give the label away."""

import numpy as np

from nodes.builtin.data.analysis.leaks import find_leaks

ROWS = 500


def noise(rng: np.random.Generator) -> dict[str, np.ndarray]:
    return {name: rng.uniform(1, 9, ROWS) for name in "abcdef"}


def formulas(numbers: dict[str, np.ndarray], label: np.ndarray) -> list[str | None]:
    return [leak.formula for leak in find_leaks(numbers, {}, label, classes=False)]


def test_sums_differences_and_products_are_found(rng: np.random.Generator) -> None:
    x = noise(rng)
    assert formulas(x, x["b"] + x["e"]) == ["b + e"]
    assert formulas(x, x["d"] * x["c"] / x["a"]) == ["c * d / a"]
    x["start"] = rng.uniform(0, 1e6, ROWS)
    label = rng.uniform(0, 100, ROWS)
    x["end"] = x["start"] + label
    x["a"][::3] = np.nan
    assert formulas(x, label) == ["end - start"]


def test_a_good_predictor_is_not_a_leak(rng: np.random.Generator) -> None:
    x = noise(rng)
    assert not formulas(x, x["a"] + x["b"] + rng.normal(0, 0.2, ROWS))
    label = np.sort(x["a"] + rng.normal(0, 1, ROWS) > 5).astype(float)  # the file is sorted
    categories = {"few": rng.integers(0, 3, ROWS).astype(float), "unique": np.arange(ROWS * 1.0)}
    assert not find_leaks(x | {"flag": np.zeros(ROWS)}, categories, label, classes=True)


def test_any_function_of_one_column_is_found(rng: np.random.Generator) -> None:
    x = noise(rng)
    (leak,) = find_leaks(x, {}, np.exp(3 * x["c"]), classes=False)
    assert leak.columns == ("c",)
    label = (x["a"] > 7).astype(float)
    x["closed"] = np.where(label, x["b"], np.nan)
    reason = np.where(label, rng.integers(0, 3, ROWS), rng.integers(3, 9, ROWS)).astype(float)
    leaks = find_leaks(x, {"reason": reason}, label, classes=True)
    assert [leak.columns for leak in leaks] == [("a",), ("closed",), ("reason",)]
