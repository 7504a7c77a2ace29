"""Golden-file tests: sequences of events, each followed by the expected instructions.

A scenario starts with a "run" line: the consistency model or "solver", then spec fields. Each event
line has a time in seconds and an action; indented lines are instructions. "a reports" completes a's
task (one minibatch of a range) and requests more. To add a scenario, write its events and copy the
instructions from the test's failure output.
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
from paramserver.scheduler.commands.events import (
    Disconnected,
    Event,
    EvictionConfirmed,
    PrimaryLost,
    Suspected,
    Tick,
)
from paramserver.scheduler.commands.instructions import (
    Assign,
    EvictWorker,
    Instruction,
    PermitPull,
    Reject,
    Respond,
)
from paramserver.scheduler.handlers import handle
from paramserver.scheduler.run import Run
from paramserver.scheduler.serialization import dumps
from paramserver.wire.frames import PROTOCOL
from paramserver.wire.messages.scheduler import (
    BestModelSaved,
    Evaluate,
    Finished,
    Heartbeat,
    InitWeights,
    Leave,
    Microbatches,
    RequestPull,
    SolverStepDone,
    StopRun,
    TrainRange,
    Work,
)
from tests.harness import runs
from tests.harness.runs import report, results_for, spec

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


STATES = 9, "a7acfcb4af562db22b8ff0bc8166a567a56e28d55bfac98e61f352c95f14a714"
"""The protocol version and the SHA-256 of all final states. Adding a scenario changes it too."""


def play(text: str) -> tuple[str, Run]:
    """Replay a scenario's events; return the text with the actual instructions, and the run."""
    lines, run, held = [], None, dict[PeerId, Work | None]()
    for line in text.splitlines():
        if line.startswith("run "):
            _, consistency, *fields = line.split()
            values = {name: int(value) for name, _, value in (one.partition("=") for one in fields)}
            run_spec = spec(consistency.replace("solver", "bsp"), **{"test_examples": 0, **values})
            if consistency == "solver":
                table = run_spec.table.model_copy(update={"combine": "solver"})
                run_spec = run_spec.model_copy(update={"table": table})
            run = Run(run_spec, 0.0)
        if line and not line.startswith(" "):
            lines.append(line)
        if run is not None and line[:1].isdigit():
            at, *words = line.split()
            instructions = handle(run, event(run, held, words), float(at))
            lines += [f"    {message}" for message in describe(instructions)]
            held |= {one.worker: one.work for one in instructions if isinstance(one, Assign)}
        elif not line:
            lines.append(line)
    assert run is not None
    return "\n".join(lines) + "\n", run


def event(run: Run, held: dict[PeerId, Work | None], words: list[str]) -> Event:
    match words:
        case ["time", "passes"]:
            return Tick()
        case ["a", "shard", "fails", "over"]:
            return PrimaryLost(0)
        case ["the", "driver", "saves", "the", "best", "model"]:
            return BestModelSaved("run", run.evaluations.pending_best or 0)
        case ["the", "solver", *words]:
            over, next_minibatch = (
                words == ["ends", "the", "run"],
                words == ["advances", "the", "minibatch"],
            )
            return SolverStepDone("run", run.step.number, next_minibatch, over)
        case ["the", "run", "is", "stopped"]:
            return StopRun("run", "Ctrl-C")
    name, did, *more = words
    base, _, incarnation = name.partition("#")
    who = PeerId(base, int(incarnation or 1))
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
            case Respond():
                pass


def _work(work: Work) -> str:
    match work:
        case InitWeights():
            return "initializes the weights"
        case Microbatches():
            spans = ", ".join(f"{start}-{stop}" for _, start, stop in work.microbatches)
            return f"trains {spans} in step {work.step}"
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
    return fields | {
        key: sorted(fields[key]) for key in {"kinds", "banned", "replaying"} & {*fields}
    }
