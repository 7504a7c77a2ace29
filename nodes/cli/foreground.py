"""Runs a command's training session in the terminal, and prints its result."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Callable, Iterator
from dataclasses import fields, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from nodes.builtin import describe_baseline, format_test_summary, format_warnings
from nodes.cli import options
from nodes.run import AUTO, finished_result, resume_source
from paramserver.base import (
    echo,
    escape_controls,
    format_rate,
    join_first,
    only_warnings,
    pluralize,
    run_loop,
)
from paramserver.checkpoint import BEST_FILE, MODEL_FILE
from paramserver.cli import Signals, call_at_exit, interruptible
from paramserver.errors import UserError
from paramserver.monitor import (
    ProgressDisplay,
    ProgressMode,
    count_contributors,
    in_terminal,
    open_progress,
    summarize_speed,
)
from paramserver.scheduler import describe_gaps
from paramserver.training import Result, read_validation

if TYPE_CHECKING:
    from nodes.cli.attached import Attached
    from nodes.run import DetachedRun, OpenRun, RemoteOutput, RunSettings, Session
    from paramserver.checkpoint import Checkpoint

MIN_MISSED_SHARE = 0.25
"""The summary names a worker that was lost for at least this share of the steps."""


class Foreground:
    """Runs a command's training session in the terminal. Get an instance from `foreground`.

    Attributes:
        result: What the command prints at its end.
        stack: Contexts that end after the session, and before its result is printed.
        signals: The handler of signals, once the session runs.
        is_remote: True if an SSH host drives the run, so that its output and its result are quoted.
    """

    def __init__(self, result: Result, progress: ProgressMode, *, json_: bool) -> None:
        self.result = result
        self._progress = progress
        self._json = json_
        self._watched = not json_ and progress is not ProgressMode.NONE and in_terminal()
        self._on_terminal = os.isatty(1) and os.isatty(2)
        self.stack = contextlib.ExitStack()
        self.signals: Signals | None = None
        self.is_remote = False

    def rejoin(self, given: options.RunOptions, *, detach: bool) -> bool:
        """Return True if the run was still on its SSH hosts; see `nodes.cli.over_ssh.rejoin`."""
        from nodes.run import read_marker

        directory = given.output or given.resume
        if directory is None or read_marker(directory) is None:
            return False
        from nodes.cli.over_ssh import rejoin  # slow to import

        return rejoin(self, directory, auto=given.resume == AUTO, detach=detach)

    def open_run(
        self, output: Path | None, resume: Path | None
    ) -> tuple[Path | RemoteOutput | None, Checkpoint | None]:
        """Open the run's output location, and return it with the checkpoint to resume from, if any.

        A resumed run keeps the name that is recorded in its checkpoint.
        """
        from nodes.run import open_run

        with interruptible():
            if resume == AUTO:
                resume = self.stack.enter_context(resume_source(output))
            target, checkpoint = self.stack.enter_context(open_run(self.result, output, resume))
        if checkpoint is not None:
            self.result.run = checkpoint.spec.name
        return target, checkpoint

    def report_finished(
        self, session: Session[Any], settings: RunSettings, script_hash: str | None = None
    ) -> bool:
        """Return True if the resumed run has finished. The command then prints its saved result.

        Raises:
            UserError: The run finished with a script that had another hash than ``script_hash``.
        """
        saved = finished_result(session.directory, session.location, settings)
        if saved is None:
            return False
        if (saved.settings or {}).get("script_hash") != script_hash:
            raise UserError(
                f"script: it was edited after the run in {session.location} had finished: "
                "choose another --output, or pass that run to --resume"
            )
        echo(f"run {saved.run} has already finished")
        for field in fields(saved):
            setattr(self.result, field.name, getattr(saved, field.name))
        return True

    def run(self, session: Session[Any], prepare: Callable[[], None], *, linger: float) -> None:
        """Call ``prepare``, and then train with ``session``, stopping gracefully on a signal.

        If someone is watching, the status page stays open for ``linger`` seconds afterward.
        """
        if linger and self._watched:
            call_at_exit(lambda: session.linger(linger))
        with session:
            with interruptible():
                prepare()
            run_loop(self._run(session, open_progress(self._progress)))

    async def _run(self, session: Session[Any], progress: ProgressDisplay) -> None:
        self.signals = Signals(session.stop, progress.close)
        self.signals.install()
        await session.run(progress)

    def submit(
        self,
        session: Session[Any],
        settings: RunSettings,
        prepare: contextlib.AbstractContextManager[OpenRun],
        *,
        detach: bool,
    ) -> None:
        """Hand a run over, and follow it to its end unless ``detach`` is True.

        Args:
            session: Has the run's directory.
            settings: The run's settings.
            prepare: Prepares the run's inputs, and yields the connection that submits them.
            detach: True to print the run's name, and return at once.
        """
        from nodes.cli.attached import runs_command
        from nodes.run import Download

        def download(run: DetachedRun) -> Download:
            return Download(run.name, session.directory, session.lock)

        async def hand_over(opening: OpenRun) -> None:
            async with opening as run:
                session.lock.keep()
                echo(f"run {run.name} is detached; follow it with {runs_command('attach', run)}")

        with session, contextlib.ExitStack() as stack:
            with interruptible():
                opening = session.submitting(settings, stack.enter_context(prepare))
            if not detach:
                self.attach(has_submitted=True).follow(opening, download)
                return
            with interruptible():
                run_loop(hand_over(opening))
        self.report_detached()

    def report_detached(self) -> None:
        """End a command with ``--detach``, whose result is the name of its run."""
        self.result.status = "detached"
        if not self._json:
            print(self.result.run)

    def attach(self, *, has_submitted: bool) -> Attached:
        """Return the terminal in which this command follows a detached run; see `Attached`."""
        from nodes.cli.attached import Attached
        from nodes.run import find_records

        self.is_remote = bool(find_records(self.result.run))
        attached = Attached(
            self.result, self._progress, self.print_line, has_submitted=has_submitted
        )
        self.signals = attached.signals
        return attached

    def quote(self, text: str, *, to_stdout: bool = True) -> str:
        """Escape the run's text, and mark it if it is a host's. A pipe from stdout gets no mark."""
        if self.is_remote and (not to_stdout or os.isatty(1)):
            from nodes.run import quote_remote

            text = quote_remote(text)
        return escape_controls(text)

    def print_line(self, stream: str | None, text: str) -> None:
        """Print a line of a script's output to the stream that the script wrote it to.

        With ``--json``, all lines go to stderr, because stdout is reserved for the result. On a
        terminal, they go through `echo`, so that they neither overwrite a progress bar nor get erased
        with it. So does a message of the run's driver, whose ``stream`` is None.
        """
        to_stdout = stream == "stdout" and not self._json
        is_quiet = self._progress is ProgressMode.NONE
        if stream is None and is_quiet and not text.startswith("warning: "):
            return
        text = self.quote(text, to_stdout=to_stdout)
        if (to_stdout and not self._on_terminal) or is_quiet:
            print(text, file=sys.stdout if to_stdout else sys.stderr, flush=True)
        else:
            echo(text)


@contextlib.contextmanager
def foreground(result: Result, *, json_: bool, progress: ProgressMode) -> Iterator[Foreground]:
    """Wrap the body of a command that trains, and print and save its result afterwards.

    If the run was stopped, the process exits by the signal that stopped it, or else with an error.
    """
    from nodes.run import record_outcome

    command = Foreground(result, progress, json_=json_)
    try:
        with record_outcome(result), only_warnings(progress is ProgressMode.NONE), command.stack:
            yield command
    finally:
        signaled = command.signals is not None and command.signals.received is not None
        try:
            if json_:
                print(result.to_json(), flush=True)
            elif result.steps or (signaled and result.status != "detached"):
                # Unless a signal ends the process first, the error of a stopped run says how to resume.
                ends_in_error = result.status == "stopped" and not signaled
                _print_result(
                    replace(result, resume=None) if ends_in_error else result, command.quote
                )
                if result.status == "failed" and signaled:
                    echo(str(result.error))  # the process exits by signal before raising it
        finally:
            if command.signals is not None:  # even if printing fails, e.g. after SIGHUP
                command.signals.reraise()
    if command.is_remote and result.status == "stopped":
        # A host's text must not share a line with the resume command.
        echo(result.error or command.quote(f"stopped: {result.stopped_because}", to_stdout=False))
        result = replace(result, stopped_because=None, error=None)
    result.raise_if_stopped()


def _print_result(result: Result, quote: Callable[[str], str] = escape_controls) -> None:
    """Print a human-readable summary of a run. What its driver has reported goes through ``quote``."""

    def show(text: str) -> None:
        print(quote(str(text)))

    if result.metrics:
        show(f"test {format_test_summary(result)}")
    if "baseline" in result.metrics:
        baseline = ": ".join(describe_baseline(result.metrics))
        show("\n".join([baseline, *format_warnings(result.metrics)]))
    _print_best_validation(result, show)
    if result.stopped_because is not None and result.status == "done":
        show(result.stopped_because)
    _print_training(result, show)
    _print_files(result, show)
    _print_caveats(result, show)
    for line in summarize_speed(result):
        show(line)


def _print_best_validation(result: Result, show: Callable[[str], None]) -> None:
    """Print the best validation loss, if there is one, and which file has that epoch's weights."""
    if result.validation is None or result.validation["best"] is None:
        return
    best = result.validation["best"]
    kept = None
    if result.output is not None:
        kept = read_validation(Path(result.output) / BEST_FILE)
    if result.restored_epoch == 0:
        where = "; no epoch improved on model.weights, so the model has those weights"
    elif result.restored_epoch is not None:
        where = f"; the model has the weights of epoch {result.restored_epoch}"
    elif kept is None:
        where = ""
    elif kept["epoch"] != best["epoch"]:  # the disk was full or the driver was down
        where = f" ({BEST_FILE} is from epoch {kept['epoch']})"
    else:
        where = f" ({BEST_FILE})"
    loss = f"{best['metrics']['loss']:.4f}"
    show(f"best validation: loss {loss} after epoch {best['epoch']}{where}")


def _print_training(result: Result, show: Callable[[str], None]) -> None:
    """Print how far the run has trained, how fast, and on how many workers."""
    if not result.steps:
        show(f"{result.status} before the first step")
        return
    loss = ""
    if result.objective is not None:
        loss = f", objective {result.objective:.8g}"
    elif result.loss is not None:
        loss = f", training loss {result.loss:.4f}"
    epochs = pluralize(result.epochs, "epoch")
    show(f"{result.status} after {epochs}, {pluralize(result.steps, 'step')}{loss}")

    workers = count_contributors(result)
    where = ""
    if workers:
        where = f" on {pluralize(workers, 'worker')}"
        if result.spares:
            where += f" + {pluralize(len(result.spares), 'spare')}"
    if result.device is not None:
        where += f" ({result.device})"
    rate = format_rate(result.samples_per_second)
    show(f"{result.seconds:.1f} s of training, {rate} examples/s{where}")
    for name, missed in result.missed_steps.items():
        # A failed run counts only the steps up to its checkpoint, which may be fewer.
        if MIN_MISSED_SHARE * result.steps <= missed <= result.steps:
            show(f"warning: {name} was lost for about {missed:,} of the {result.steps:,} steps")


def _print_files(result: Result, show: Callable[[str], None]) -> None:
    """Print where the run's model is, and the command that resumes the run."""
    if result.output is None:
        return
    earlier = Path(result.output) / MODEL_FILE
    if result.model_file is not None:
        print(f"model: {result.model_file}")
        if result.rows:
            show("rows: " + ", ".join(f"{n:,} in layer {name}" for name, n in result.rows.items()))
    elif earlier.exists():
        print(f"no new model; {earlier} is from an earlier attempt")
    else:
        print(f"no model; output: {result.output}")
    if result.resume is not None:
        print(f"resume with: {result.resume}")


def _print_caveats(result: Result, show: Callable[[str], None]) -> None:
    """Print why the run's files or weights may differ from those of an undisturbed, exact run."""
    if result.main_gaps:
        show(describe_gaps(result.main_gaps))
    if result.interrupted_files:
        names = join_first(result.interrupted_files)
        show(f"warning: what a lost main worker has written may be missing from {names}")
    for name, reason in result.turned_away.items():
        show(f"warning: {name} was turned away: {reason}")
    for text in [*result.idle_gpus.values(), *result.warnings]:
        show(f"warning: {text}")
    if result.not_bit_identical:
        reasons = "; ".join(result.not_bit_identical)
        show(f"this run is not bit-identical to others: {reasons}")
    if result.approximation is not None:
        show(result.approximation)
