"""The base class of progress displays, and the text formatting that they share."""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Callable

from paramserver.base import Clock, pluralize
from paramserver.scheduler import EpochEnd, RunDocument, TimeDocument, workers_in_use
from paramserver.training import Event, with_validation

MAX_SHOWN_METRICS = 32
LINE_WIDTH = 80
"""Optional fields are omitted from a line that would be wider than this many columns."""


class ProgressDisplay:
    """An event sink that displays a run; this base class displays nothing.

    Keep it open as a context manager while the run is displayed.
    """

    def __enter__(self) -> ProgressDisplay:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def __call__(self, event: Event) -> None:
        """Display an event."""

    def show_script_status(self, status: str) -> None:
        """Show the incomplete lines of a script's output, such as its progress bars; "" erases them."""

    def show_page(self, url: str) -> None:
        """Keep the status page's address in view while the run lasts, if the display can."""

    def close(self) -> None:
        """Restore the terminal. Safe to call while the context is still open."""


class EventLines:
    """An event sink that writes one line per epoch and per change in the workers or their shares.

    An epoch's line waits for its validation. Epoch lines are rate-limited: older epochs are
    skipped, but the final epoch is always written.

    Args:
        write: Called with each line.
        interval: Minimum average seconds between two epoch lines.
        clock: Returns monotonic seconds.
    """

    def __init__(
        self, write: Callable[[str], None], interval: float = 0.5, clock: Clock = time.monotonic
    ) -> None:
        self._write = write
        self._interval = interval
        self._clock = clock
        self._pending: list[EpochEnd] = []
        self._unvalidated: int | None = None  # the latest epoch, until its first validation
        self._written_at: float | None = None
        self._preparing: set[str] = set()

    def __call__(self, event: Event) -> None:
        """Write the message of `event`, or queue an epoch's summary until it can be written."""
        pending = self._pending
        match event["kind"]:
            case "epoch":
                pending.append(event)
                self._unvalidated = event["epoch"]
            case "validation" if event["epoch"] == self._unvalidated:
                self._unvalidated = None
                pending[-1:] = [with_validation(epoch, event["metrics"]) for epoch in pending[-1:]]
            case "preparing":
                self._preparing.add(event["worker"])
                self._write(event["message"])
            case "joined" if event["worker"] in self._preparing:  # end the wait that was announced
                self._preparing.remove(event["worker"])
                self._write(event["message"])
            case "left" | "evicted" | "straggling" | "recovered" | "microbatches" | "spares":
                self._write(event["message"])
            case "disabled" | "enabled" | "deferred" | "promoted" | "learning_rate" | "hint":
                self._write(event["message"])
            case "local_steps":
                self._write(event["message"])
            case "progress" if pending:
                validating = event["run"]["phase"] == "validate"
                self._write_epochs(keep=int(validating and self._unvalidated is not None))
            case "phase" | "end":
                self.flush()

    def flush(self) -> None:
        """Print the summary of the latest epoch if the rate limit has held it back."""
        self._write_epochs(at_least=1)

    def _write_epochs(self, *, keep: int = 0, at_least: int = 0) -> None:
        """Write as many pending epochs as the rate limit allows, except for the last `keep`."""
        now = self._clock()
        ready = len(self._pending) - keep
        budget = 1 if self._written_at is None else int((now - self._written_at) / self._interval)
        if count := min(max(budget, at_least), ready):
            for epoch in self._pending[ready - count : ready]:
                self._write(format_epoch_end(epoch))
            self._pending = self._pending[ready:]
            self._written_at = now


def in_foreground() -> bool:
    """Return True unless this process is a background job of its terminal."""
    try:
        return os.tcgetpgrp(sys.stderr.fileno()) == os.getpgrp()
    except OSError, ValueError:
        return True  # stderr is not the controlling terminal, so job control does not apply


def in_terminal() -> bool:
    """Return True if stdout and stderr are terminals and this process is in the foreground."""
    streams = (sys.stdout, sys.stderr)
    return all(stream is not None and stream.isatty() for stream in streams) and in_foreground()


def is_training(run: RunDocument) -> bool:
    """Return True if the run is training, or validating between two epochs."""
    return run["phase"] in ("train", "validate")


def format_activity(run: RunDocument) -> str | None:
    """Return what a run is doing before or after training; None while it trains or if it failed."""
    activities = {
        "initialize": f"{'initializing' if run['attempt'] == 1 else 'restoring'} the weights",
        "evaluate": "evaluating on the test data",
        "finished": "saving the model" if run["status"] != "failed" else None,
    }
    return activities.get(run["phase"])


def format_workers(run: RunDocument) -> str:
    """Return the number of workers in use, as in "2 workers" or "2 workers + 1 spare"."""
    in_use = pluralize(len(workers_in_use(run)), "worker")
    if not run["spares"]:
        return in_use
    return f"{in_use} + {pluralize(len(run['spares']), 'spare')}"


def format_epoch(run: RunDocument) -> str:
    """Return the current epoch, as in "epoch 3/30", and the layer being pretrained if any."""
    total = run["total_epochs"]
    layer = run["pretraining"]
    text = (
        f"epoch {min(run['epochs'] + 1, total)}/{total}" if total else f"epoch {run['epochs'] + 1}"
    )
    return text if layer is None else f"{text}, pretraining {layer}"


def format_metrics(source: RunDocument | EpochEnd) -> list[str]:
    """Return up to `MAX_SHOWN_METRICS` metrics of a run or an epoch as "name value", the loss first."""
    labels = {"loss": "reconstruction error"} if source["pretraining"] is not None else {}
    metrics = source["metrics"]
    # Short names are preferred, such as "val_accuracy" to the accuracy of each class.
    shown = set(sorted(metrics, key=lambda name: (name != "loss", len(name)))[:MAX_SHOWN_METRICS])
    fields = [
        format_metric(labels.get(name, name), value)
        for name, value in metrics.items()
        if name in shown
    ]
    if len(metrics) > len(fields):
        fields.append(f"and {len(metrics) - len(fields):,} more")
    return fields


def format_metric(name: str, value: float) -> str:
    """Return "name value" on one line. A name with a control character is quoted."""
    return f"{name if name.isprintable() else repr(name)} {value:.4f}"


def format_epoch_end(end: EpochEnd) -> str:
    """Return the summary line of a finished epoch."""
    head = f"epoch {end['epoch']}/{end['total_epochs']}"
    tail = f"{end['seconds']:,.1f} s"
    # a script's total may be unknown
    head = head.removesuffix("/0")
    metrics = format_metrics(end)
    if end["pretraining"] is not None:
        return f"{head}  pretraining {end['pretraining']}: {', '.join(metrics)}  {tail}"
    line = "  ".join([head, f"step {end['step']:,}", *metrics, tail])
    return line if len(line) <= LINE_WIDTH else "  ".join([head, *metrics, tail])


def is_epoch_end(line: str) -> bool:
    """Return True if a line has the form that `format_epoch_end` gives it."""
    return re.match(r"epoch \d+(/\d+)?  ", line) is not None


def format_shares(time: TimeDocument) -> list[str]:
    """Format how the time was spent, as in ["70 % compute", "25 % network", "5 % waiting"]."""
    total = time["compute"] + time["network"] + time["waiting"] or 1.0
    return [f"{100 * time[use] / total:.0f} % {use}" for use in ("compute", "network", "waiting")]
