"""The driver's decisions about a script's workers, and the commands that start them."""

from __future__ import annotations

import logging
import os
from pathlib import Path
from typing import Any, cast

import pytest

from nodes.frameworks.description import Description, Digest, ScriptIdentity
from nodes.frameworks.driver.roster import HEALTHY_AFTER, MAX_FAILURES, Roster
from nodes.frameworks.messages import Line, ReportScript, ScriptEnd
from nodes.frameworks.settings import load_script_config
from nodes.frameworks.worker.output import Output, OwnLineFormatter
from nodes.run.driver.peers import plan_peers
from paramserver.errors import UserError
from paramserver.scheduler.run_document import RunDocument

SCRIPT = Description(framework="numpy", parameters=3)
OTHER = SCRIPT.model_copy(update={"parameters": 2})
MISTAKE = ScriptEnd(2, "its data differs")
CRASH = ScriptEnd(1, "ValueError", 'Traceback:\n  File "a.py", line 3\nValueError\n')


def report(name: str, incarnation: int = 1, **fields: Any) -> ReportScript:
    return ReportScript("r", name, incarnation, **fields)


def progress(steps: int, **workers: int) -> RunDocument:
    states = {name: {"incarnation": one, "examples": 4} for name, one in workers.items()}
    run = {"status": "running", "steps": steps, "workers": states, "spares": {}, "evicted": {}}
    return cast(RunDocument, run)


def training(*names: str) -> Roster:
    roster = Roster("r", names)
    for name in names:
        assert roster.record(report(name, step=0), SCRIPT, 0).accepted
    roster.observe(progress(0))
    return roster


def test_a_worker_started_by_hand_neither_defines_nor_fails_the_run() -> None:
    roster = Roster("r", ["a", "b"])
    assert not roster.record(report("guest"), OTHER, 0).accepted
    assert roster.record(report("a"), SCRIPT, 0).accepted
    refusal = roster.record(report("guest"), OTHER, 0).end
    assert refusal is not None
    assert (refusal.exit_code, "parameters = 2" in refusal.error) == (2, True)
    assert (roster.error, roster.ready) == (None, 1)
    roster.record(report("b"), OTHER, 0)
    assert isinstance(roster.error, UserError)


def test_a_worker_names_its_device_and_an_idle_gpu_once() -> None:
    roster = Roster("r", ["a", "b"])
    roster.record(report("a"), SCRIPT.model_copy(update={"device": "a GPU"}), 0)
    on_cpu = SCRIPT.model_copy(update={"device": "a CPU", "idle_gpu": "its driver is old"})
    for incarnation in (1, 2):
        roster.record(report("b", incarnation), on_cpu, 0)
    assert roster.idle_gpus == {"b": "b has a GPU, but computes on the CPU: its driver is old"}
    assert [line.text for line in roster.messages] == [
        "a computes with a GPU",
        "b computes with a CPU",
        f"warning: {roster.idle_gpus['b']}",
    ]


def test_a_lost_worker_misses_steps_until_it_has_caught_up() -> None:
    roster = training("a", "b")
    roster.observe(progress(5, a=1) | {"evicted": {"b": "it has exited"}})
    roster.record(report("b", 2), SCRIPT, 1)
    for steps in (20, 10, 30):  # the run returns to a checkpoint
        roster.observe(progress(steps, a=1, b=2))
    roster.record(report("b", 2, step=30), None, 2)
    roster.observe(progress(100, a=1, b=2))
    assert roster.missed_steps == {"b": 25}


def test_lines_are_shown_once_despite_workers_and_repeated_reports() -> None:
    roster = Roster("r", ["a", "b"])
    same = Line("stdout", "loading")
    own = Line("stderr", "no such file", number=1)
    for name in "aab":
        roster.record(report(name, lines=[same]), None, 0)
    roster.record(report("b", lines=[own], end=ScriptEnd(1, "failed")), None, 0)
    assert roster.messages == [same, own]
    assert str(roster.error) == "b: failed"


@pytest.mark.parametrize(
    ("seconds", "advances", "given_up"), [(60, 1, True), (700, 0, True), (700, 1, False)]
)
def test_only_long_progress_forgives_exceptions(
    seconds: int, advances: int, given_up: bool
) -> None:
    assert 60 < HEALTHY_AFTER < 700
    roster = training("a")
    verdicts = []
    for attempt in range(1, MAX_FAILURES + 1):
        roster.record(report("a", attempt), SCRIPT, (attempt - 1) * seconds)
        roster.observe(progress(attempt * advances, a=attempt))
        roster.record(report("a", attempt, step=attempt, end=CRASH), None, attempt * seconds)
        verdicts.append(roster.review("a") == "final")
    assert verdicts == [False] * (MAX_FAILURES - 1) + [given_up]
    assert sum("Traceback" in line.text for line in roster.messages) == 1


def test_a_spare_is_not_restarted_once_the_run_is_done() -> None:
    roster = training("a", "b")
    roster.record(report("b", 2), SCRIPT, 0)
    assert roster.review("b") == "crashed"
    state = progress(5, a=1)
    state["status"] = "done"
    roster.observe(state)
    assert roster.review("b") == "final"


def test_a_death_is_forgiven_only_after_the_workers_own_work() -> None:
    roster = training("a", "b")
    roster.observe(progress(5, a=1))
    assert [roster.review(name) for name in ("a", "a", "b", "shard-0")] == [
        *("healthy", "crashed", "crashed", None)
    ]


@pytest.mark.parametrize(
    ("failures", "fails"),
    [("ab", False), ("abc", True), ("Ab", False), ("AB", True)],  # a capital is the main worker
)
def test_an_exception_that_restarts_cannot_fix_fails_the_run(failures: str, fails: bool) -> None:
    roster = training("a", "b", "c")
    for name in failures:
        roster.record(report(name.lower(), main=name.isupper(), step=7, end=CRASH), None, 0)
    assert (roster.error is not None) == fails


def test_a_new_main_worker_continues_the_output_without_repeating_it() -> None:
    roster = training("a", "b")
    setup = Line("stdout", "x")
    first = Line("stdout", "1", 40)
    second = Line("stdout", "2", 40, 1)
    roster.record(report("a", shows_output=True, lines=[setup, first], status="10%"), None, 0)
    roster.record(report("a", 2, lines=[setup]), None, 0)
    assert roster.status == ""
    roster.record(report("b", shows_output=True, lines=[first, second], status="20%"), None, 0)
    assert (roster.messages, roster.status) == ([setup, first, second], "20%")


def test_only_a_worker_of_a_new_attempt_repeats_lines() -> None:
    roster = training("a", "b", "c")
    setup = Line("stdout", "x")
    early = Line("stdout", "1", 30)
    late = Line("stdout", "2", 40)
    roster.record(report("a", attempt=1, shows_output=True, lines=[setup, early, late]), None, 0)
    roster.record(report("b", attempt=1, shows_output=True, lines=[early, late]), None, 0)
    roster.record(report("a", 2, attempt=2, shows_output=True, lines=[setup, late]), None, 0)
    roster.record(
        report("c", attempt=1, shows_output=True, lines=[Line("stdout", "3", 50)]), None, 0
    )
    assert roster.messages == [setup, early, late, late]


@pytest.mark.parametrize("successor", [0, 2])
def test_the_process_that_reports_later_replaces_the_other(successor: int) -> None:
    roster = training("a")
    roster.observe(progress(1, a=7))  # the first process has rejoined as incarnation 7
    assert roster.record(report("a", successor), SCRIPT, 0).accepted
    assert roster.record(report("a"), None, 0).end is not None
    for incarnation, verdict in ((1, "crashed"), (7, "crashed"), (successor, "healthy")):
        roster.observe(progress(5, a=incarnation))
        assert roster.review("a") == verdict


def test_output_keeps_the_last_state_of_nested_progress_bars() -> None:
    output = Output()
    for piece in (b"one\r", b"\n\r 10%", b"\r 20%"):
        output.write("stderr", piece)
    for inner in (b"\r1/2", b"\r2/2"):
        for piece in (b"\n", inner, b"\x1b[A"):  # as from tqdm
            output.write("stderr", piece)
    assert output.status == " 20%\n2/2"
    output.close()
    output.write("stdout", b"too late\n")
    assert [(line.text, line.number) for line in output.take()] == [("one", 0), (" 20%", 1)]


def test_a_warning_does_not_continue_a_progress_bar() -> None:
    output = Output()
    output.write("stderr", b"\r 10%")
    for message in ("first", "second"):
        text = OwnLineFormatter(output).format(logging.makeLogRecord({"msg": message}))
        output.write("stderr", f"{text}\n".encode())
    assert [line.text for line in output.take()] == [" 10%", "first", "second"]


def test_each_worker_gets_its_own_gpu_by_default(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setitem(os.environ, "HIP_VISIBLE_DEVICES", "1,2")
    peers = plan_peers(load_script_config([], {"cluster.peers": 3}), "r", tmp_path, script=["a.py"])
    workers = [peers.job.commands[name] for name in sorted(peers.workers)]
    assert [one.environment["HIP_VISIBLE_DEVICES"] for one in workers] == ["1", "2", "1"]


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


def said(roster: Roster) -> str:
    return "\n".join(line.text for line in roster.messages)


def test_a_replacement_with_other_code_is_turned_away_and_another_version_is_a_warning() -> None:
    def script(content: str, version: str) -> Description:
        modules = {"net": Digest(label="net.py", hash=content)}
        identity = ScriptIdentity(modules=modules, versions={"torch": version})
        return SCRIPT.model_copy(update={"identity": identity})

    roster = Roster("r", ["a", "b"])
    roster.record(report("a"), script("old", "2.8"), 0)
    assert roster.record(report("b"), script("old", "2.9"), 0).accepted
    assert "b has torch 2.9" in said(roster)
    roster.observe(progress(5))
    assert not roster.record(report("b", 2), script("new", "2.8"), 0).accepted
    assert (roster.error, roster.review("b")) == (None, "final")
    assert said(roster).count("net.py") == 1


@pytest.mark.parametrize("end", [CRASH, MISTAKE])
def test_a_newcomers_failure_is_shown_once_and_never_fails_the_run(end: ScriptEnd) -> None:
    roster = training("a", "b")
    first = report("b", main=True, end=end, last=True, rejection="deferred")
    assert roster.record(first, None, 0).end is None
    roster.record(report("b", 2, main=True, end=end, rejection="turned_away"), SCRIPT, 0)
    roster.observe(progress(2))
    assert (roster.error, roster.review("b")) == (None, "final")
    assert said(roster).count(f": {end.error}") == said(roster).count("b was turned away") == 1


@pytest.mark.parametrize("end", [CRASH, MISTAKE])
@pytest.mark.parametrize("order", ["ab", "ba"])
def test_a_failure_of_all_workers_turns_nobody_away(end: ScriptEnd, order: str) -> None:
    roster = training("a", "b")
    for name in order:
        rejection = "turned_away" if name == "b" else None
        roster.record(report(name, step=0, end=end, rejection=rejection), None, 0)
        roster.observe(progress(1))
    roster.dismiss(ScriptEnd(75))
    assert roster.error is not None
    assert (roster.error.exit_code, "turned away" in said(roster)) == (end.exit_code, False)


def test_one_live_worker_runs_the_set_up_before_joining_and_the_others_wait_for_it() -> None:
    roster = Roster("r", ["a", "b"])

    def claim(name: str, incarnation: int = 1) -> bool | None:
        return roster.record(report(name, incarnation, claims_main=True), None, 0).grants_main

    assert [claim("guest"), claim("a"), claim("b")] == [None, True, None]
    roster.record(report("a"), SCRIPT, 0)
    assert [claim("b"), claim("a", 2)] == [False, True]


@pytest.mark.parametrize("box_fails", [False, True])
def test_a_laptop_gets_the_main_role_only_if_no_other_worker_can(box_fails: bool) -> None:
    preferred = {"laptop": ["box"], "box": []}
    roster = Roster("r", preferred, preferred.__getitem__)
    claim = report("laptop", claims_main=True)
    assert roster.record(claim, None, 0).grants_main is None
    if box_fails:
        preferred["laptop"].clear()
    else:
        assert roster.record(report("box", claims_main=True), SCRIPT, 0).grants_main
    assert roster.record(claim, None, 0).grants_main is box_fails


def test_every_worker_that_was_turned_away_is_named() -> None:
    roster = training("a", "refused", "crashing", "faulty", "deferred", "returned", "restarted")
    roster.record(report("guest"), OTHER, 0)
    roster.record(report("refused", end=MISTAKE, rejection="turned_away"), None, 0)
    roster.record(report("faulty", end=ScriptEnd(1, "NaN", is_quarantined=True)), None, 0)
    roster.record(report("restarted", end=CRASH), None, 0)
    for number in range(1, MAX_FAILURES + 1):
        roster.record(report("crashing", number, step=number, end=CRASH), SCRIPT, 0)
    for name in ("deferred", "returned"):
        roster.record(report(name, end=MISTAKE, rejection="deferred"), None, 0)
        roster.record(report(name, 2, step=8), SCRIPT, 0)
    roster.record(report("returned", 2, step=9), None, 0)
    roster.dismiss(ScriptEnd(0))
    expected = {
        "guest": "parameters = 2",
        "refused": MISTAKE.error,
        "faulty": "NaN",
        "crashing": CRASH.error,
        "deferred": MISTAKE.error,
    }
    assert roster.turned_away.keys() == expected.keys()
    assert all(text in roster.turned_away[name] for name, text in expected.items())


@pytest.mark.parametrize(
    ("seconds", "steps", "stays"),
    [(60, [50], [False]), (700, [50, 90], [True, True]), (700, [50, 50], [True, False])],
    ids=["too-large", "leak", "one-long-batch"],
)
def test_worker_that_cannot_shrink_starts_again_only_after_long_progress(
    seconds: int, steps: list[int], stays: list[bool]
) -> None:
    roster = training("a", "b")
    end = ScriptEnd(2, "out of memory", cause="ModelTooLarge")
    found = []
    for attempt, step in enumerate(steps, start=1):
        roster.record(report("a", attempt), SCRIPT, (attempt - 1) * seconds)
        failure = report("a", attempt, step=step, end=end, last=True)
        found.append(roster.record(failure, None, attempt * seconds).end is None)
    assert found == stays
    assert ("a" in roster.turned_away) != stays[-1]
