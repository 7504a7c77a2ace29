"""Runs the scenarios of ``paramserver check``, each with ``paramserver run`` in a child process."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path

from nodes.frameworks.check import child, determinism, scenarios
from nodes.frameworks.check.comparison import Comparison, Observation
from nodes.frameworks.check.journal import VARIABLE, CheckEvent, Instructions, RehearsalJournal
from nodes.frameworks.check.scenarios import SCENARIOS, Scenario, ScenarioResult
from nodes.frameworks.check.weights import weight_differences
from nodes.frameworks.check.workspace import Workspace, absolute
from nodes.frameworks.command import ScriptCommand
from paramserver.base import draw_status, echo
from paramserver.checkpoint import MODEL_FILE
from paramserver.errors import UserError, error_class
from paramserver.operating_system import allowed_cores, find_gpus
from paramserver.training import Result

NOTICE_INTERVAL = 30.0
"""The seconds between two lines of progress, if stderr is not a terminal."""
MAX_LOG_LINES = 30
"""The lines of output that are shown if the script fails without any fault."""


class CheckSession:
    """Runs one script through all scenarios of ``paramserver check``.

    Args:
        script: The script's path, or ``-m`` and its module, and then its arguments.
        directory: An empty temporary directory, which the caller removes.
        instructions: The lengths of the loops, and the timeout.
        microbatches: The ``--microbatches`` of the user's real runs, if they have that option.
        linked: See `Workspace`.
        excluded: See `Workspace`.

    Raises:
        UserError: The script does not exist, or the current directory is too large to copy.
    """

    def __init__(
        self,
        script: Sequence[str],
        directory: Path,
        instructions: Instructions,
        *,
        microbatches: int | None,
        linked: Sequence[Path],
        excluded: Sequence[Path],
    ) -> None:
        self._directory = directory
        self._instructions = instructions
        self._script = list(script)
        self._chosen_gpu: dict[str, str] = {}
        command = ScriptCommand.parse(script)
        file = absolute(command.require_file())
        # The copy runs, if there is one, since it may write beside itself.
        if not command.is_module:
            self._script[0] = (
                os.path.relpath(file) if file.is_relative_to(Path.cwd()) else str(file)
            )
        values = [argument.rpartition("=")[2] for argument in command.arguments]
        outside = [Path(value) for value in values if value.startswith(os.pardir + os.sep)]
        self._workspace = Workspace(directory / "files", outside, linked, excluded)
        # The number of threads changes the rounding, so one worker gets no more than each of two.
        threads = max(len(allowed_cores()) // 2, 1)
        self._options = ["--cpus", str(threads)]
        self._options += ["--set", "device.select=numpy", "--set", "status.linger=0"]
        if microbatches is not None:
            self._options += ["--microbatches", str(microbatches)]

    def run(self) -> Iterator[ScenarioResult]:
        """Run the scenarios, and yield the result of each as soon as it is known.

        Raises:
            ParamserverError: The script fails even without a fault. The exit code is that of its run.
        """
        baseline = self._observe_baseline()
        yield scenarios.judge_baseline(baseline)
        if not self._has_finished(scenarios.ALONE, baseline):
            yield from _skip_after(scenarios.ALONE)
            return
        repeat = self._observe(scenarios.REPEAT, 1)
        comparison = Comparison(baseline, repeat)
        yield scenarios.judge_repeat(repeat, comparison)
        if not self._has_finished(scenarios.REPEAT, repeat):
            yield from _skip_after(scenarios.REPEAT)
            return
        healthy = self._observe_two_workers()
        yield scenarios.judge(scenarios.TWO_WORKERS, healthy, comparison, None)
        fault_step = scenarios.choose_fault_step(baseline)
        for scenario in (scenarios.JOIN, scenarios.KILL, scenarios.RESUME):
            if fault_step is None:
                reason = "the script has no boundary between two steps at which to disturb it"
                yield scenarios.skip(scenario, reason)
            elif scenario.workers != "1" and healthy.select("out_of_memory"):
                yield scenarios.skip(scenario, "two copies of the model do not fit")
            else:
                disturbed = self._observe(scenario, fault_step)
                yield scenarios.judge(scenario, disturbed, comparison, healthy)

    def _observe_baseline(self) -> Observation:
        """Run the script on one worker with deterministic algorithms, and return what it produced.

        If an operator has no deterministic form, the script runs again with that operator allowed.
        """
        run = self._observe(scenarios.ALONE, 0)
        if run.error is None or not determinism.is_refusal("".join(self._log(scenarios.ALONE))):
            return run
        echo("An operator seems to have no deterministic form, so the check goes on without one.")
        self._instructions = replace(self._instructions, is_strict=False)
        return self._observe(scenarios.ALONE, 0)

    def _observe_two_workers(self) -> Observation:
        """Run the script on two workers. If their GPUs differ in kind, repeat that on one GPU."""
        run = self._observe(scenarios.TWO_WORKERS, 0)
        variable, gpus = find_gpus()
        if gpus is None or len(gpus) < 2 or len(run.devices) < 2:
            return run
        echo(f"Unlike GPUs round differently, so the workers share one: {variable}={gpus[0]}.")
        self._chosen_gpu = {variable: gpus[0]}
        return self._observe(scenarios.TWO_WORKERS, 0)

    def _folder(self, scenario: Scenario) -> Path:
        return self._directory / scenario.name.replace(" ", "-")

    def _model_file(self, scenario: Scenario) -> Path:
        return self._folder(scenario) / "run" / MODEL_FILE

    def _log(self, scenario: Scenario) -> list[str]:
        return (self._folder(scenario) / child.LOG_FILE).read_text(errors="replace").splitlines()

    def _has_finished(self, scenario: Scenario, run: Observation) -> bool:
        """Return True if an undisturbed run has finished, or False if it has run out of memory.

        Any other failure is raised as an error, because the script then fails even without a fault.
        """
        if run.error is None or run.select("out_of_memory"):
            return run.error is None
        advice = ""
        if run.exit_code != UserError.exit_code:
            advice = (
                "; if it works outside this check, it may need more --steps or --epochs, or --link for "
                "a relative path outside the current directory"
            )
        if advice or not run.select("loop"):  # a traceback, or the script's own usage message
            for line in self._log(scenario)[-MAX_LOG_LINES:-1]:
                echo(f"  | {line}")
        raise error_class(run.exit_code)(f"the script fails even without a fault{advice}")

    def _observe(self, scenario: Scenario, fault_step: int) -> Observation:
        """Run one scenario in a fresh workspace, and collect its results."""
        journal = RehearsalJournal(self._folder(scenario))
        shutil.rmtree(journal.directory, ignore_errors=True)  # of the scenario's earlier try
        journal.create(replace(self._instructions, fault=scenario.fault, fault_step=fault_step))
        try:
            draw_status(f"{scenario.name}: copying files")
            self._workspace.reset()
            result = self._train(scenario, journal, resumes=False)
            if scenario.fault == "stop" and result.status == "stopped" and result.error is None:
                result = self._train(scenario, journal, resumes=True)
        finally:
            draw_status("")
        for line in self._log(scenario):
            if line.startswith("warning: "):  # the driver's own, which no worker has recorded
                journal.append(CheckEvent("warning", text=line.removeprefix("warning: ")))
        if journal.read("out_of_memory"):
            return Observation(journal.read(), error="a worker has run out of memory")
        if not journal.read("turned_away", "deferred", "failed"):  # a crash leaves no record
            for name, reason in result.turned_away.items():
                journal.append(CheckEvent("given_up", text=f"{name} was given up: {reason}"))
        if result.status != "done":
            error = result.error or f"the run has stopped: {result.stopped_because}"
            return Observation(journal.read(), error=error, exit_code=result.exit_code)
        weights = weight_differences(self._model_file(scenarios.ALONE), self._model_file(scenario))
        files = self._workspace.written()
        return Observation(journal.read(), weights, files, restarts=result.restarts)

    def _train(self, scenario: Scenario, journal: RehearsalJournal, *, resumes: bool) -> Result:
        """Execute ``paramserver run`` once, and return its result."""
        folder = journal.directory
        arguments = [*self._options, "--resume" if resumes else "--output", str(folder / "run")]
        arguments += ["--set", "cluster.min_in_use=2"]  # a worker that joins must compute too
        arguments += ["--workers", scenario.workers, "--", *self._script]
        stops = scenario.fault == "stop" and not resumes
        watch = partial(self._watch, scenario=scenario, journal=journal, stops=stops)
        variables = self._environment(journal)
        return child.execute(arguments, folder, self._workspace.directory, variables, watch)

    def _environment(self, journal: RehearsalJournal) -> dict[str, str]:
        """Return the environment of a scenario's run."""
        is_strict = self._instructions.is_strict
        variables = determinism.environment(child.environment(), is_strict=is_strict)
        return variables | self._chosen_gpu | {VARIABLE: str(journal.directory)}

    def _watch(
        self,
        driver: subprocess.Popen[bytes],
        scenario: Scenario,
        journal: RehearsalJournal,
        *,
        stops: bool,
    ) -> None:
        """Show a run's progress until it ends or lacks memory. With ``stops``, stop it at its fault.

        Raises:
            TimeoutError: The workers have recorded nothing for too long.
        """
        started = time.monotonic()
        noticed_at = started
        title = f"[{SCENARIOS.index(scenario) + 1}/{len(SCENARIOS)}] {scenario.name}"
        timeout = self._instructions.timeout
        while driver.poll() is None and not journal.read("out_of_memory"):
            time.sleep(child.POLL_INTERVAL)
            now = time.monotonic()
            if stops and journal.read("fault"):
                driver.send_signal(signal.SIGTERM)
                stops = False
            awaited = _awaited(scenario, journal)
            if journal.idle_seconds() > timeout:
                raise TimeoutError(
                    f"waited {timeout:g} s for {awaited}: if that is normal, raise --timeout"
                )
            status = f"{title}: waiting for {awaited} ({now - started:.0f} s)"
            if not draw_status(status) and now - noticed_at > NOTICE_INTERVAL:
                noticed_at = now
                echo(status)


def _skip_after(scenario: Scenario) -> Iterator[ScenarioResult]:
    for later in SCENARIOS[SCENARIOS.index(scenario) + 1 :]:
        yield scenarios.skip(later, "there are no undisturbed runs to compare with")


def _awaited(scenario: Scenario, journal: RehearsalJournal) -> str:
    """Return what a scenario is waiting for."""
    records = journal.read("started", "step", "fault", "deferred")
    if scenario.fault == "pause":  # no new worker follows this fault
        records = journal.read("started", "step")
    if records and records[-1].kind == "step":
        return f"the code after step {records[-1].step}"
    return "a new worker" if journal.read("fault") else "the script's first step"
