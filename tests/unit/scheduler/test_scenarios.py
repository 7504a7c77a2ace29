"""Scenarios as text: events, each followed by what the run has its scheduler do.

A scenario begins with the run: its consistency, or "solver", and fields of its specification. An
indented line is an instruction; the others are events: a time in seconds, and what happens. ``a
brings`` all its work, but one minibatch of a range, and asks for more. To write a scenario, write its
events: the test says what follows them.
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
    Departed,
    Disconnected,
    Event,
    EvictionConfirmed,
    PrimaryLost,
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
from tests.harness.runs import done, report, spec

SCENARIOS = sorted((Path(__file__).parent / "scenarios").glob("*.txt"))


STATES = 9, "32fc39bfddeb2e8aa651a415d6746c86853cd50541b1d5975d64745b9c0294b7"
"""The protocol, and the SHA-256 of the states that scenarios lead to: a new one changes it, too."""


def play(text: str) -> tuple[str, Run]:
    """Return a scenario with the instructions that its events lead to, and the run as it is then."""
    lines, run, held = [], None, dict[PeerId, Work | None]()
    for line in text.splitlines():
        if line.startswith("run "):
            _, consistency, *fields = line.split()
            values = {name: int(value) for name, _, value in (one.partition("=") for one in fields)}
            made = spec(consistency.replace("solver", "bsp"), **{"test_examples": 0, **values})
            if consistency == "solver":
                table = made.table.model_copy(update={"combine": "solver"})
                made = made.model_copy(update={"table": table})
            run = Run(made, 0.0)
        if line and not line.startswith(" "):
            lines.append(line)
        if run is not None and line[:1].isdigit():
            at, *words = line.split()
            instructions = handle(run, event(run, held, words), float(at))
            lines += [f"    {told}" for told in describe(instructions)]
            held |= {one.worker: one.work for one in instructions if isinstance(one, Assign)}
        elif not line:
            lines.append(line)
    assert run is not None
    return "\n".join(lines) + "\n", run


def event(run: Run, held: dict[PeerId, Work | None], words: list[str]) -> Event:
    match words:
        case ["time", "passes"]:
            return Tick()
        case ["a", "shard", "is", "lost"]:
            return PrimaryLost(0)
        case ["the", "driver", "keeps", "the", "weights"]:
            return BestModelSaved("run", run.evaluations.pending_best or 0)
        case ["the", "solver", *words]:
            over, next_minibatch = words == ["ends", "the", "run"], words == ["moves", "on"]
            return SolverStepDone("run", run.step.number, next_minibatch, over)
        case ["the", "run", "is", "stopped"]:
            return StopRun("run", "Ctrl-C")
    name, did, *more = words
    base, _, incarnation = name.partition("#")
    who = PeerId(base, int(incarnation or 1))
    match did, more:
        case "joins", []:
            return report(who, wants_work=True)
        case "asks", ["again"]:
            return report(who, wants_work=True, number=0)
        case "brings", []:
            return report(who, wants_work=True, **done(held.pop(who, None)))
        case "fails:", _:
            return report(who, wants_work=True, transient_error=" ".join(more))
        case "pulls", ["for", step]:
            return RequestPull("run", *who, int(step))
        case "is", ["alive"]:
            return Heartbeat("run", *who)
        case "leaves", []:
            return Leave("run", *who)
        case "is", ["disconnected"]:
            return Disconnected(*who)
        case "loses", ["its", "slices"]:
            return Departed(*who)
        case "is", ["refused", "by", "the", "shards"]:
            return EvictionConfirmed(*who, -1)
    raise ValueError(f"no event: {' '.join(words)}")


def describe(instructions: Iterable[Instruction]) -> Iterable[str]:
    """Yield what happens to workers, in words."""
    for one in instructions:
        match one:
            case Assign():
                yield f"{one.worker.name} {_work(one.work)}"
            case PermitPull():
                yield f"{one.worker.name} may pull; the least step is {one.min_step}"
            case EvictWorker():
                yield f"drop {one.worker.name}: {one.refusal}"
            case Reject():
                yield f"refuse: {one.error}"
            case Respond():
                pass


def _work(work: Work) -> str:
    match work:
        case InitWeights():
            return "makes the weights"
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
def test_events_lead_to_the_instructions_that_a_scenario_says(path: Path) -> None:
    text = path.read_text()
    assert play(text)[0] == text


def test_members_that_speak_one_protocol_come_to_the_same_state(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    # Peers of two releases may be members of one run's chain, unless their protocols differ. So
    # whatever changes what a run makes of its events, or how it keeps that, needs another PROTOCOL.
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
