"""The solver loop: a descent method chooses directions, and a line search chooses step sizes."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import AsyncIterator, Mapping
from dataclasses import asdict
from typing import Any

from nodes.builtin.solvers.interface import Objective, Summands, Vectors
from nodes.builtin.solvers.line_search import LineSearch, SearchStatus
from nodes.builtin.solvers.method import AcceptedStep, Method, Point, VectorRequest
from nodes.builtin.solvers.stopping import WINDOW, StoppingCriteria, StopReason

MAX_STEPS_PER_ITERATION = 10
"""The maximum number of line searches whose steps make up one iteration.

An iteration normally takes one step. It needs more if rounding hides the decrease of the objective.
"""


class _PassLimitReached(Exception):
    """The line search needs another pass, but `max_passes` is reached."""


class Solver:
    """Minimizes an objective over named vectors, without ever reading their elements.

    Create a solver with `start`, or resume one with `load`. Each line search trial costs one pass
    over the data and two `Vectors.compute` requests.

    Attributes:
        point: The best point so far.
        passes: The number of objective evaluations so far.
        stopped: The reason why the last `run` ended; None before that.
    """

    def __init__(
        self, vectors: Vectors, objective: Objective, method: Method, point: Point, prefix: str
    ) -> None:
        self._vectors = vectors
        self._objective = objective
        self._method = method
        self._prefix = prefix
        self.point = point
        self.passes = 1
        self.stopped: StopReason | None = None
        self._trials = 0
        self._max_passes = math.inf
        self._first_norm = point.gradient_norm
        self._objectives = deque([point.objective], maxlen=WINDOW + 1)
        self._allocated = self._saved = self.live_vectors

    @classmethod
    async def start(
        cls, vectors: Vectors, objective: Objective, method: Method, position: str, prefix: str = ""
    ) -> Solver:
        """Evaluate the initial point, which costs one pass, and return a solver that starts there.

        Args:
            vectors: The vector store.
            objective: The function to minimize.
            method: The descent method.
            position: The name of the initial vector. The solver deletes it once it has a better
                point.
            prefix: Prepended to the solver's vector names, so that solvers can share a store.
        """
        gradient = f"{prefix}g0"
        value = await objective.evaluate(position, gradient)
        [square] = await vectors.compute({}, [(gradient, gradient)])
        point = Point(position, gradient, value, math.sqrt(square))
        return cls(vectors, objective, method, point, prefix)

    @property
    def live_vectors(self) -> list[str]:
        """The names of the vectors that the solver needs in order to continue."""
        return [self.point.position, self.point.gradient, *self._method.vectors]

    async def run(self, criteria: StoppingCriteria) -> AsyncIterator[Point]:
        """Iterate until a stopping criterion is met, and record the reason in `stopped`.

        The objective never increases. After any iteration the caller can `save` the solver or break
        out of the loop. After an exception, resume from the last saved state.

        Args:
            criteria: When to stop. A line search that would exceed `max_passes` is abandoned.

        Yields:
            The new best point after each iteration.
        """
        self.stopped = None
        self._max_passes = math.inf if criteria.max_passes is None else criteria.max_passes
        while (reason := self._stop_reason(criteria)) is None:
            before = self._method.save()
            try:
                descended = await self._descend()
            except _PassLimitReached:
                self._method.load(before)
                reason = StopReason.MAX_PASSES
                break
            if not descended:
                self._method.restart()
                reason = StopReason.LINE_SEARCH_FAILED
                break
            yield self.point
        self.stopped = reason

    def save(self) -> dict[str, Any]:
        """Return the state as JSON-serializable values. Resuming also requires `live_vectors`."""
        return {
            "prefix": self._prefix,
            "point": asdict(self.point),
            "passes": self.passes,
            "trials": self._trials,
            "first_norm": self._first_norm,
            "objectives": list(self._objectives),
            "method": self._method.save(),
        }

    @classmethod
    def load(
        cls, values: Mapping[str, Any], vectors: Vectors, objective: Objective, method: Method
    ) -> Solver:
        """Restore a saved solver, which continues bit-identically.

        Args:
            values: The result of `save`.
            vectors: A store that holds the saved solver's `live_vectors`.
            objective: The function to minimize.
            method: A new instance of the same method, with the same settings.
        """
        method.load(values["method"])
        point = Point(**values["point"])
        loaded = cls(vectors, objective, method, point, values["prefix"])
        loaded.passes = values["passes"]
        loaded._trials = values["trials"]
        loaded._first_norm = values["first_norm"]
        loaded._objectives.clear()
        loaded._objectives.extend(values["objectives"])
        return loaded

    def _stop_reason(self, criteria: StoppingCriteria) -> StopReason | None:
        norm = self.point.gradient_norm
        if not math.isfinite(self.point.objective) or not math.isfinite(norm):
            return StopReason.NOT_FINITE
        relative_norm = norm / self._first_norm if norm else 0.0
        return criteria.reached(self._objectives, relative_norm, self.passes)

    async def _descend(self) -> bool:
        """Run one iteration, which takes steps until the objective is no higher than the best so far.

        One step suffices except near an optimum, where rounding can make the objective appear to rise
        for several steps.

        Returns:
            True if `point` has moved, and False if a line search failed or the steps ran out.
        """
        origin = self.point
        self._saved = self.live_vectors
        for _ in range(MAX_STEPS_PER_ITERATION):
            step = await self._search(origin)
            if step is None and self._method.restart():
                step = await self._search(origin)
            if step is None:
                return False
            origin = step.after
            if origin.objective <= self.point.objective:
                self.point = origin
                self._objectives.append(origin.objective)
                return True
        return False

    async def _search(self, origin: Point) -> AcceptedStep | None:
        """Run a line search along the method's next direction.

        Returns:
            The accepted step, or None if the search failed or the direction does not descend.
        """
        summands, initial_step = self._method.direction(origin)
        direction = f"{self._prefix}d{self._trials + 1}"
        [slope] = await self._create_trial(origin, direction, initial_step, {direction: summands})
        if not slope < 0:
            return None
        search = LineSearch(origin.objective, slope, initial_step, self._method.c2)
        step = await self._evaluate_trial(origin, direction, slope, search)
        while search.status is SearchStatus.CONTINUE:
            await self._create_trial(origin, direction, search.step)
            step = await self._evaluate_trial(origin, direction, slope, search)
        return step

    async def _create_trial(
        self, origin: Point, direction: str, length: float, new: Mapping[str, Summands] = {}
    ) -> list[float]:
        """Create the `new` directions and the next trial position, and delete unused vectors.

        The vectors that were live at the start of this iteration are kept until the next iteration,
        because the caller may have saved a state that refers to them.

        Returns:
            The slope along each of the `new` directions.

        Raises:
            _PassLimitReached: No pass is left for the trial.
        """
        if self.passes >= self._max_passes:
            raise _PassLimitReached
        self._trials += 1
        position = f"{self._prefix}x{self._trials}"
        create = {**new, position: {origin.position: 1.0, direction: length}}
        trial = origin.position, origin.gradient, direction, position
        needed = [*self._saved, *self.live_vectors, *trial]
        drop = [name for name in self._allocated if name not in needed]
        self._allocated = list(dict.fromkeys(needed))
        return await self._vectors.compute(create, [(name, origin.gradient) for name in new], drop)

    async def _evaluate_trial(
        self, origin: Point, direction: str, slope: float, search: LineSearch
    ) -> AcceptedStep | None:
        """Evaluate the objective at the latest trial position, and report it to the line search.

        Returns:
            The step if the line search accepts it, and None otherwise.
        """
        position = f"{self._prefix}x{self._trials}"
        gradient = f"{self._prefix}g{self._trials}"
        objective = await self._objective.evaluate(position, gradient)
        self.passes += 1
        self._allocated.append(gradient)
        if not math.isfinite(objective):
            search.update(objective, math.nan)
            return None
        # A trial above the ceiling cannot be accepted, so only its slope is needed.
        create, dots = VectorRequest({}, ())
        if objective <= search.ceiling:
            create, dots = self._method.request(origin, position, gradient)
        self._allocated.extend(create)
        pairs = [(direction, gradient), (gradient, gradient), *dots]
        products = dict(zip(pairs, await self._vectors.compute(create, pairs), strict=True))
        search.update(objective, products[direction, gradient])
        if search.status is not SearchStatus.ACCEPTED:
            return None
        accepted = Point(position, gradient, objective, math.sqrt(products[gradient, gradient]))
        step = AcceptedStep(
            origin, accepted, direction, search.step, slope, products[direction, gradient]
        )
        self._method.accept(step, products)
        return step
