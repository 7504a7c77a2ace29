"""Golden-file tests: sequences of events, each followed by the expected instructions.

A scenario starts with a "run" line: the consistency model or "solver", then spec fields. Each event
line has a time in seconds and an action; indented lines are instructions. "a reports" completes a's
task (one minibatch of a range) and requests more. In BSP, "a waits in step 3" has pushed that step,
and "a completes step 3" knows that it is committed. To add a scenario, write its events and copy
the instructions from the test's failure output.
"""

from __future__ import annotations

import hashlib
import itertools
import json
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest

from paramserver.base.identity import PeerId
from paramserver.rpc.wire.frames import PROTOCOL
from paramserver.scheduler.machine.events import (
    Disconnected,
    Event,
    EvictionConfirmed,
    Suspected,
    Tick,
)
from paramserver.scheduler.machine.instructions import (
    Assign,
    EvictWorker,
    Instruction,
    PermitPull,
    Reject,
    Respond,
)
from paramserver.scheduler.machine.kinds import TABLE_MACHINE
from paramserver.scheduler.machine.table.run import TableRun
from paramserver.scheduler.messages import (
    BestModelSaved,
    Calibrate,
    Evaluate,
    Finished,
    Heartbeat,
    InitWeights,
    Leave,
    RequestPull,
    SolverStepDone,
    StepPlan,
    StepProgress,
    StopRun,
    TrainRange,
    Work,
)
from paramserver.scheduler.state.serialization import dumps
from tests.harness import runs
from tests.harness.runs import report, results_for, spec, waits_at

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


STATES = 50, "ea6f8c5d17db865d3cfaaf3b41de9cfa18233cfa2203fe74842ef68d7c45c72e"
"""The protocol version and the SHA-256 of all final states. Adding a scenario changes it too."""


def play(text: str) -> tuple[str, TableRun]:
    """Replay a scenario's events; return the text with the actual instructions, and the run."""
    lines = []
    run = None
    held = dict[PeerId, Work | None]()
    for line in text.splitlines():
        if line.startswith("run "):
            _, consistency, *fields = line.split()
            values = {name: int(value) for name, _, value in (one.partition("=") for one in fields)}
            run_spec = spec(consistency.replace("solver", "bsp"), **{"test_examples": 0, **values})
            if consistency == "solver":
                table = run_spec.table.model_copy(update={"combine": "solver"})
                run_spec = run_spec.model_copy(update={"table": table})
            run = TableRun(run_spec, 0.0)
        if line and not line.startswith(" "):
            lines.append(line)
        if run is not None and line[:1].isdigit():
            at, *words = line.split()
            instructions = TABLE_MACHINE.handle(run, event(run, held, words), float(at))
            lines += [f"    {message}" for message in describe(instructions)]
            for one in instructions:
                if isinstance(one, Assign):
                    held[one.worker] = one.work
                elif isinstance(one, Respond) and isinstance(one.message, StepPlan):
                    held[peer(words[0])] = one.message
        elif not line:
            lines.append(line)
    assert run is not None
    return "\n".join(lines) + "\n", run


def peer(name: str) -> PeerId:
    base, _, incarnation = name.partition("#")
    return PeerId(base, int(incarnation or 1))


def event(run: TableRun, held: dict[PeerId, Work | None], words: list[str]) -> Event:
    match words:
        case ["time", "passes"]:
            return Tick()
        case ["the", "driver", "saves", "the", "best", "model"]:
            return BestModelSaved("run", run.evaluations.pending_best or 0)
        case ["the", "solver", *words]:
            over = words == ["ends", "the", "run"]
            next_minibatch = words == ["advances", "the", "minibatch"]
            return SolverStepDone("run", run.step.number, next_minibatch, over)
        case ["the", "run", "is", "stopped"]:
            return StopRun("run", "Ctrl-C")
    name, did, *more = words
    who = peer(name)
    if isinstance(plan := held.get(who), StepPlan):
        match did, more:
            case "waits", ["in", "step", step]:
                return report(who, **waits_at(plan, int(step)))
            case "completes", ["step", step]:
                last = all(window.end <= int(step) + 1 for window, _ in plan.windows)
                return report(who, wants_work=last, **waits_at(plan, int(step), int(step) + 1))
            case "needs", [seconds, "s", "for", "step", step]:
                at = StepProgress(int(step), int(step), plan.revision, float(seconds))
                return report(who, progress=at)
    match did, more:
        case "joins", []:
            return report(who, wants_work=True)
        case "retries", []:
            return report(who, wants_work=True, number=0)
        case "reports", []:
            return report(who, wants_work=True, **results_for(held.pop(who, None)))
        case "fails:", _:
            return report(who, wants_work=True, transient_error=" ".join(more))
        case "pulls", ["for", step]:
            return RequestPull("run", *who, int(step))
        case "sends", ["a", "heartbeat"]:
            return Heartbeat("run", *who)
        case "leaves", []:
            return Leave("run", *who)
        case "is", ["disconnected"]:
            return Disconnected(*who)
        case "is", ["suspected"]:
            return Suspected(*who)
        case "is", ["fenced"]:
            return EvictionConfirmed(*who, -1)
    raise ValueError(f"unknown event: {' '.join(words)}")


def describe(instructions: Iterable[Instruction]) -> Iterable[str]:
    """Yield a line of text for each instruction that affects a worker."""
    for one in instructions:
        match one:
            case Assign():
                yield f"{one.worker.name} {_work(one.work)}"
            case PermitPull():
                yield f"{one.worker.name} may pull; the minimum step is {one.min_step}"
            case EvictWorker():
                yield f"evict {one.worker.name}: {one.error}"
            case Reject():
                yield f"reject: {one.error}"
            case Respond(StepPlan() as plan):
                yield f"it now {_work(plan)}"
            case Respond():
                pass


def _work(work: Work) -> str:
    match work:
        case InitWeights():
            return "initializes the weights"
        case StepPlan():
            parts = [
                f"{', '.join(f'{start}-{stop}' for start, stop in ranges)} of {window.microbatches} "
                f"in steps {max(window.step, work.first)}-{window.end}"
                for window, ranges in work.windows
            ]
            return f"trains {'; '.join(parts) or 'nothing'}"
        case Calibrate():
            return "measures its speed"
        case TrainRange():
            return f"trains {work.start}-{work.stop} of epoch {work.epoch} from step {work.step} on"
        case Evaluate():
            return f"evaluates {work.start}-{work.stop} of the {work.split} examples"
        case Finished():
            return f"has finished: the run is {work.status}"


@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_scenario(path: Path) -> None:
    text = path.read_text()
    assert play(text)[0] == text


def test_state_changes_require_a_new_protocol_version(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Peers of different releases can replicate the same run if their protocol versions match, so
    # any change to event handling or to the serialized state requires a new PROTOCOL.
    monkeypatch.setattr(runs, "NUMBERS", itertools.count(1))
    digest = hashlib.sha256()
    for path in SCENARIOS:
        state = json.loads(dumps(play(path.read_text())[1]), object_hook=sort_sets)
        digest.update(repr(state).encode())
    assert (PROTOCOL, digest.hexdigest()) == STATES


def sort_sets(fields: dict[str, Any]) -> dict[str, Any]:
    """Sort the fields that are sets, whose serialized order depends on the hash seed."""
    return fields | {key: sorted(fields[key]) for key in {"kinds", "banned"} & {*fields}}
