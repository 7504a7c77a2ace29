"""`TableVectors` on real shards."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
from scipy.optimize import minimize, rosen, rosen_der

from nodes.builtin.solvers.conjugate_gradient import ConjugateGradient
from nodes.builtin.solvers.lbfgs import Lbfgs
from nodes.builtin.solvers.method import Method
from nodes.builtin.solvers.solver import Solver
from nodes.builtin.solvers.stopping import StoppingCriteria
from paramserver import Optimizer
from paramserver.base.arrays import Doubles
from paramserver.client.connect import Client, open_client
from paramserver.client.vectors import TableVectors
from paramserver.config.spec.slicing import MIN_SLICE_BYTES
from paramserver.errors import NonFinite, Rejected, UserError
from paramserver.rpc.pool import ConnectionPool
from paramserver.rpc.wire.frames import HEADER_SIZE
from paramserver.rpc.wire.registry import encode
from paramserver.shard.vectors.messages import CombineVectors
from tests.harness.cluster import SECRET, cluster, until
from tests.system.cluster.test_replication import is_fully_replicated, start_shard

SIZE = 50_000
PLAIN = Optimizer(name="sgd", learning_rate=1.0)


def is_close(actual: float, expected: float) -> bool:
    return abs(actual - expected) <= 1e-12 * abs(expected)


async def test_vector_operations_on_shards(rng: np.random.Generator) -> None:
    a, b = (rng.normal(size=SIZE).astype(np.float32) for _ in range(2))
    async with (
        cluster(shards=2, replicas=2) as running,
        open_client(
            Client, [running.host.address], cluster="local", secret=SECRET, timeout=10.0
        ) as client,
    ):
        table = await client.create_table("t", a, optimizer=PLAIN, min_slice_bytes=MIN_SLICE_BYTES)
        async with table.vectors() as vectors:
            await vectors.put("b", b)
            actual = await vectors.compute(
                {"c": {"weights": 2.0, "b": -1.0}, "d": {"c": 0.5}, "zero": {}},
                [("weights", "b"), ("c", "d"), ("zero", "c")],
                ["b", "zero"],
            )
            c = (2.0 * a.astype(np.float64) - b).astype(np.float32)
            d = 0.5 * c
            expected = [a.astype(np.float64) @ b, c.astype(np.float64) @ d, 0.0]
            assert all(map(is_close, actual, expected, strict=False))
            assert (await vectors.get("d") == d).all()
            await vectors.compute({"weights": {"weights": 1.0, "d": 1.0}})
            assert (await table.pull() == a + d).all()
            with pytest.raises(UserError, match="no vector 'b'"):
                await vectors.compute({"e": {"b": 1.0}})
            with pytest.raises(UserError, match="no vector 'e'"):
                await vectors.compute({"e": {"e": 1.0}})
            with pytest.raises(UserError, match="cannot be dropped"):
                await vectors.compute(drop=["weights"])
            await vectors.compute({"e": {"c": 1.0}}, drop=["e", "e"])
            assert vectors.names == ["c", "d"]
            with pytest.raises(NonFinite, match="NaN or infinity"):
                await vectors.compute({"e": {"c": 1e300}})
            with pytest.raises(Rejected, match="reopen them"):
                await vectors.compute()


async def test_last_client_to_open_vectors_owns_them() -> None:
    async with (
        cluster(shards=1) as running,
        open_client(
            Client, [running.host.address], cluster="local", secret=SECRET, timeout=10.0
        ) as client,
    ):
        table = await client.create_table(
            "t", np.ones(SIZE, np.float32), min_slice_bytes=MIN_SLICE_BYTES
        )
        async with table.vectors() as first, table.vectors() as last:
            await first.compute({"a": {"weights": 1.0}})
            await last.compute({"a": {"weights": 2.0}})
            assert await last.compute(dots=[("a", "a")]) == [4.0 * SIZE]
            with pytest.raises(Rejected, match="a newer client has opened"):
                await first.compute(dots=[("a", "a")])
        for _ in range(20):  # the random part of a fencing token must not decide
            async with table.vectors() as vectors:
                await vectors.compute({"a": {"weights": 1.0}})


async def test_vectors_survive_failover_with_exactly_once_requests() -> None:
    async with (
        cluster(replicas=2) as running,
        open_client(
            Client, [running.host.address], cluster="local", secret=SECRET, timeout=20.0
        ) as client,
    ):
        shards = [await start_shard(running, f"shard-{at}") for at in range(3)]
        table = await client.create_table(
            "t", np.ones(SIZE, np.float32), optimizer=PLAIN, min_slice_bytes=MIN_SLICE_BYTES
        )
        async with table.vectors() as vectors:
            await vectors.compute({"sum": {}, "one": {"weights": 1.0}})
            total = 0
            for generation in range(3):
                dying = asyncio.create_task(shards.pop(0).aclose())
                while not dying.done() or total % 20:
                    total += 1
                    await vectors.compute(
                        {
                            f"sum {total}": {previous_sum(total): 1.0, "one": 1.0},
                            "weights": {"one": total},
                        },
                        drop=[previous_sum(total)],
                    )
                shards.append(await start_shard(running, f"shard-{3 + generation}"))
                await until(partial(is_fully_replicated, running, f"shard-{generation}"))
            assert (await vectors.get(f"sum {total}") == total).all()
            assert (await table.pull() == total).all()
        while shards:
            await shards.pop().aclose()


def previous_sum(number: int) -> str:
    """Return the name of the sum that precedes sum ``number``."""
    return f"sum {number - 1}" if number > 1 else "sum"


async def test_request_size_is_independent_of_table_size(monkeypatch: pytest.MonkeyPatch) -> None:
    sizes: list[int] = []
    ask = ConnectionPool.request

    async def request(
        pool: ConnectionPool, address: str, message: Any, *rest: Any, **how: Any
    ) -> Any:
        answer = await ask(pool, address, message, *rest, **how)
        if isinstance(message, CombineVectors):
            sizes.append(sum(HEADER_SIZE + len(encode(one)[1]) for one in (message, answer)))
        return answer

    monkeypatch.setattr(ConnectionPool, "request", request)
    async with (
        cluster(shards=1) as running,
        open_client(
            Client, [running.host.address], cluster="local", secret=SECRET, timeout=20.0
        ) as client,
    ):
        for megabytes in (1, 100):
            table = await client.create_table("t", np.ones(megabytes * 250_000, np.float32))
            async with table.vectors() as vectors:
                await vectors.compute({"a": {"weights": 2.0}}, [("a", "weights")])
                print(f"{megabytes} MB: {sizes[-1]} bytes")
                assert sizes[-1] < 700
            await client.drop_table("t")


class Function:
    """An objective that this process evaluates at vectors stored on the shards."""

    def __init__(self, vectors: TableVectors, function: Callable[[Doubles], float], grad: Any):
        self._vectors = vectors
        self._function = function
        self._grad = grad

    async def evaluate(self, point: str, gradient: str) -> float:
        """Compute the function and its gradient at a vector."""
        x = (await self._vectors.get(point)).astype(np.float64)
        await self._vectors.put(gradient, self._grad(x))
        return self._function(x)


CURVATURES = np.geomspace(1, 1000, 20)


def quadratic(x: Doubles) -> float:
    return float(CURVATURES @ (x - 1) ** 2) / 2


def quadratic_grad(x: Doubles) -> Doubles:
    return CURVATURES * (x - 1)


@pytest.mark.parametrize(
    ("function", "grad", "method", "size"),
    [
        # Conjugate gradient only reaches 1e-4 here: it needs more precision than float32.
        pytest.param(rosen, rosen_der, Lbfgs(), 10, marks=pytest.mark.long),
        (quadratic, quadratic_grad, Lbfgs(), 20),
        (quadratic, quadratic_grad, ConjugateGradient(20), 20),
    ],
)
async def test_minimum_matches_scipy(
    function: Callable[[Doubles], float], grad: Any, method: Method, size: int
) -> None:
    expected = minimize(function, np.zeros(size), jac=grad, method="L-BFGS-B", tol=1e-14).x
    async with (
        cluster(shards=2, replicas=2) as running,
        open_client(
            Client, [running.host.address], cluster="local", secret=SECRET, timeout=10.0
        ) as client,
    ):
        table = await client.create_table(
            "t", np.zeros(size, np.float32), min_slice_bytes=MIN_SLICE_BYTES
        )
        async with table.vectors() as vectors:
            await vectors.compute({"start": {"weights": 1.0}})
            objective = Function(vectors, function, grad)
            solver = await Solver.start(vectors, objective, method, "start")
            async for _ in solver.run(
                StoppingCriteria(gradient_tolerance=1e-9, objective_tolerance=0, max_passes=800)
            ):
                pass
            actual = await vectors.get(solver.point.position)
    assert np.abs(actual - expected).max() < 1e-6
