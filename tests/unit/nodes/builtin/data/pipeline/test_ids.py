"""The ids of sparse models, and the choice between a sparse and a dense pipeline."""

import itertools

import numpy as np
import pyarrow as pa
import pytest

from nodes.builtin.data import IdSchema
from nodes.builtin.data.pipeline.config import Step
from nodes.builtin.data.pipeline.hashing import MISSING_ID, string_ids
from nodes.builtin.data.pipeline.inputs import Input
from nodes.builtin.data.pipeline.values import CellError, InputKind, Ragged, Strings, ValueCounts
from nodes.errors import DataError
from tests.unit.nodes.builtin.data.pipeline.helpers import fit

ROWS = 6000
MASK = (1 << 64) - 1
SPARSE_ROWS = pa.map_(pa.int64(), pa.float64())


def signed(number):
    return ((number + (1 << 63)) & MASK) - (1 << 63)


def reference_hash(text):
    """The hash as the documentation defines it, in Python's integers."""

    def mix(x):
        x = (x + 0x9E3779B97F4A7C15) & MASK
        x = (x ^ x >> 30) * 0xBF58476D1CE4E5B9 & MASK
        x = (x ^ x >> 27) * 0x94D049BB133111EB & MASK
        return x ^ x >> 31

    return signed(mix(sum(mix(256 * i + byte) for i, byte in enumerate(text.encode()))))


def expected_id(column, value):
    return signed(reference_hash(column) + (value if type(value) is int else reference_hash(value)))


def entries(pipeline, columns):
    """Return each row's (id, value) pairs."""
    sparse = pipeline.transform(pa.table(columns)).sparse
    assert sparse.width is None
    pairs = list(zip(sparse.indices.tolist(), sparse.values.tolist(), strict=True))
    return [pairs[start:stop] for start, stop in itertools.pairwise(sparse.indptr)]


def ids(pipeline, columns):
    return [[one for one, _ in row] for row in entries(pipeline, columns)]


def test_a_string_is_the_integer_that_it_spells_or_else_a_hash() -> None:
    integers = [0, 7, -7, 2**53 + 1, 2**63 - 1, -(2**63), 2**63, 2**64 - 1]
    others = [
        "007",
        "-0",
        "+7",
        "--7",
        "-",
        "7a",
        "é",
        "٣",
        str(2**64),
        str(-(2**63) - 1),
        "9" * 40,
    ]
    found = string_ids(pa.array([*map(str, integers), *others, None])).tolist()
    assert found == [*map(signed, integers), *map(reference_hash, others), MISSING_ID]


def test_an_id_depends_on_its_column_but_not_on_its_type() -> None:
    pipeline = fit({"user": [1, 2], "item": ["a", "b"]}, Step("ids", "*"))
    assert (pipeline.ids, pipeline.width) == (IdSchema(fields=2), 0)
    expected = [[expected_id("user", v), expected_id("item", v)] for v in (5, -9, "")]
    for kind in (pa.int8(), pa.int64(), pa.float32(), pa.string()):
        column = pa.array([5, -9, None]).cast(kind)
        assert ids(pipeline, {"item": column, "user": column}) == expected


def test_neighboring_large_integers_do_not_collide() -> None:
    values = [2**53, 2**53 + 1, 2**63 - 1, 2**63, 2**64 - 1]
    columns = {"user": pa.array(values, pa.uint64())}
    pipeline = fit(columns, Step("ids", "user"))
    assert ids(pipeline, columns) == [[expected_id("user", value)] for value in values]
    with pytest.raises(CellError, match="has lost digits as a float") as error:
        ids(pipeline, {"user": [1.0, 2.0**53]})
    assert error.value.rows.tolist() == [1]
    with pytest.raises(CellError, match="has lost digits as a float"):
        ids(fit({"seen": [[1]]}, Step("ids", "seen")), {"seen": [[2.0**60]]})


def test_lists_keep_their_order_and_text_has_unit_length() -> None:
    columns = {"seen": [[3, 2**62 + 1, 3], [], None], "note": ["Red pump", None, "pump"]}
    steps = Step("ids", "seen"), Step("tokenize", "note", ngrams=[1, 2]), Step("ids", scale="l2")
    pipeline = fit(columns, *steps)
    seen = [(expected_id("seen", value), 1) for value in columns["seen"][0]]
    note = [(expected_id("note", t), pytest.approx(3**-0.5)) for t in ("red", "pump", "red pump")]
    assert entries(pipeline, columns) == [seen + note, [], [(expected_id("note", "pump"), 1)]]
    assert pipeline.ids == IdSchema(fields=None)


def test_large_values_of_sparse_rows_are_compressed() -> None:
    small, large = (
        {"features": pa.array([[(2**40, x), (3, -1.0), (4, None)], []], SPARSE_ROWS)}
        for x in (2, 99)
    )
    assert entries(fit(small, sparse=True), small) == [[(2**40, 2), (3, -1)], []]
    assert entries(fit(large, sparse=True, scaling=False), large)[0][0] == (2**40, 99)
    values = [value for _, value in entries(fit(large, sparse=True), large)[0]]
    assert values == pytest.approx([np.log(100), -np.log(2)])


def test_sparse_features_become_ids_by_their_names() -> None:
    columns = {"age": [10, 70, None], "city": ["b", "c", "d"], "fee": [0.5, 1.5, 4.0]}
    age = Step("bucketize", "age", boundaries=[18])
    pipelines = [
        fit(columns, age, Step("one_hot", "city", categories=list(known)), sparse=True)
        for known in ("bcd", "dacb")
    ]
    names = [("age=[-inf, 18)", "city=b"), ("age=[18, inf)", "city=c"), ("age:none", "city=d")]
    for pipeline in pipelines:
        assert ids(pipeline, columns) == [list(map(reference_hash, row)) for row in names]
        assert (pipeline.ids, pipeline.feature_names()) == (IdSchema(fields=2), ["fee"])


def test_a_dense_model_says_that_it_drops_indices() -> None:
    rows = pa.MapArray.from_arrays([0, 70_000, 70_000], np.arange(70_000), np.ones(70_000))
    assert "only its 65,536 most frequent indices" in fit({"features": rows}).notes[0]


def test_a_sparse_model_needs_ids() -> None:
    with pytest.raises(
        DataError, match=r'columns are numbers: if some are ids, add \{ type = "ids"'
    ):
        fit({"a": [0.5, 1.5]}, sparse=True)


def sentences(rng, words, rows=ROWS):
    spelled = np.array(["".join(w) for w in itertools.product("abcdefghijklmnopqrst", repeat=3)])
    return [" ".join(row) for row in spelled[rng.integers(0, words, (rows, 6))]]


def sparse_rows(rng, width, length):
    indices = np.concatenate([rng.choice(width, length, replace=False) for _ in range(300)])
    return pa.MapArray.from_arrays(np.arange(301) * length, indices, np.ones(len(indices)))


def numbers(rng, rows=ROWS):
    return {"x": rng.random(rows), "z": rng.random(rows)}


CASES = {
    "many integer ids": (
        True,
        lambda r: {"user": r.zipf(1.1, ROWS) % 2500 + r.integers(0, 900, ROWS)},
    ),
    "many string ids": (True, lambda r: {"a": [f"s{i}" for i in r.integers(0, 2000, ROWS)]}),
    "hashes": (True, lambda r: {"C1": r.choice(r.integers(0, 2**63, 2000), ROWS)}),
    "unsigned hashes as text": (
        True,
        lambda r: {"C1": r.choice(r.integers(0, 2**64, 2000, np.uint64), ROWS).astype(str)},
    ),
    "nanoseconds": (False, lambda r: {"t": r.choice(r.integers(0, 2 * 10**18, 2000), ROWS)}),
    "few ids": (False, lambda r: {"user": r.integers(0, 900, ROWS)}),
    "integers that are no ids": (False, lambda r: {"price": r.integers(0, 2000, ROWS)}),
    "a row id": (False, lambda r: {"id": r.permutation(ROWS), **numbers(r)}),
    "text": (True, lambda r: {"text": sentences(r, 50)}),
    "little text": (False, lambda r: {"text": sentences(r, 50, 400)}),
    "numbers with a comment": (False, lambda r: {"text": sentences(r, 50), **numbers(r)}),
    "a large vocabulary": (True, lambda r: {"text": sentences(r, 8000), **numbers(r)}),
    "a list of ids": (True, lambda r: {"item_ids": r.integers(0, 8000, (ROWS, 6)).tolist()}),
    "a list of counts": (False, lambda r: {"sales": r.integers(0, 8000, (ROWS, 6)).tolist()}),
    "narrow rows": (False, lambda r: {"features": sparse_rows(r, 120, 14)}),
    "wide rows": (True, lambda r: {"features": sparse_rows(r, 50_000, 30)}),
    "hashed rows": (True, lambda r: {"features": sparse_rows(r, 2**40, 1)}),
    "full rows": (False, lambda r: {"features": sparse_rows(r, 4200, 500)}),
}


@pytest.mark.parametrize("case", CASES)
def test_the_data_decides(case: str) -> None:
    sparse, make = CASES[case]
    columns = make(np.random.default_rng(1))
    chosen = fit(columns, sparse=None)
    assert chosen.sparse == sparse
    assert chosen == fit(columns, sparse=sparse)  # the cache stores it under both settings


def test_ids_that_repeat_only_beyond_the_sample_are_kept_but_row_ids_are_not() -> None:
    rng = np.random.default_rng(2)
    columns = {
        "id": rng.permutation(ROWS),
        "uuid": [f"r{i:x}z" if i % 50 else "unknown" for i in range(ROWS)],
        "user_id": rng.integers(0, 20 * ROWS, ROWS),
        "shop_id": rng.integers(0, 5, ROWS),
        **numbers(rng),
    }
    pipeline = fit(columns, sparse=None, rows=100 * ROWS)
    assert list(pipeline.id_columns) == ["user_id", "shop_id"]
    assert "'id', 'uuid' look like IDs" in pipeline.notes[0]
    assert not fit(columns, sparse=None).sparse  # these are all rows, so users hardly repeat


def test_an_id_is_the_same_in_every_spelling() -> None:
    pipeline = fit({"user": [7.0, 8.0]}, Step("ids", "user"), sparse=True)
    (seven,) = ids(pipeline, {"user": [7]})
    (word,) = ids(pipeline, {"user": ["u3"]})
    assert ids(pipeline, {"user": ["7", "7.0", "007", "u3"]}) == [seven, seven, seven, word]
    assert seven != word


def test_rounded_amounts_share_an_id() -> None:
    pipeline = fit({"amount": [0.5, 2.5]}, Step("ids", "amount", digits=2), sparse=True)
    first, second, third = ids(pipeline, {"amount": [0.4001, 0.4002, 9e4]})
    assert first == second != third


@pytest.mark.parametrize("kind", ["id", "category"])
@pytest.mark.parametrize("code", [7, 2**53 + 1, -(2**53) - 1, 2**64 - 1])
def test_a_padded_code_does_not_depend_on_the_other_rows(kind: InputKind, code: int) -> None:
    def read_first(*cells: str) -> int | str:
        source = Input(name="user_id", kind=kind, numeric=True)
        value = source.read(pa.array(cells), ValueCounts(strict=False))
        if isinstance(value, Ragged):
            return int(value.indices[0])
        assert isinstance(value, Strings)
        return str(value.decode()[0])

    for padded in (f"{code:018d}", f"{code:024d}", f"{code:+024d}"):
        for other in ("1", "1.0", "u3", "NA", str(2**63)):
            assert read_first(padded, other) == read_first(str(code))
