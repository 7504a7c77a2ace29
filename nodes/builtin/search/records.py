"""What a search stores: its settings, and one record per trial."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, get_args

from pydantic import Field

from nodes.builtin.data.schema import Reading
from nodes.builtin.search.space import Point, Range, Space, count_points
from paramserver.errors import UserError

Sampler = Literal["grid", "random", "tpe"]
DEFAULT_TRIALS = 20
MAX_TRIALS = 10_000


@dataclass(frozen=True, slots=True)
class Settings:
    """Everything that determines a search's trials.

    Attributes:
        recipe: The explicitly set keys of the recipe that the trials vary.
        space: The keys that the trials vary, and the values to try.
        sampler: How the points are chosen.
        trials: The number of trials.
        prune: Whether unpromising trials are stopped early.
        workers: The number of workers that determines the default of ``train.microbatches``.
        data: The fingerprint of the recipe's dataset.
        metric: The validation metric that ranks the trials.
        reading: The version of the rules by which the data is read.
    """

    recipe: dict[str, Any]
    space: Space
    sampler: Sampler
    trials: Annotated[int, Field(gt=0, le=MAX_TRIALS)]
    prune: bool
    workers: Annotated[int, Field(gt=0)]
    data: str
    metric: str = "loss"
    reading: Reading = 1


@dataclass(frozen=True, slots=True)
class Trial:
    """One trial of a search: the values of the searched keys, and the result of training with them.

    Attributes:
        number: Its position in the search, from 1.
        params: The value of each searched key.
        status: "done", "pruned" or "failed", or "unfinished" while the trial has no outcome.
        score: The validation metric of its model. For a pruned trial, it is the metric at the epoch
            when it was pruned, or None if the metric is not computed after each epoch.
        loss: The validation loss of its model, which breaks ties.
        epochs: Completed epochs.
        seconds: Training time.
        error: Why it failed.
        curve: The recipe's `early_stopping.metric` by epoch, for the epochs that `is_compared` selects.
        test: The test metrics of its model. Only those of the best trial are ever shown.
    """

    number: Annotated[int, Field(gt=0)]
    params: Point
    status: Literal["unfinished", "done", "pruned", "failed"] = "unfinished"
    score: float | None = None
    loss: float | None = None
    epochs: int = 0
    seconds: float = 0.0
    error: str | None = None
    curve: dict[int, float] = field(default_factory=dict)
    test: dict[str, float] = field(default_factory=dict)


def is_compared(epoch: int) -> bool:
    """Return True if trials are compared after this epoch.

    They are compared after each of the epochs 1 to 31, and then 16 times whenever the number of epochs
    doubles. That keeps the curves of long runs small.
    """
    return epoch > 0 and epoch % (1 << max(epoch.bit_length() - 5, 0)) == 0


def ranked(trials: Iterable[Trial], *, maximize: bool) -> list[Trial]:
    """Sort trials from best to worst score, with completed trials ahead of pruned and failed ones."""

    def key(trial: Trial) -> tuple[int, float, float, int]:
        group = ("done", "pruned", "failed", "unfinished").index(trial.status)
        score = trial.score or 0.0
        return group, -score if maximize else score, trial.loss or 0.0, trial.number

    return sorted(trials, key=key)


def choose_sampler(space: Space, sampler: str | None, trials: int | None) -> tuple[Sampler, int]:
    """Return a search's sampler and number of trials. An argument that is None gets its default.

    Raises:
        UserError: They are invalid, or do not fit the space.
    """
    size = count_points(space)
    if sampler is None:
        ranges = any(isinstance(dimension, Range) for dimension in space.values())
        sampler = "tpe" if ranges or trials is not None else "grid"
    names: tuple[Sampler, ...] = get_args(Sampler)
    if sampler not in names:
        raise UserError(f"--sampler {sampler}: use one of {', '.join(names)}")
    if trials is not None and not (isinstance(trials, int) and 0 < trials <= MAX_TRIALS):
        raise UserError(f"--trials {trials}: must be an integer from 1 to {MAX_TRIALS:,}")
    if sampler != "grid":
        return names[names.index(sampler)], int(min(trials or DEFAULT_TRIALS, size))
    if size > MAX_TRIALS:
        raise UserError(
            f"a grid has at most {MAX_TRIALS:,} points: list a few values for each key, or use "
            "--sampler tpe"
        )
    if trials not in (None, size):
        raise UserError(f"--trials {trials}: a grid tries all its {size:,} points: omit --trials")
    return "grid", int(size)
