"""The Python API for hyperparameter search: `paramserver.search`."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any

from nodes.builtin.api.arguments import (
    RecipeArguments,
    RecipeSource,
    keyword_flags,
    sort_sources,
    source_name,
)
from nodes.builtin.api.notebook import reporting
from nodes.builtin.data.readers.in_memory import InMemoryData
from nodes.builtin.models.config import ModelConfig
from nodes.builtin.search.report import SearchResult
from nodes.builtin.search.session import SearchSession
from nodes.builtin.search.space import parse_space
from nodes.run import reraise_signal
from paramserver.base import to_builtin
from paramserver.errors import UserError

CALLER = "paramserver.search"


def search(
    recipe: RecipeSource | InMemoryData | None = None,
    over: Mapping[str, Iterable[object] | str] | None = None,
    *,
    data: InMemoryData | None = None,
    model: ModelConfig | None = None,
    sampler: str | None = None,
    trials: int | None = None,
    prune: bool | None = None,
    metric: str | None = None,
    parallel: int = 1,
    output: str | Path | None = None,
    resume: str | Path | None = None,
    progress: bool = True,
    **overrides: Any,
) -> SearchResult:
    """Train a recipe with different values of some keys, and block until the best one is known.

    Needs the extra ``search``. Ctrl-C or SIGTERM stops the search gracefully, and a second signal
    stops it immediately; the signal is then re-raised.

    Args:
        recipe: As for `paramserver.train`.
        over: For each dotted recipe key, a list of values, or a range as text: ``"0.0:0.5"``,
            ``"1e-4:1e-1:log"``, or ``"16:256"`` for integers.
        data: A data frame or arrays, as for `paramserver.train`.
        model: A model that replaces the recipe's.
        sampler: "grid", "random" or "tpe" (Bergstra et al. 2011). Defaults to "grid" if ``over``
            has only lists and ``trials`` is not given, and otherwise to "tpe".
        trials: The number of trials, 20 by default. A grid search tries all combinations instead.
        prune: Stop trials that are worse than the median. This is the default, except in a grid search.
        metric: The validation metric that ranks the trials, such as "loss", "accuracy", "roc_auc",
            "macro_f1" or "mae". The first two also set ``early_stopping.metric``.
        parallel: The number of trials at a time. Each has its own peers.
        output: The search's directory; defaults to a new one under ``runs/``.
        resume: The directory of a search to continue, instead of ``recipe`` and ``over``. Pass
            ``parallel`` and the cluster manager again; ``trials`` may be raised.
        progress: Show progress on stderr, or below the cell in a notebook. Warnings are always shown.
        **overrides: Recipe keys for all trials, as for `paramserver.train`: ``epochs=10``,
            ``on="ray"``, ``peers=1``.

    Returns:
        The table of trials, and the best recipe and model.

    Raises:
        UserError: The recipe, the data, a key or one of its values is invalid.
        NotReady: The extra is missing, no device is usable, or the cluster manager is unreachable.
        ParamserverError: Every trial failed, or a trial kept losing its peers.
        KeyboardInterrupt: Ctrl-C stopped the search; the message names its directory.

    Example:
        ```python
        found = paramserver.search("digits", {"train.learning_rate": [0.1, 0.01]}, parallel=2)
        print(found.best, found.model)
        ```
    """
    source = None
    if resume is None:
        source, data = sort_sources(CALLER, recipe, data)
        space = parse_space(over or {})
    elif any(given is not None for given in (recipe, over, data, model, sampler, prune)):
        raise UserError(f"{CALLER}: a resumed search keeps its recipe, data, keys and sampler")
    flags = keyword_flags(CALLER, overrides, search.__kwdefaults__, {})
    trials, prune, parallel = to_builtin((trials, prune, parallel))
    session = SearchSession(SearchResult(source_name(source)), output, resume, parallel)
    with reporting(progress=progress), session.lock:
        if resume is not None:
            session.resume((), flags, trials, metric)
        else:
            session.check_unused()
            given = RecipeArguments(CALLER, source, data, model, flags)
            with given.open(session.directory, session.lock.track) as (loaded, schema):
                if schema is not None:
                    raise UserError(f"{CALLER}: pass a data frame or arrays, not a Dataset")
                session.create(loaded, space, sampler, trials, prune, metric)
        session.run(live=progress)
    if session.signals:
        reraise_signal(session.signals[0], "the search", session.directory)
    return session.result
