"""The solvers on logistic regression with real data, in float32."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from scipy.optimize import minimize

from nodes.builtin.solvers.conjugate_gradient import ConjugateGradient
from nodes.builtin.solvers.lbfgs import Lbfgs
from nodes.builtin.solvers.method import Method
from nodes.builtin.solvers.solver import Solver
from nodes.builtin.solvers.stopping import StoppingCriteria
from tests.unit.nodes.builtin.solvers.logistic import LogisticRegression
from tests.unit.nodes.builtin.solvers.vectors import Function, MemoryVectors

MINIMA = {"agaricus": 98.47967310, "a9a": 10528.57243054}


@pytest.fixture(scope="module", params=MINIMA)
def problem(request: pytest.FixtureRequest, data_dir: Path) -> tuple[LogisticRegression, float]:
    name = request.param
    path = data_dir / name / f"{name}.train.libsvm"
    if not path.is_file():
        pytest.skip(f"no {name}: PARAMSERVER_DATA has no {path}")
    return LogisticRegression(path), MINIMA[name] * (1 + 1e-6)


async def passes(function: LogisticRegression, goal: float, method: Method) -> int:
    """Return the number of passes until the objective reaches `goal`."""
    vectors = MemoryVectors(np.float32, start=np.zeros(function.size))
    solver = await Solver.start(vectors, Function(vectors, function), method, "start")
    async for point in solver.run(StoppingCriteria()):
        if point.objective <= goal:
            return solver.passes
    pytest.fail(f"{solver} stopped above {goal}: {solver.stopped}")


async def test_lbfgs_pass_count_is_close_to_scipy(
    problem: tuple[LogisticRegression, float],
) -> None:
    function, goal = problem
    scipy_passes = 0

    def until_goal(weights: np.ndarray) -> tuple[float, np.ndarray]:
        nonlocal scipy_passes
        scipy_passes += 1
        value, gradient = function(weights)
        if value <= goal:
            raise StopIteration
        return value, gradient.astype(float)

    with pytest.raises(StopIteration):
        minimize(until_goal, np.zeros(function.size), jac=True, method="L-BFGS-B", tol=1e-12)
    ours = await passes(function, goal, Lbfgs())
    print(f"L-BFGS: {ours} passes, scipy's {scipy_passes}")
    # Reordering the columns changes the rounding, and either count by up to 10 %.
    assert ours <= 1.25 * scipy_passes


async def test_conjugate_gradient_reaches_the_minimum(
    problem: tuple[LogisticRegression, float],
) -> None:
    function, goal = problem
    ours = await passes(function, goal, ConjugateGradient(function.size))
    print(f"conjugate gradient: {ours} passes")
    assert ours <= 1200
