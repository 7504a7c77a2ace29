"""The result of a search, and its table as text and as CSV."""

from __future__ import annotations

from dataclasses import asdict, dataclass, field
from functools import cached_property
from typing import Any

from nodes.builtin.inference.trained import TrainedModel, load
from nodes.builtin.search.records import Trial
from nodes.builtin.search.space import format_value
from paramserver.base import encode_json, escape_formula, format_columns, format_csv_row
from paramserver.errors import NotReady

MAX_TABLE_ROWS = 30
"""The terminal shows this many of the best trials."""


@dataclass(repr=False)
class SearchResult:
    """The outcome of a search, as printed by ``--json`` and saved in ``result.json``.

    Attributes:
        recipe: The recipe's name.
        status: "done", "stopped" or "failed".
        error: Why the search failed, or None.
        metric: The validation metric that ranks the trials.
        keys: The recipe keys that were searched.
        trials: One row per trial, the best first, as ``pandas.DataFrame`` accepts them: ``trial``
            (its number), ``status`` ("done", "pruned", "failed" or, in a search that was stopped,
            "unfinished"), ``score``, the value of each key, ``epochs``, ``seconds`` of training,
            and ``error``.
        best: The row of the best trial that is done, or None.
        test_metrics: The metrics of the best trial's model on the test data.
        warnings: The keys that had little or no effect, one line each.
        settings: The best trial's recipe with all defaults filled in, or None.
        output: The search's directory.
        recipe_file: Path of the best trial's recipe, or None.
        model_file: Path of its model, or None.
        table_file: Path of ``trials`` as CSV, or None.
        plot_file: Path of the plot, or None.
        resume: The command that continues an unfinished search, or None.
    """

    recipe: str
    status: str = "failed"
    error: str | None = None
    metric: str | None = None
    keys: list[str] = field(default_factory=list)
    trials: list[dict[str, Any]] = field(default_factory=list)
    best: dict[str, Any] | None = None
    test_metrics: dict[str, float] = field(default_factory=dict)
    warnings: list[str] = field(default_factory=list)
    settings: dict[str, object] | None = None
    output: str | None = None
    recipe_file: str | None = None
    model_file: str | None = None
    table_file: str | None = None
    plot_file: str | None = None
    resume: str | None = None

    def __repr__(self) -> str:
        title = f"<SearchResult {self.output}: {self.status}>"
        return "\n".join([title, *format_table(self), *self.warnings])

    @cached_property
    def model(self) -> TrainedModel:
        """The best trial's model, as `paramserver.load` returns it."""
        if self.model_file is None:
            raise NotReady("the search left no model")
        return load(self.model_file)

    def to_json(self) -> str:
        """Return the result as one line of JSON."""
        return encode_json(asdict(self)).decode()


def row_of(trial: Trial) -> dict[str, Any]:
    """Return a trial's row in `SearchResult.trials`."""
    return {
        "trial": trial.number,
        "status": trial.status,
        "score": trial.score,
        **trial.params,
        "epochs": trial.epochs,
        "seconds": round(trial.seconds, 3),
        "error": trial.error,
    }


def format_score(score: float | None) -> str:
    """Format a validation metric; very small and very large ones keep their leading digits."""
    if score is None:
        return ""
    return f"{score:.4f}" if 0.01 <= abs(score) < 1e4 else f"{score:.3g}"


def format_table(result: SearchResult) -> list[str]:
    """Return the lines of a table of the best trials; none if there is no trial."""
    if not result.trials:
        return []
    rows = [["trial", "status", f"val {result.metric}", *result.keys, "epochs"]]
    for row in result.trials[:MAX_TABLE_ROWS]:
        values = (format_value(row[key]) for key in result.keys)
        epochs = str(row["epochs"]) if row["status"] != "unfinished" else ""
        rows.append([str(row["trial"]), row["status"], format_score(row["score"]), *values, epochs])
    more = len(result.trials) - MAX_TABLE_ROWS
    lines = format_columns(rows, f"><>{'<' * len(result.keys)}>")
    return [*lines, f"and {more:,} more"] if more > 0 else lines


def format_csv(result: SearchResult) -> str:
    """Return all trials as CSV, with exact scores."""
    values = (
        ["" if value is None else format_value(value) for value in row.values()]
        for row in result.trials
    )
    return "".join(format_csv_row(map(escape_formula, row)) for row in (result.trials[0], *values))
