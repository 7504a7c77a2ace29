"""The ``paramserver check`` command."""

from __future__ import annotations

import contextlib
import shutil
import sys
import tempfile
import textwrap
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from paramserver.base import echo
from paramserver.cli import Json, interruptible, print_result
from paramserver.errors import ParamserverError

if TYPE_CHECKING:
    from nodes.frameworks import ScenarioResult

INCONCLUSIVE_EXIT_CODE = 4
MAX_FINDINGS = 6
MAX_SUSPECTS = 12
NOTICE = (
    "This executes the script about a dozen times, with shortened loops, in a temporary copy of the "
    "current directory. What it does to absolute paths, linked paths and other services is real."
)


def check(
    script: Annotated[list[str], typer.Argument(metavar="SCRIPT [ARGS]...", hidden=True)],
    epochs: Annotated[
        int, typer.Option(min=2, metavar="N", help="Iterations of each loop over epochs.")
    ] = 3,
    steps: Annotated[
        int, typer.Option(min=2, metavar="N", help="Iterations of each loop over steps.")
    ] = 6,
    microbatches: Annotated[
        int | None,
        typer.Option(min=1, metavar="N", help="Microbatches per step, if your runs fix them."),
    ] = None,
    link: Annotated[
        list[Path] | None,
        typer.Option(metavar="PATH", help="Data to link instead of copying; it is not protected."),
    ] = None,
    exclude: Annotated[
        list[Path] | None, typer.Option(metavar="PATH", help="A path not to copy.")
    ] = None,
    timeout: Annotated[
        float,
        typer.Option(
            min=1, metavar="SECONDS", help="Seconds without progress after which a scenario fails."
        ),
    ] = 600,
    keep: Annotated[bool, typer.Option("--keep", help="Keep the logs and the copy.")] = False,
    json_: Json = False,
) -> None:
    """Rehearse a join, a lost main worker and a resume, and report what would differ.

    SCRIPT is a Python file or -m MODULE, and ARGS are its own arguments. Options go before it.
    The script is executed several times, in a temporary copy of the current directory.
    The exit code is 1 if a scenario fails, and 4 if the check cannot decide.

    Examples:
        paramserver check train.py --lr 0.01
        paramserver check --link data --steps 20 -m package.train
    """
    from nodes.frameworks import CheckSession, Instructions

    results: list[ScenarioResult] = []
    try:
        with interruptible(), _temporary_directory(keep=keep) as directory:
            session = CheckSession(
                script,
                directory,
                Instructions(epochs, steps, timeout),
                microbatches=microbatches,
                linked=link or (),
                excluded=exclude or (),
            )
            for line in _wrap(NOTICE):
                echo(line)
            for result in session.run():
                _show(_describe(result, results), json_=json_)
                results.append(result)
    except ParamserverError as error:
        print_result(_document("failed", results, str(error)), (), json_=json_)
        raise
    statuses = [result.status for result in results]
    status = next(one for one in ("failed", "inconclusive", "passed") if one in statuses)
    summary = f"{statuses.count('passed')} of {len(results)} scenarios passed."
    if status == "inconclusive":
        summary += " The check cannot decide whether the script is right: see what is undecided."
    if status == "failed" or any(result.suspects for result in results):
        summary += (
            " If a variable must outlast a step, keep it in run.state, or pass its object to prepare()."
            " A variable that the loop over a batch sets has only one worker's microbatches: collect"
            " their values with run.log() or run.output()."
        )
    print_result(_document(status, results, None), _wrap(summary), json_=json_)
    if status == "inconclusive":
        raise typer.Exit(INCONCLUSIVE_EXIT_CODE)
    if status == "failed":
        raise typer.Exit(ParamserverError.exit_code)


@contextlib.contextmanager
def _temporary_directory(*, keep: bool) -> Iterator[Path]:
    directory = Path(tempfile.mkdtemp(prefix="paramserver-check-")).resolve()
    try:
        yield directory
    finally:
        if keep:
            echo(f"The logs are in {directory}")
        else:
            shutil.rmtree(directory, ignore_errors=True)


def _describe(result: ScenarioResult, earlier: Sequence[ScenarioResult]) -> list[str]:
    """Return a scenario's line, and those of its findings. A warning is shown only once."""
    status = result.status if result.status == "passed" else result.status.upper()
    lines = _wrap(f"{result.name:<18}  {status}  {result.summary}", 28)
    known = {
        finding for one in earlier for finding in one.findings if finding.severity == "warning"
    }
    findings = [finding for finding in result.findings if finding not in known]
    for finding in findings[:MAX_FINDINGS]:
        lines += _wrap(f"  {finding.severity}: {finding.text}", 4)
    if len(findings) > MAX_FINDINGS:
        lines.append(f"  and {len(findings) - MAX_FINDINGS} more, which --json lists")
    if result.suspects:
        more = ", ..." if len(result.suspects) > MAX_SUSPECTS else ""
        lines += _wrap(f"  suspects: {', '.join(result.suspects[:MAX_SUSPECTS])}{more}", 4)
    return lines


def _wrap(text: str, indent: int = 0) -> list[str]:
    """Break a line to fit the terminal, if there is one, and indent its continuation."""
    if not sys.stdout.isatty():
        return [text]
    width = shutil.get_terminal_size().columns
    return textwrap.wrap(
        text, width, subsequent_indent=" " * indent, break_long_words=False, break_on_hyphens=False
    )


def _show(lines: Sequence[str], *, json_: bool) -> None:
    if json_:  # stdout is reserved for the document
        for line in lines:
            echo(line)
    else:
        print_result(None, lines, json_=False)


def _document(status: str, results: Sequence[ScenarioResult], error: str | None) -> object:
    scenarios = [
        asdict(result) | {"findings": [finding._asdict() for finding in result.findings]}
        for result in results
    ]
    return {"status": status, "error": error, "scenarios": scenarios}
