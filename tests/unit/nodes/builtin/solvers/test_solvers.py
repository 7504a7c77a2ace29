"""Each solver on functions with a known minimum, and its use of the vector store."""

from __future__ import annotations

import json
import math
from collections.abc import Callable, Sequence

import numpy as np
import pytest
from scipy.optimize import minimize, rosen, rosen_der

from nodes.builtin.solvers.conjugate_gradient import ConjugateGradient
from nodes.builtin.solvers.lbfgs import Lbfgs
from nodes.builtin.solvers.line_gradient_descent import LineGradientDescent
from nodes.builtin.solvers.method import Method, Point
from nodes.builtin.solvers.solver import Solver
from nodes.builtin.solvers.stopping import StoppingCriteria, StopReason
from tests.unit.nodes.builtin.solvers.vectors import Array, Function, MemoryVectors

METHODS: dict[str, Callable[[int], Method]] = {
    "lbfgs": lambda size: Lbfgs(),
    "conjugate_gradient": ConjugateGradient,
    "line_gradient_descent": lambda size: LineGradientDescent(),
}
PRECISE = StoppingCriteria(gradient_tolerance=1e-11, objective_tolerance=0, max_passes=2000)
each_method = pytest.mark.parametrize("method", METHODS.values(), ids=METHODS)
fast_methods = pytest.mark.parametrize("method", [METHODS["lbfgs"], ConjugateGradient])


def rosenbrock(x: Array) -> tuple[float, Array]:
    return float(rosen(x)), rosen_der(x)


def quadratic(condition: float, minimum: float = 0.0) -> Callable[[Array], tuple[float, Array]]:
    def function(x: Array) -> tuple[float, Array]:
        curvatures = np.geomspace(1, condition, len(x))
        return minimum + float(curvatures @ (x - 1) ** 2) / 2, curvatures * (x - 1)

    return function


async def solve(
    function: Callable[[Array], tuple[float, Array]],
    method: Callable[[int], Method],
    start: Sequence[float] | Array,
    limits: StoppingCriteria = PRECISE,
    dtype: type[np.floating] = np.float64,
) -> tuple[Solver, MemoryVectors, list[Point]]:
    vectors = MemoryVectors(dtype, start=start)
    objective = Function(vectors, function)
    solver = await Solver.start(vectors, objective, method(len(start)), "start")
    before = solver.point.objective
    iterations = [iteration async for iteration in solver.run(limits)]
    objectives = [before, *(iteration.objective for iteration in iterations)]
    assert objectives == sorted(objectives, reverse=True)
    assert solver.passes == objective.passes
    return solver, vectors, iterations


@fast_methods
@pytest.mark.parametrize("start", [[-1.2, 1.0], [1.3, 0.7, 0.8, 1.9, 1.2] * 2], ids=["2", "10"])
async def test_rosenbrock_minimizer_matches_scipy(
    method: Callable[[int], Method], start: list[float]
) -> None:
    solver, vectors, _ = await solve(rosenbrock, method, start)
    scipy_result = minimize(rosenbrock, start, jac=True, method="BFGS", options={"gtol": 1e-9})
    np.testing.assert_allclose(vectors.arrays[solver.point.position], scipy_result.x, atol=1e-6)


@pytest.mark.parametrize(
    ("name", "condition"),
    [("lbfgs", 1e4), ("conjugate_gradient", 1e4), ("line_gradient_descent", 100)],
)
async def test_ill_conditioned_quadratic_minimizer_matches_scipy(
    name: str, condition: float
) -> None:
    function = quadratic(condition)
    start = np.zeros(10)
    solver, vectors, _ = await solve(function, METHODS[name], start)
    scipy_result = minimize(function, start, jac=True, method="BFGS", options={"gtol": 1e-9})
    np.testing.assert_allclose(vectors.arrays[solver.point.position], scipy_result.x, atol=1e-6)
    assert solver.stopped is StopReason.GRADIENT_TOLERANCE


@each_method
async def test_requests_per_pass_and_vector_count_are_bounded(
    method: Callable[[int], Method],
) -> None:
    limits = StoppingCriteria(max_passes=200)
    solver, vectors, iterations = await solve(rosenbrock, method, [-1.2, 1.0] * 5, limits)
    assert len(iterations) > 20
    assert vectors.requests <= 2 * solver.passes
    assert vectors.max_vectors <= (2 * 11 + 7 if method is METHODS["lbfgs"] else 8)
    assert set(solver.live_vectors) <= set(vectors.arrays)


async def test_lbfgs_requests_only_new_dot_products() -> None:
    solver, vectors, _ = await solve(rosenbrock, METHODS["lbfgs"], [-1.2, 1.0] * 5)
    assert vectors.dots <= (4 * 10 + 7) * solver.passes


@each_method
async def test_resumed_solver_is_bit_identical(method: Callable[[int], Method]) -> None:
    vectors = MemoryVectors(np.float32, start=[-1.2, 1.0] * 5)
    solver = await Solver.start(vectors, Function(vectors, rosenbrock), method(10), "start")
    saved: list[tuple[str, dict[str, Array]]] = []
    iterations = []
    async for iteration in solver.run(StoppingCriteria(max_passes=100)):
        iterations.append(iteration)
        saved.append(
            (json.dumps(solver.save()), {n: vectors.arrays[n] for n in solver.live_vectors})
        )
    for at in (0, 5, 17, len(iterations) - 1):
        state, arrays = saved[at]
        kept = MemoryVectors(np.float32, **arrays)
        loaded = Solver.load(json.loads(state), kept, Function(kept, rosenbrock), method(10))
        assert json.dumps(loaded.save()) == state
        assert [i async for i in loaded.run(StoppingCriteria(max_passes=100))] == iterations[
            at + 1 :
        ]
        assert loaded.save() == solver.save()
        for name in loaded.live_vectors:
            assert kept.arrays[name].tobytes() == vectors.arrays[name].tobytes()


@each_method
async def test_each_criterion_stops_a_resumable_run(method: Callable[[int], Method]) -> None:
    vectors = MemoryVectors(np.float64, start=np.zeros(10))
    objective = Function(vectors, quadratic(30, minimum=1))
    solver = await Solver.start(vectors, objective, method(10), "start")
    first = solver.point.gradient_norm
    assert [i async for i in solver.run(StoppingCriteria(max_passes=1))] == []
    assert solver.stopped is StopReason.MAX_PASSES
    async for _ in solver.run(StoppingCriteria(gradient_tolerance=0, objective_tolerance=1e-2)):
        assert solver.passes == objective.passes
    assert solver.stopped is StopReason.OBJECTIVE_TOLERANCE
    async for _ in solver.run(StoppingCriteria(gradient_tolerance=1e-6, objective_tolerance=0)):
        assert solver.passes == objective.passes
    assert solver.stopped is StopReason.GRADIENT_TOLERANCE
    assert solver.point.gradient_norm <= 1e-6 * first


@each_method
async def test_max_passes_is_respected_and_resumable(
    method: Callable[[int], Method],
) -> None:
    for passes in range(2, 60):
        vectors = MemoryVectors(np.float32, start=[-1.2, 1.0] * 5)
        objective = Function(vectors, rosenbrock)
        solver = await Solver.start(vectors, objective, method(10), "start")
        async for _ in solver.run(
            StoppingCriteria(gradient_tolerance=0, objective_tolerance=-1, max_passes=passes)
        ):
            pass
        if solver.stopped is StopReason.MAX_PASSES:
            assert solver.passes == objective.passes <= passes
        reached = solver.point.objective
        async for _ in solver.run(StoppingCriteria(max_passes=passes + 20)):
            pass
        assert solver.point.objective <= reached


@each_method
async def test_optimal_or_non_finite_start_stops_immediately(
    method: Callable[[int], Method],
) -> None:
    solver, _, iterations = await solve(quadratic(10), method, np.ones(20))
    assert (solver.stopped, iterations) == (StopReason.GRADIENT_TOLERANCE, [])
    solver, _, iterations = await solve(lambda x: (math.nan, x), method, [1.0])
    assert (solver.stopped, iterations) == (StopReason.NOT_FINITE, [])


@each_method
async def test_rounding_stops_a_run_without_other_criteria(
    method: Callable[[int], Method],
) -> None:
    def lifted(x: Array) -> tuple[float, Array]:
        value, slopes = quadratic(10)(x)
        return float(np.float32(1000 + value)), slopes

    solver, vectors, _ = await solve(
        lifted,
        method,
        np.full(20, 3.0),
        StoppingCriteria(gradient_tolerance=0, objective_tolerance=-1),
        np.float32,
    )
    assert solver.stopped in (StopReason.LINE_SEARCH_FAILED, StopReason.GRADIENT_TOLERANCE)
    np.testing.assert_allclose(vectors.arrays[solver.point.position], 1, atol=1e-2)


async def test_prefixed_solvers_share_a_vector_store() -> None:
    vectors = MemoryVectors(np.float64, start=[-1.2, 1.0])
    objective = Function(vectors, rosenbrock)
    first = await Solver.start(vectors, objective, Lbfgs(), "start", prefix="1/")
    async for _ in first.run(StoppingCriteria(max_passes=10)):
        pass
    second = await Solver.start(vectors, objective, Lbfgs(), first.point.position, prefix="2/")
    async for _ in second.run(PRECISE):
        pass
    assert second.point.objective < 1e-12


@each_method
async def test_saved_vectors_survive_until_next_iteration(
    method: Callable[[int], Method],
) -> None:
    vectors = MemoryVectors(np.float64, start=[-1.2, 1.0] * 5)
    objective = Function(vectors, rosenbrock)
    solver = await Solver.start(vectors, objective, method(10), "start")
    kept = solver.live_vectors

    def watched(x: Array) -> tuple[float, Array]:
        assert set(kept) <= set(vectors.arrays)
        return rosenbrock(x)

    objective.function = watched
    async for _ in solver.run(StoppingCriteria(max_passes=60)):
        kept = solver.live_vectors
