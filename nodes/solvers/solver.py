"""The run of a solver: a method's directions, and a line search along each."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import AsyncIterator, Mapping
from dataclasses import asdict, dataclass
from typing import Any

from nodes.solvers.interface import Objective, Terms, Vectors
from nodes.solvers.line_search import LineSearch, Verdict
from nodes.solvers.method import Method, Point, Step, Wanted
from nodes.solvers.stopping import WINDOW, StoppingCriteria, StopReason

MAX_STEPS = 10
"""Steps that an iteration may take: rounding can make the objective look higher after some of them."""


class _UsedUp(Exception):
    """The search needs one more pass than there are."""


@dataclass(frozen=True, slots=True)
class Iteration:
    """What is known after an accepted step; ``step`` is its length as a multiple of the direction."""

    number: int
    objective: float
    gradient_norm: float
    step: float
    passes: int


class Solver:
    """Minimizes an objective over vectors that it never sees.

    `start` makes one, or `load` from what `save` returned. ``point`` is the lowest one so far.
    ``passes`` counts evaluations of the objective. ``stopped`` says why the last run ended. A trial
    costs one pass, and two requests to the vectors.
    """

    def __init__(
        self, vectors: Vectors, objective: Objective, method: Method, point: Point, prefix: str
    ) -> None:
        self._vectors, self._objective, self._method = vectors, objective, method
        self._prefix = prefix
        self.point = point
        self.passes = 1
        self.stopped: StopReason | None = None
        self._iterations = 0
        self._trials = 0
        self._most_passes = math.inf
        self._first_norm = point.gradient_norm
        self._objectives = deque([point.objective], maxlen=WINDOW + 1)
        self._there = self._saved = self.live_vectors

    def __repr__(self) -> str:
        return f"<Solver: {self._method!r}, iteration {self._iterations}, {self.point}>"

    @classmethod
    async def start(
        cls,
        vectors: Vectors,
        objective: Objective,
        method: Method,
        position: str,
        prefix: str = "",
    ) -> Solver:
        """Return a solver that begins at the vector ``position``, after a pass there.

        The solver drops that vector once it has a lower point. The names of its own begin with
        ``prefix``, which keeps apart solvers over the same vectors.
        """
        gradient = f"{prefix}g0"
        value = await objective.evaluate(position, gradient)
        [square] = await vectors.compute({}, [(gradient, gradient)])
        point = Point(position, gradient, value, math.sqrt(square))
        return cls(vectors, objective, method, point, prefix)

    @property
    def live_vectors(self) -> list[str]:
        """The vectors that the solver needs to go on; it has no use for others."""
        return [self.point.position, self.point.gradient, *self._method.vectors]

    async def run(self, limits: StoppingCriteria) -> AsyncIterator[Iteration]:
        """Yield each accepted step, up to the first limit; ``stopped`` names it then.

        The objective never rises. With each iteration the caller may save the solver, or leave the run.
        After an error in between, go on from what was saved. A search that needs more passes than
        the limits allow is given up.
        """
        self.stopped = None
        self._most_passes = math.inf if limits.max_passes is None else limits.max_passes
        while self.stopped is None:
            self.stopped = self._reached(limits)
            if self.stopped is not None:
                return
            before = self._method.save()
            try:
                iteration = await self._descend()
            except _UsedUp:
                self._method.load(before)
                self.stopped = StopReason.MAX_PASSES
                return
            if iteration is not None:
                yield iteration
            else:
                self._method.restart()
                self.stopped = StopReason.LINE_SEARCH_FAILED

    def save(self) -> dict[str, Any]:
        """Return the state as JSON-able values, for `load`; the vectors in `live_vectors` belong to it."""
        return {
            "prefix": self._prefix,
            "point": asdict(self.point),
            "passes": self.passes,
            "iterations": self._iterations,
            "trials": self._trials,
            "first_norm": self._first_norm,
            "objectives": list(self._objectives),
            "method": self._method.save(),
        }

    @classmethod
    def load(
        cls, values: Mapping[str, Any], vectors: Vectors, objective: Objective, method: Method
    ) -> Solver:
        """Return the solver whose state `save` returned; it goes on as that one would have, to the bit.

        ``method`` is a new one, with the same settings.
        """
        method.load(values["method"])
        loaded = cls(vectors, objective, method, Point(**values["point"]), values["prefix"])
        loaded.passes = values["passes"]
        loaded._iterations = values["iterations"]
        loaded._trials = values["trials"]
        loaded._first_norm = values["first_norm"]
        loaded._objectives.clear()
        loaded._objectives.extend(values["objectives"])
        return loaded

    def _reached(self, limits: StoppingCriteria) -> StopReason | None:
        norm = self.point.gradient_norm
        if not math.isfinite(self.point.objective) or not math.isfinite(norm):
            return StopReason.NOT_FINITE
        share = norm / self._first_norm if norm else 0.0
        return limits.reached(self._objectives, share, self.passes)

    async def _descend(self) -> Iteration | None:
        """Take steps until one ends no higher than the lowest point; return None if none does.

        The first one does, except near an optimum, where rounding hides the gain of several steps.
        """
        here, self._saved = self.point, self.live_vectors
        for _ in range(MAX_STEPS):
            step = await self._search(here)
            if step is None and self._method.restart():
                step = await self._search(here)
            if step is None:
                return None
            here = step.after
            if here.objective <= self.point.objective:
                self.point = here
                self._objectives.append(here.objective)
                self._iterations += 1
                return Iteration(
                    self._iterations, here.objective, here.gradient_norm, step.length, self.passes
                )
        return None

    async def _search(self, here: Point) -> Step | None:
        """Search along the method's next direction; return the accepted step, None without one."""
        terms, first = self._method.direction(here)
        direction = f"{self._prefix}d{self._trials + 1}"
        [slope] = await self._place(here, direction, first, {direction: terms})
        if not slope < 0:
            return None
        search = LineSearch(here.objective, slope, first, self._method.flatness)
        step = await self._try(here, direction, slope, search)
        while search.verdict is Verdict.GO_ON:
            await self._place(here, direction, search.step)
            step = await self._try(here, direction, slope, search)
        return step

    async def _place(
        self, here: Point, direction: str, length: float, new: Mapping[str, Terms] = {}
    ) -> list[float]:
        """Make the position of the next trial, and drop what is of no more use.

        What the caller may have saved stays until the next iteration.

        Returns the slopes along the ``new`` directions, which are made before.

        Raises:
            _UsedUp: no pass is left for the trial.
        """
        if self.passes >= self._most_passes:
            raise _UsedUp
        self._trials += 1
        position = f"{self._prefix}x{self._trials}"
        made = {**new, position: {here.position: 1.0, direction: length}}
        needed = [
            *self._saved,
            *self.live_vectors,
            here.position,
            here.gradient,
            direction,
            position,
        ]
        dropped = [name for name in self._there if name not in needed]
        self._there = list(dict.fromkeys(needed))
        return await self._vectors.compute(made, [(name, here.gradient) for name in new], dropped)

    async def _try(
        self, here: Point, direction: str, slope: float, search: LineSearch
    ) -> Step | None:
        """Evaluate the objective where `_place` has been; return the step if the search accepts it."""
        position, gradient = f"{self._prefix}x{self._trials}", f"{self._prefix}g{self._trials}"
        objective = await self._objective.evaluate(position, gradient)
        self.passes += 1
        self._there.append(gradient)
        if not math.isfinite(objective):
            search.take(objective, math.nan)
            return None
        # What is too high will not be accepted: then the slope is enough.
        low = objective <= search.ceiling
        made, dots = self._method.wanted(here, position, gradient) if low else Wanted({}, ())
        self._there.extend(made)
        asked = [(direction, gradient), (gradient, gradient), *dots]
        products = dict(zip(asked, await self._vectors.compute(made, asked), strict=True))
        search.take(objective, products[direction, gradient])
        if search.verdict is not Verdict.ACCEPTED:
            return None
        there = Point(position, gradient, objective, math.sqrt(products[gradient, gradient]))
        step = Step(here, there, direction, search.step, slope, products[direction, gradient])
        self._method.accept(step, products)
        return step
