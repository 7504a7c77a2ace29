"""Tensors by name, through the blocking client and a real shard."""

from __future__ import annotations

from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from random import Random
from typing import Any, NamedTuple

import numpy as np
import pytest

from paramserver import Optimizer, connect_sync
from paramserver.client.results import MIN_REUSED_SIZE
from paramserver.client.sync import SyncClient, SyncTable
from paramserver.config.spec.shapes import MAX_ARRAYS
from paramserver.errors import DeadlineExceeded, NonFinite, UserError
from paramserver.rpc.pool import ConnectionPool
from paramserver.shard.messages import MAX_RANGES
from tests.harness.partial_updates import (
    ONES,
    PerTensorOptimizer,
    add_gradients,
    differences,
    some_gradients,
)
from tests.harness.shard_thread import shard_thread

SUBTRACT = Optimizer(learning_rate=1.0)


@pytest.fixture(scope="module")
def address() -> Iterator[str]:
    with shard_thread() as peer:
        yield peer.address


@pytest.fixture(scope="module")
def client(address: str) -> Iterator[SyncClient]:
    with connect_sync(address, timeout=30) as connected:
        yield connected


@pytest.fixture
def create(client: SyncClient) -> Iterator[Any]:
    yield partial(client.create_table, "t", min_slice_bytes=4096)
    client.drop_table("t")


def push_step(
    table: SyncTable, step: int, *microbatches: dict[str, Any]
) -> list[BaseException | None]:
    """Push microbatches at once, each given as the arguments of its call; return their errors."""
    with ThreadPoolExecutor(len(microbatches)) as threads:
        calls = [
            threads.submit(table.push_microbatch, step=step, microbatch=index, **arguments)
            for index, arguments in enumerate(microbatches)
        ]
        return [call.exception() for call in calls]


@pytest.mark.parametrize("size", [3, 3000, 30_000])
def test_push_pull_returns_the_new_weights(create: Any, size: int) -> None:
    table = create({"w": np.arange(size), "b": np.zeros(2)}, optimizer=SUBTRACT)
    for count in (1, 2):
        weights = table.push_pull({"w": np.ones(size), "b": [1, 2]}, scale=-1)
        assert weights["w"].tolist() == [*range(count, size + count)]
        assert weights["b"].tolist() == [count, 2 * count]
    (last,) = table.push_pull({"w": np.ones(size)}, ["w"]).values()
    assert last.tolist() == [*range(1, size + 1)]


OPTIMIZERS = [
    Optimizer(name="sgd", weight_decay=0.1),
    Optimizer(name="nesterov", weight_decay=0.1, reset_every=7),
    Optimizer(name="adam", weight_decay=0.1, learning_rate=[[0, 0.1], [9, 0.01]]),
    Optimizer(name="adamw", weight_decay=0.1, learning_rate=0.1, reset_every=9),
]


@pytest.mark.parametrize("optimizer", OPTIMIZERS, ids=lambda optimizer: optimizer.name)
@pytest.mark.parametrize("microbatches", [None, 2])
def test_tensors_without_a_gradient_are_untouched(
    create: Any, optimizer: Optimizer, microbatches: int | None, seed: int
) -> None:
    random = Random(seed)
    table = create(ONES, optimizer=optimizer, microbatches=microbatches)
    oracle = PerTensorOptimizer(ONES, optimizer)
    for step in range(20):
        first = some_gradients(random, ONES)
        second = some_gradients(random, ONES)
        rate = random.choice((None, 0.03))
        if microbatches is None:
            table.push(first if step % 2 else dict.fromkeys(ONES) | first, learning_rate=rate)
            oracle.step(first, rate=rate)
        else:
            calls = ({"gradient": one, "learning_rate": rate} for one in (first, second))
            assert push_step(table, step, *calls) == [None, None]
            oracle.step(add_gradients(first, second), 0.5, rate)
        assert not differences(table.pull(), oracle.weights), step


def test_only_the_named_bytes_move(create: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    table = create(ONES, optimizer=SUBTRACT)
    request = ConnectionPool.request
    moved = []

    def counting(pool: Any, to: str, message: Any, body: Any = (), **options: Any) -> Any:
        if getattr(message, "table", None) == "t":
            moved.append((sum(map(len, body)), sum(map(len, options["into"] or ()))))
        return request(pool, to, message, body, **options)

    monkeypatch.setattr(ConnectionPool, "request", counting)
    table.push({"a": ONES["a"], "f": ONES["f"]})
    assert repr(table.pull(["f", "a"])) == repr({"f": 0 * ONES["f"], "a": 0 * ONES["a"]})
    assert table.push_pull({"d": ONES["d"]}, "f")["f"].tolist() == [0]
    assert table.pull([]) == {}
    assert moved == [(16, 0), (0, 12), (0, 4), (28, 4), (0, 0)]


NESTED = {"layers": [{"w": np.ones((2, 2)), "b": np.ones(2)}, np.ones(3)], "head.w": np.ones(1)}


def test_names_are_paths(create: Any) -> None:
    table = create(NESTED, optimizer=SUBTRACT)
    table.push({"layers": [{"b": [1, 2]}, None]})
    table.push({"layers[1]": [1, 2, 3], "head.w": [5]})
    pulled = table.pull(["layers[0]", "layers[1]", "layers[0].b", "head.w"])
    assert pulled["layers[0]"]["w"].tolist() == [[1, 1], [1, 1]]
    assert pulled["layers[0]"]["b"].tolist() == pulled["layers[0].b"].tolist() == [0, -1]
    assert (pulled["layers[1]"].tolist(), pulled["head.w"].tolist()) == ([0, -1, -2], [-4])


def test_bad_parts_are_refused_by_name(create: Any) -> None:
    table = create(NESTED, optimizer=SUBTRACT)
    for gradient, text in [
        ({"layers": [np.ones(3)]}, r"no 'layers\[0\]' of shape \[3\]"),  # the list has shifted
        ({"haed.w": [1]}, r"no 'haed\.w'"),
        ({"haed.w": np.ones(1)}, r"no array named 'haed\.w': it has"),
        ({"head.w": [1, 2]}, r"'head\.w' of shape \[1\], not \[2\]"),
        ({"head.w": "1"}, r"numbers for 'head\.w', not str"),
        ({"layers": [None, [1, 1, 1]], "layers[1]": [1, 1, 1]}, "expects"),
        (None, "not NoneType"),
    ]:
        with pytest.raises(UserError, match=text):
            table.push(gradient)
    with pytest.raises(NonFinite, match=r"at 'layers\[1\]'"):
        table.push({"head.w": [1], "layers[1]": [1, 1e300, 1]})
    for names in (["head"], [0], 5):
        with pytest.raises(UserError, match=r"no array named .*: it has 'head\.w'"):
            table.push_pull(NESTED, names)
    with pytest.raises(UserError, match=r"'layers\[0\]\.b' .* is missing"):
        table.push_delta({"head.w": [1]})
    assert table.pull("head.w")["head.w"].tolist() == [1]


def test_a_version_is_pulled_by_name(create: Any) -> None:
    value = {"a": np.arange(3, dtype="i1"), "b": np.arange(999, dtype="f8"), "c": np.ones(3, "f2")}
    table = create(value, versioned=True)
    for names in ("a", "b", "c", "ac"):
        expected = {name: value[name] for name in names}
        assert not differences(table.pull([*names]), expected)
        assert repr(table.pull([*names])) == repr(expected)


def test_ten_thousand_tensors(create: Any) -> None:
    ones = [np.ones(2, np.float32)] * 10_000
    table = create(ones, optimizer=Optimizer(name="adam", learning_rate=0.5), min_slice_bytes=None)
    table.push([one if index % 2 else None for index, one in enumerate(ones)])
    pulled = table.push_pull(ones, [f"[{index}]" for index in range(0, 10_000, 3)])
    np.testing.assert_allclose([*pulled.values()], [[0.5] * 2, [0] * 2] * 1667, atol=1e-5)


def test_every_array_of_a_table_may_have_its_own_range() -> None:
    assert MAX_RANGES >= MAX_ARRAYS


def test_a_large_result_is_reused_only_when_no_view_of_it_is_left(create: Any) -> None:
    ones = {"w": np.ones(MIN_REUSED_SIZE, np.float32), "b": np.ones(2, np.float32)}
    table = create(ones, optimizer=SUBTRACT, min_slice_bytes=None)
    kept = table.pull()["w"][:2]
    addresses = {table.push_pull(ones)["w"].ctypes.data for _ in range(3)}
    assert kept.tolist() == [1, 1]
    assert len(addresses) == 1


class Weights(NamedTuple):
    w: Any
    b: Any


@pytest.mark.parametrize("versioned", [False, True])
def test_named_tuples_come_back(create: Any, client: SyncClient, versioned: bool) -> None:
    value = Weights(np.ones(2), {"inner": [Weights(0.5, 1.5)]})
    for table in (
        create(value, versioned=versioned),
        create(value, versioned=versioned, exist_ok=True),
    ):
        assert table.pull().b["inner"][0].b == 1.5
        assert table.pull("[1]")["[1]"]["inner"][0].w == 0.5
    assert type(client.open_table("t").pull()) is tuple


def test_workers_that_disagree_on_the_rate_are_told(create: Any) -> None:
    table = create(np.zeros(3000), microbatches=3)
    idle = {"gradient": None, "examples": 0}
    first, second = ({"gradient": np.ones(3000), "learning_rate": rate} for rate in (0.5, 0.25))
    *others, error = push_step(table, 0, idle, first, second)
    assert others == [None, None]
    assert isinstance(error, UserError)
    assert "microbatch 1's learning_rate=0.5" in str(error)
    assert push_step(table, 1, second, idle, second) == [None] * 3
    assert set(table.pull().tolist()) == {-0.75}


def test_a_sparse_step_takes_a_rate(client: SyncClient) -> None:
    table = client.create_sparse_table("rows", dim=1, optimizer="sgd", init_scale=0, microbatches=1)
    table.push_microbatch([7], [[1.0]], step=0, microbatch=0, learning_rate=0.25)
    assert table.pull([7]).tolist() == [[-0.25]]


def test_a_step_names_its_missing_microbatches(create: Any, address: str) -> None:
    table = create(np.zeros(3), optimizer=SUBTRACT, microbatches=3)
    with (
        connect_sync(address, timeout=2) as hurried,
        pytest.raises(DeadlineExceeded, match=r"missing microbatches 0, 2: .* examples=0"),
    ):
        hurried.open_table("t").push_microbatch(np.ones(3), step=0, microbatch=1)
    idle = {"gradient": None, "examples": 0}
    assert push_step(table, 0, idle, {"gradient": np.ones(3)}, idle) == [None] * 3
    assert table.pull().tolist() == [-1, -1, -1]
