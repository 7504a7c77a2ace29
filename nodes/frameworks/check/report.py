"""Tests PyTorch's devices for ``paramserver doctor --report``, with one real ``paramserver run``.

The run's script is `nodes.frameworks.torch.self_test`. This module starts it, and judges its results.
"""

from __future__ import annotations

import subprocess
import tempfile
import time
from collections.abc import Mapping, Sequence
from functools import partial
from importlib import resources
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from nodes.frameworks.check import child
from nodes.frameworks.settings import load_script_config
from paramserver.base import echo, name_on_destination
from paramserver.errors import NotReady
from paramserver.monitor import Findings
from paramserver.operating_system import find_gpus
from paramserver.training import Result

MEASUREMENTS_FILE = "measurements.json"
TOLERANCES = {"float32": 0.01, "float16": 0.02, "bfloat16": 0.1}
"""The largest `TrainingMeasurement.error` that passes: at least ten times what rounding causes.

A GPU may compute float32 in TF32, which rounds like float16.
"""
MAX_SILENCE = 600.0
"""The seconds for which the run may print nothing, besides the time that its hosts have to install."""
SETTINGS = (
    "cluster.min_in_use=1024",  # a spare's device would go untested
    "cluster.progress_timeout=240",  # so the run names a hung worker before MAX_SILENCE
)


class TrainingMeasurement(BaseModel):
    """The result of training in one precision.

    Attributes:
        error: The largest distance of a tensor from that of training in float64, relative to how far
            that training has moved the tensor.
        step_seconds: The median time of a step.
    """

    error: float
    step_seconds: float

    def __str__(self) -> str:
        return f"error {self.error:.1e}, {1000 * self.step_seconds:.1f} ms per step"


class WorkerRecord(BaseModel):
    """A worker's device, and for each precision what plain PyTorch gave, or why it has refused."""

    name: str
    device: str
    plain: dict[str, TrainingMeasurement]
    unsupported: dict[str, str]


class Measurements(BaseModel):
    """The script's results: those of each worker, and those of the run by precision."""

    workers: list[WorkerRecord] = []
    together: dict[str, TrainingMeasurement] = {}


def describe_errors(errors: Mapping[str, float]) -> str:
    """Name the precisions whose error is too large or NaN, or return "" if there are none."""
    return ", ".join(
        f"{precision} is off by {errors[precision]:.1%} (limit {limit:.0%})"
        for precision, limit in TOLERANCES.items()
        if not errors.get(precision, 0) <= limit
    )


def check_training(findings: Findings, hosts: Sequence[str], sets: Sequence[str]) -> dict[str, Any]:
    """Train on the GPUs or else the CPUs of some hosts, and return the report's unredacted section.

    Args:
        findings: Gets the results.
        hosts: The machines as ``ssh`` names them, or none for a local run.
        sets: The user's further settings of the run, as ``KEY=VALUE``.

    Raises:
        ConfigurationError: A host or a setting is invalid.
    """
    ssh = load_script_config(sets, {"launch.ssh.hosts": list(hosts)}).launch.ssh
    timeout = MAX_SILENCE
    # One worker must survive the kill, so a sole device gets two.
    if hosts:
        timeout += ssh.install_timeout
        places = hosts if len(hosts) > 1 else [*hosts, *hosts]
        # With the driver here, the run cannot outlive this command.
        options = ["--on", "ssh", "--hosts", ",".join(places), "--driver", "localhost"]
    else:
        _, gpus = find_gpus()
        options = ["--workers", str(max(len(gpus or ()), 2)), "--set", "device.select=numpy"]
    options += [f"--set={one}" for one in (*SETTINGS, *sets)]
    result, measured = _train(options, timeout)
    for name, reason in result.turned_away.items():
        findings.problem(f"{name} was turned away: {reason}")
    if result.status == "done":
        _judge(findings, result, measured, hosts)
    elif result.cause == NotReady.__name__:  # ssh and pip quote names that `redact` cannot know
        findings.problem("the PyTorch run could not use its machines", str(result.error))
    else:
        findings.problem(f"the PyTorch run failed: {result.error or result.stopped_because}")
    outcome = ("status", "replaced_peers", "restarts", "longest_pause", "not_bit_identical")
    return {key: getattr(result, key) for key in outcome} | measured.model_dump()


def _train(options: Sequence[str], timeout: float) -> tuple[Result, Measurements]:
    """Run the script in a project of its own, so that none of the user's files is sent or changed."""
    script = resources.files("nodes.frameworks") / "torch" / "self_test.py"
    with tempfile.TemporaryDirectory(prefix="paramserver-report-") as name:
        folder = Path(name)
        project = folder / "project"
        project.mkdir()
        (project / script.name).write_bytes(script.read_bytes())
        arguments = [*options, "--output", str(folder / "run"), script.name]
        watch = partial(_show_progress, folder / child.LOG_FILE, timeout)
        result = child.execute(arguments, folder, project, child.environment(), watch)
        try:
            measured = Measurements.model_validate_json((project / MEASUREMENTS_FILE).read_bytes())
        except OSError, ValueError:
            measured = Measurements()
    return result, measured


def _show_progress(log: Path, timeout: float, driver: subprocess.Popen[bytes]) -> None:
    """Show a run's output until it ends; raise `TimeoutError` after ``timeout`` seconds of silence."""
    heard_at = time.monotonic()
    with log.open(errors="replace") as lines:
        while driver.poll() is None:
            time.sleep(child.POLL_INTERVAL)
            for line in lines:
                echo(f"  | {line.rstrip()}")
                heard_at = time.monotonic()
            if time.monotonic() - heard_at > timeout:
                raise TimeoutError(f"it has printed nothing for {timeout:g} s")


def _judge(
    findings: Findings, result: Result, measured: Measurements, hosts: Sequence[str]
) -> None:
    """Report the results of a finished run, which may have gone on without a host or the kill."""
    for worker in measured.workers:
        findings.ok(f"{worker.name}: {worker.device}")
        if worker.name in result.idle_gpus:
            problem = f"{worker.name} has a GPU that PyTorch cannot use"
            findings.problem(problem, result.idle_gpus[worker.name])
        for precision, measurement in worker.plain.items():
            findings.note(f"{precision}, plain PyTorch: {measurement}")
        for precision, reason in worker.unsupported.items():
            findings.note(f"{precision} is not tested here, since plain PyTorch fails: {reason}")
    # Hosts that differ only in their domain or port have the same prefix.
    prefixes = [name_on_destination("worker-", host) for host in hosts]
    for host, prefix in zip(hosts, prefixes, strict=True):
        if sum(one.name.startswith(prefix) for one in measured.workers) < prefixes.count(prefix):
            findings.problem(f"{host} has not trained", "the run's output above says why")
    for precision, measurement in measured.together.items():
        if wrong := describe_errors({precision: measurement.error}):
            findings.problem(f"paramserver differs from plain PyTorch: {wrong}")
        else:
            findings.ok(f"{precision}, paramserver: {measurement}")
    if not measured.together:
        findings.problem("the PyTorch run has returned no measurements")
    elif result.replaced_peers > 1:
        findings.problem(f"{result.replaced_peers} peers have died, and only one was killed")
    elif result.replaced_peers and not result.restarts:
        findings.ok("a worker was killed, the run went on, and a new worker joined")
    else:
        findings.problem("the PyTorch run has not trained through the loss of a worker")
