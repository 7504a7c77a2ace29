"""Human-readable evaluation reports with the main metrics; ``--json`` prints all of them."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from paramserver.training import Result

MAX_LISTED = 20
"""Maximum number of classes or targets listed, and of classes in a printed confusion matrix."""


def summary_metrics(metrics: Mapping[str, Any]) -> dict[str, float]:
    """Return a classifier's defined metrics to report beside accuracy and loss, by display name."""
    values = {
        "balanced accuracy": metrics["balanced_accuracy"] if _trades(metrics) else None,
        "macro F1": metrics["macro"]["f1"],
        "ROC AUC": metrics["roc_auc"],
        "MCC": metrics.get("mcc"),
        "top-5 accuracy": metrics.get("top_5"),
    }
    return {name: value for name, value in values.items() if value is not None}


def format_report(metrics: Mapping[str, Any]) -> str:
    """Format the result of `evaluate_model` as a multi-line report."""
    lines = _regression(metrics) if "mse" in metrics else _classification(metrics)
    return "\n".join([*lines, *format_warnings(metrics)])


def describe_baseline(metrics: Mapping[str, Any]) -> tuple[str, str]:
    """Return a label for the best constant prediction, and a line with its metrics."""
    baseline = metrics["baseline"]
    if "mse" in baseline:
        return "baseline (always the mean)", f"R2 0  mean squared error {baseline['mse']:.6g}"
    if "hamming_loss" in baseline:
        scores = f"Hamming loss {baseline['hamming_loss']:.4f}  loss {baseline['loss']:.4f}"
        return "baseline (always each class's frequency)", scores
    return (
        f"baseline (always {_display_name(baseline['class'])})",
        f"accuracy {baseline['accuracy']:.4f}  loss {baseline['loss']:.4f}"
        + (f"  balanced accuracy {baseline['balanced_accuracy']:.4f}" if _trades(metrics) else ""),
    )


def _trades(metrics: Mapping[str, Any]) -> bool:
    """Return True if a classifier is less accurate than always predicting the most frequent class.

    Class weights can cause this on purpose, so the report then also shows the balanced accuracy.
    """
    return "accuracy" in metrics and bool(metrics["accuracy"] < metrics["baseline"]["accuracy"])


def format_warnings(metrics: Mapping[str, Any]) -> list[str]:
    """Return a line for each of the warnings in `metrics`."""
    return [f"warning: {line}" for line in metrics.get("warnings", ())]


def _classification(metrics: Mapping[str, Any]) -> list[str]:
    rows = metrics["rows"]
    main = _multilabel(metrics) if "hamming_loss" in metrics else {"accuracy": metrics["accuracy"]}
    main["loss"] = metrics["loss"]
    lines = [
        "  ".join([f"rows {rows:,}", *(f"{name} {value:.4f}" for name, value in main.items())]),
        "  ".join(f"{name} {value:.4f}" for name, value in summary_metrics(metrics).items()),
        ": ".join(describe_baseline(metrics)),
    ]
    classes = [{**entry, "name": _display_name(entry["name"])} for entry in metrics["classes"]]
    if len(classes) > MAX_LISTED:
        present = sorted(
            (entry for entry in classes if entry["rows"]),
            key=lambda entry: (entry["f1"], -entry["rows"]),
        )
        worst = present[:MAX_LISTED]
        lines.append(f"the {len(worst)} classes of {len(classes):,} with the lowest F1:")
        return lines + _class_table(worst)
    matrix = metrics.get("confusion")
    return (
        lines + _class_table(classes) + (_confusion_matrix(classes, matrix, rows) if matrix else [])
    )


def _multilabel(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Return the main metrics of a multi-label classification, by display name."""
    return {
        "micro F1": metrics["micro"]["f1"],
        "subset accuracy": metrics["subset_accuracy"],
        "Hamming loss": metrics["hamming_loss"],
    }


def _class_table(classes: Sequence[Mapping[str, Any]]) -> list[str]:
    width = max(len("class"), *(len(entry["name"]) for entry in classes))
    return [
        f"{'class':<{width}}     rows  precision  recall      f1",
        *(
            f"{entry['name']:<{width}}  {entry['rows']:>7,}  {entry['precision']:>9.4f}"
            f"  {entry['recall']:>6.4f}  {entry['f1']:>6.4f}"
            for entry in classes
        ),
    ]


def _confusion_matrix(
    classes: Sequence[Mapping[str, Any]], matrix: Sequence[Sequence[int]], rows: int
) -> list[str]:
    width = max(len("class"), *(len(entry["name"]) for entry in classes))
    cell = max(len(str(rows)), *(len(entry["name"]) for entry in classes)) + 1
    return [
        "confusion matrix (rows: true class, columns: predicted class):",
        " " * width + "".join(f"{entry['name']:>{cell}}" for entry in classes),
        *(
            f"{entry['name']:<{width}}" + "".join(f"{count:>{cell}}" for count in counts)
            for entry, counts in zip(classes, matrix, strict=True)
        ),
    ]


def _regression(metrics: Mapping[str, Any]) -> list[str]:
    lines = [
        f"rows {metrics['rows']:,}  R2 {_r2(metrics)}  mean absolute error {metrics['mae']:.6g}  "
        f"mean squared error {metrics['mse']:.6g}"
    ]
    targets = metrics["targets"]
    if 1 < len(targets) <= MAX_LISTED:
        names = [_display_name(entry["name"]) for entry in targets]
        width = max(map(len, ["target", *names]))
        lines.append(f"{'target':>{width}}      R2  mean absolute error  mean squared error")
        lines += [
            f"{name:>{width}}  {_r2(entry):>6}  {entry['mae']:>19.6g}  {entry['mse']:>18.6g}"
            for name, entry in zip(names, targets, strict=True)
        ]
    return [*lines, ": ".join(describe_baseline(metrics))]


def _r2(metrics: Mapping[str, Any]) -> str:
    return f"{metrics['r2']:.4f}" if metrics["r2"] is not None else "none"


def _display_name(name: str) -> str:
    """Return a class name for display, quoted if it has unprintable characters or outer spaces."""
    return name if name.isprintable() and name.strip() == name else repr(name)


def main_metrics(result: Result) -> dict[str, float | None]:
    """Return the test metrics to show in a run's summary, by display name.

    For a built-in model these are a few headline metrics, and for any other model all of its metrics.
    """
    metrics = result.metrics
    if "hamming_loss" in metrics:
        return _multilabel(metrics) | {"loss": result.test_loss}
    if "macro" in metrics:
        return {"accuracy": result.accuracy, "loss": result.test_loss}
    if "targets" in metrics:
        return {
            "R2": metrics["r2"],
            "mean absolute error": metrics["mae"],
            "mean squared error": metrics["mse"],
            "loss": result.test_loss,
        }
    return dict(sorted(metrics.items()))


def format_test_summary(result: Result) -> str:
    """Return the main test metrics of an evaluated run as one line."""
    fields = [
        f"{name} {value:{'.6g' if name.endswith(' error') else '.4f'}}"  # in target units
        for name, value in main_metrics(result).items()
        if value is not None
    ]
    if "macro" in result.metrics:
        summary = summary_metrics(result.metrics)
        more = [
            f"{name} {summary[name]:.4f}"
            for name in ("balanced accuracy", "macro F1", "ROC AUC")
            if name in summary
        ]
        return "  ".join(["  test ".join(fields), *more])
    return "  ".join(fields)
