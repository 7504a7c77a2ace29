"""Metrics for a person: what one wants to see first; ``--json`` has the rest."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any

from paramserver.training.result import Result

MAX_SHOWN = 20
"""The most classes or targets that have a line, and the most classes whose confusion is shown."""

SUMMARY: dict[str, Callable[[Mapping[str, Any]], float | None]] = {
    "macro F1": lambda found: found["macro"]["f1"],
    "ROC AUC": lambda found: found["roc_auc"],
    "Matthews": lambda found: found["mcc"],
    "top 5": lambda found: found["top_5"],
}
"""The figures of a classification beside accuracy and loss, by what a person calls them."""


def summary(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Return those figures of `SUMMARY` that a classification has."""
    found = {name: figure(metrics) for name, figure in SUMMARY.items()}
    return {name: value for name, value in found.items() if value is not None}


def format_report(metrics: Mapping[str, Any]) -> str:
    """Return the metrics of `nodes.reports.evaluation.evaluate_model` as lines of text."""
    return "\n".join(_regression(metrics) if "mse" in metrics else _classification(metrics))


def _classification(metrics: Mapping[str, Any]) -> list[str]:
    rows, majority = metrics["rows"], metrics["majority"]
    name = shown(majority["name"])
    lines = [
        f"rows {rows:,}  accuracy {metrics['accuracy']:.4f}  loss {metrics['loss']:.4f}",
        "  ".join(f"{name} {value:.4f}" for name, value in summary(metrics).items()),
        f"always answering {name}: accuracy {majority['accuracy']:.4f}",
    ]
    classes = [{**one, "name": shown(one["name"])} for one in metrics["classes"]]
    if len(classes) > MAX_SHOWN:
        there = sorted(
            (one for one in classes if one["rows"]), key=lambda one: (one["f1"], -one["rows"])
        )
        worst = there[:MAX_SHOWN]
        lines.append(f"the {len(worst)} classes of {len(classes):,} with the lowest F1:")
        return lines + _by_class(worst)
    return lines + _by_class(classes) + _confusion(classes, metrics["confusion"], rows)


def _by_class(classes: Sequence[Mapping[str, Any]]) -> list[str]:
    width = max(len("class"), *(len(one["name"]) for one in classes))
    return [
        f"{'class':<{width}}     rows  precision  recall      f1",
        *(
            f"{one['name']:<{width}}  {one['rows']:>7,}  {one['precision']:>9.4f}"
            f"  {one['recall']:>6.4f}  {one['f1']:>6.4f}"
            for one in classes
        ),
    ]


def _confusion(
    classes: Sequence[Mapping[str, Any]], matrix: Sequence[Sequence[int]], rows: int
) -> list[str]:
    width = max(len("class"), *(len(one["name"]) for one in classes))
    cell = max(len(str(rows)), *(len(one["name"]) for one in classes)) + 1
    return [
        "true class, by what it was taken for:",
        " " * width + "".join(f"{one['name']:>{cell}}" for one in classes),
        *(
            f"{one['name']:<{width}}" + "".join(f"{count:>{cell}}" for count in counts)
            for one, counts in zip(classes, matrix, strict=True)
        ),
    ]


def _regression(metrics: Mapping[str, Any]) -> list[str]:
    lines = [
        f"rows {metrics['rows']:,}  R2 {_r2(metrics)}  mean absolute error {metrics['mae']:.6g}  "
        f"mean squared error {metrics['mse']:.6g}"
    ]
    targets = metrics["targets"]
    if 1 < len(targets) <= MAX_SHOWN:
        lines.append("target      R2  mean absolute error  mean squared error")
        lines += [
            f"{number:>6}  {_r2(one):>6}  {one['mae']:>19.6g}  {one['mse']:>18.6g}"
            for number, one in enumerate(targets)
        ]
    return [*lines, "R2 is 1 for perfect answers, and 0 for always answering the mean"]


def _r2(found: Mapping[str, Any]) -> str:
    return f"{found['r2']:.4f}" if found["r2"] is not None else "none"


def shown(name: str) -> str:
    """Return a class's name as it can stand in a line: characters that cannot be seen are quoted."""
    return name if name.isprintable() and name.strip() == name else repr(name)


def headline(result: Result) -> str:
    """Return the main test metrics of a run that has some, as one line."""
    metrics, loss = result.metrics, f"loss {result.test_loss:.4f}"
    if "macro" in metrics:
        return f"accuracy {result.accuracy:.4f}  test {loss}  macro F1 {metrics['macro']['f1']:.4f}"
    if "targets" in metrics:
        r2 = f"R2 {metrics['r2']:.4f}  " if metrics["r2"] is not None else ""
        return f"{r2}mean absolute error {metrics['mae']:.6g}  {loss}"
    return "  test ".join(f"{name} {value:.4f}" for name, value in sorted(metrics.items()))
