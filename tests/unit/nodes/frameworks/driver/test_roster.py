"""The driver's decisions about a script's workers, and the commands that start them."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any, cast

import pytest

from nodes.frameworks.description import DataInfo, Description, TensorInfo
from nodes.frameworks.driver.roster import HEALTHY_AFTER, MAX_FAILURES, Roster
from nodes.frameworks.messages import Line, ReportScript, ScriptEnd
from nodes.frameworks.settings import load_script_config
from nodes.frameworks.worker.output import Output
from nodes.run.peers import plan_peers
from paramserver.config.spec.table import Optimizer
from paramserver.errors import UserError
from paramserver.scheduler.run_document import RunDocument

SCRIPT = Description(
    framework="numpy",
    tensors=(TensorInfo(names=("w",), shape=(3,)),),
    optimizer=Optimizer(learning_rate=0.1),
    data=DataInfo(length=8, batch_size=4),
    epochs=1,
)
OTHER = SCRIPT.model_copy(update={"epochs": 2})
CRASH = ScriptEnd(1, "ValueError", 'Traceback:\n  File "a.py", line 3\nValueError\n')


def report(name: str, incarnation: int = 1, host: str = "here", **fields: Any) -> ReportScript:
    return ReportScript("r", name, incarnation, host, "h:1", **fields)


def progress(steps: int, **workers: int) -> RunDocument:
    states = {name: {"incarnation": one, "examples": 4} for name, one in workers.items()}
    return cast(RunDocument, {"steps": steps, "workers": states})


def training(*names: str) -> Roster:
    roster = Roster("r", names, "here")
    for name in names:
        assert roster.record(report(name), SCRIPT, 0).action == "train"
    roster.observe(progress(0))
    return roster


def test_a_worker_started_by_hand_neither_defines_nor_fails_the_run() -> None:
    roster = Roster("r", ["a", "b"], "here")
    assert roster.record(report("guest"), OTHER, 0).action == "wait"
    assert roster.record(report("a"), SCRIPT, 0).action == "train"
    refusal = roster.record(report("guest"), OTHER, 0)
    assert (refusal.action, refusal.exit_code) == ("exit", 2)
    assert "epochs is 2, but 1" in refusal.reason
    assert (roster.error, roster.ready) == (None, 1)
    roster.record(report("b"), OTHER, 0)
    assert isinstance(roster.error, UserError)


def test_lines_are_shown_once_despite_workers_and_repeated_reports() -> None:
    roster = Roster("r", ["a", "b"], "here")
    same, own = Line("stdout", "loading"), Line("stderr", "no such file")
    for name in "aab":
        roster.record(report(name, lines=[same]), None, 0)
    roster.record(report("b", first_line=1, lines=[own], end=ScriptEnd(1, "failed")), None, 0)
    assert roster.messages == [same, own]
    assert str(roster.error) == "b: failed"


@pytest.mark.parametrize(
    ("seconds", "advances", "given_up"), [(60, 1, True), (700, 0, True), (700, 1, False)]
)
def test_only_long_progress_forgives_exceptions(
    seconds: int, advances: int, given_up: bool
) -> None:
    assert 60 < HEALTHY_AFTER < 700
    roster, verdicts = training("a"), []
    for attempt in range(1, MAX_FAILURES + 1):
        roster.record(report("a", attempt), SCRIPT, (attempt - 1) * seconds)
        roster.observe(progress(attempt * advances, a=attempt))
        roster.record(report("a", attempt, end=CRASH), None, attempt * seconds)
        verdicts.append(roster.review("a") == "final")
    assert verdicts == [False] * (MAX_FAILURES - 1) + [given_up]
    assert sum("Traceback" in line.text for line in roster.messages) == 1


def test_a_death_is_forgiven_only_after_the_workers_own_work() -> None:
    roster = training("a", "b")
    roster.observe(progress(5, a=1))
    assert [roster.review(name) for name in ("a", "a", "b", "shard-0")] == [
        *("healthy", "crashed", "crashed", None)
    ]


def test_one_worker_finishes_and_a_replaced_one_is_fenced() -> None:
    roster = training("a", "b")
    roster.record(report("a", host="far"), None, 0)
    assert roster.choose_finisher(0)
    assert not roster.choose_finisher(0)

    def actions() -> list[str]:
        return [roster.record(report(name), None, 0).action for name in "ab"]

    assert actions() == ["train", "finish"]
    roster.presume_dead(roster.workers["b"], "was silent")
    assert roster.choose_finisher(0)
    assert actions() == ["finish", "exit"]
    roster.record(report("b", end=ScriptEnd(0)), None, 0)
    assert not roster.completed


def test_output_keeps_the_last_state_of_a_progress_bar() -> None:
    output = Output()
    for piece in (b"one\r", b"\n\r 10%", b"\r 20%"):
        output.write("stderr", piece)
    assert output.status == "20%"
    output.pause()
    output.write("stdout", b"in the loop\n")
    assert [line.text for line in output.peek()] == ["one", " 20%"]


def test_workers_share_the_visible_gpus_and_options_precede_the_script(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setitem(os.environ, "CUDA_VISIBLE_DEVICES", "5,7")
    script = ["a.py", "--name", "--"]
    config = load_script_config([], {"cluster.peers": 3, "launch.gpus": 0.5})
    peers = plan_peers(config, "r", tmp_path, script=script)
    workers = [peers.job.commands[name] for name in sorted(peers.workers)]
    assert [one.environment["CUDA_VISIBLE_DEVICES"] for one in workers] == ["5", "5", "7"]
    assert workers[0].with_options("--lifeline", "3")[-6:] == ["--lifeline", "3", "--", *script]
    assert len(peers.shards) == 3
    with pytest.raises(UserError, match="3 GPUs.* 2"):
        plan_peers(
            load_script_config(["cluster.workers=3", "launch.gpus=1"], {}),
            "r",
            tmp_path,
            script=script,
        )
