"""Causes travel as values: no decision depends on the wording of one of our own messages."""

from __future__ import annotations

import ast
import json
import re
from collections.abc import Iterator

import pytest

from nodes.frameworks.worker.process import describe_end
from paramserver.base import INSTALL_ROOT
from paramserver.errors import (
    Diverged,
    ModelTooLarge,
    NoContact,
    NoWorkers,
    ParamserverError,
    ScriptFailed,
    SlicesLost,
    TryAgain,
    UserError,
    error_class,
)
from paramserver.rpc.wire.registry import decode, encode
from paramserver.scheduler import new_run
from paramserver.scheduler.machine.events import Tick
from paramserver.scheduler.machine.report import describe
from paramserver.scheduler.machine.run import BaseRun
from paramserver.scheduler.messages import RunStatus
from paramserver.training import Result
from paramserver.worker.reporter import PendingReport
from paramserver_kernels.errors import DeviceOutOfMemory
from tests.harness.runs import A, apply_event, report, spec

NAMES = "error|failure|reason|why|remark|waits_for"
"""The names of the variables and fields that hold a message."""
SEARCHES = "startswith|endswith|find|search|match|fullmatch"
CANDIDATE = re.compile(rf"[=!]=| in |\.({SEARCHES})\(")
FOREIGN_TEXT = {
    "kernels/paramserver_kernels/device/device.py": "pyopencl",
    "nodes/frameworks/memory.py": "PyTorch and JAX",
    "nodes/frameworks/project/copy.py": "the user's script",
    "nodes/frameworks/worker/torchrun.py": "Python",
    "paramserver/launch/managers/kubernetes/statuses.py": "Kubernetes",
    "paramserver/launch/managers/ray/launcher.py": "Ray",
    "paramserver/launch/managers/slurm/jobs.py": "Slurm",
    "paramserver/launch/managers/spark/launcher.py": "Spark",
}
"""The files that have to read the messages of other software, each with its name."""


def uses_of_wording(source: str) -> Iterator[str]:
    """Yield the expressions that search a message, or compare it with a phrase or a constant."""
    names = f"{NAMES}|status|message"  # these two are text only where they are searched
    lines = {
        number
        for number, line in enumerate(source.split("\n"), 1)
        if CANDIDATE.search(line) and re.search(rf"({names})\b", line)
    }
    if not lines:  # parsing every file would take several seconds
        return
    for node in ast.walk(ast.parse(source)):
        if getattr(node, "lineno", 0) not in lines:
            continue
        match node:
            case ast.Call(ast.Attribute(value, call), arguments) if re.fullmatch(SEARCHES, call):
                is_found = any(is_message(one, names) for one in [value, *arguments])
            case ast.Compare(_, [ast.In() | ast.NotIn()], [right]) if is_message(right):
                is_found = True
            case ast.Compare(left, [ast.Eq() | ast.NotEq() | ast.In() | ast.NotIn()], [right]):
                is_found = is_message(left) and any(map(is_wording, ast.walk(right)))
            case _:
                is_found = False
        if is_found:
            yield ast.unparse(node)


def is_message(node: ast.AST, names: str = NAMES) -> bool:
    if isinstance(node, ast.Constant | ast.Tuple):
        return False
    source = ast.unparse(node).removesuffix(".lower()").removesuffix(".text")
    return bool(re.search(rf"(?<![a-z])({names})\W*$", source))


def is_wording(node: ast.AST) -> bool:
    if isinstance(node, ast.Constant):
        return " " in str(node.value)
    return isinstance(node, ast.Name) and node.id.isupper()


@pytest.mark.parametrize(
    "source",
    [
        '"memory" in str(error)',
        "NO_CONTACT in result.error",
        "reason == GRACEFUL_EXIT",
        'state["waits_for"] == "a driver"',
        "roster.status.startswith(COPYING)",
        're.search("full", error.text)',
    ],
)
def test_a_decision_by_wording_is_found(source: str) -> None:
    assert list(uses_of_wording(source))


def test_no_decision_depends_on_our_own_wording() -> None:
    found = {}
    for package in ("paramserver", "nodes", "kernels"):
        for path in (INSTALL_ROOT / package).rglob("*.py"):
            if expressions := list(uses_of_wording(path.read_text())):
                found[str(path.relative_to(INSTALL_ROOT))] = expressions
    assert {file: found[file] for file in found.keys() - FOREIGN_TEXT.keys()} == {}
    assert found.keys() == FOREIGN_TEXT.keys()


def error_of(run: BaseRun) -> type[ParamserverError]:
    """Return what a program raises after the run's status has crossed the wire and ``result.json``."""
    result = Result("run", "recipe")
    result.update(decode(*encode(RunStatus(0, describe(run, run.time)))).state)
    with pytest.raises(ParamserverError) as raised:
        Result(**json.loads(result.to_json())).raise_if_failed()
    assert raised.value.exit_code == result.exit_code
    return raised.type


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (DeviceOutOfMemory("too large"), ModelTooLarge),
        (MemoryError(), ModelTooLarge),
        (UserError("memory.csv: no such file"), UserError),
    ],
)
def test_a_workers_error_has_its_cause_whatever_it_says(error: Exception, cause: type) -> None:
    pending = PendingReport()
    pending.record_fatal_error(error)
    run = new_run(spec(workers=1), 0.0)
    sent = report(A, fatal_error=pending.fatal_error, fatal_cause=pending.fatal_cause)
    apply_event(run, decode(*encode(sent)), 0.0)
    assert error_of(run) is cause


def test_divergence_is_a_cause() -> None:
    run = new_run(spec(), 0.0)
    apply_event(run, report(A, non_finite_error="NaN"), 0.0)
    assert error_of(run) is Diverged


@pytest.mark.parametrize("cause", [NoContact, NoWorkers])
def test_a_run_without_workers_says_whether_it_ever_had_one(cause: type) -> None:
    run = new_run(spec(), 0.0)
    if cause is NoWorkers:
        apply_event(run, report(A), 0.0)
        run.evict(A, "graceful shutdown", 0.0)
        assert describe(run, 0.0)["eviction_causes"] == {A.name: "failed"}
    apply_event(run, Tick(), run.spec.recovery_timeout + 1)
    assert error_of(run) is cause


@pytest.mark.parametrize(
    ("error", "cause"), [(Diverged("NaN"), Diverged), (ValueError("diverged"), ScriptFailed)]
)
def test_a_scripts_end_has_a_cause(error: Exception, cause: type) -> None:
    end = describe_end(error, "train.py", joined=True)
    assert error_class(end.exit_code, end.cause) is cause


def test_an_unknown_cause_falls_back_to_the_exit_code() -> None:
    assert error_class(75, "FromANewerRelease") is TryAgain


def test_advice_can_be_replaced_or_left_out() -> None:
    error = SlicesLost("lost a").with_advice("; resume").with_advice("; wait")
    assert (type(error), str(error), error.problem) == (SlicesLost, "lost a; wait", "lost a")
